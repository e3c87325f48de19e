//! The files of a log's directory: lists them, reads them, and creates segments.
//!
//! The [mark] is a file beside the segments. It names the last segment and a synced record, so that
//! their loss is noticed.
//!
//! [mark]: crate::log::layout::LogManifest

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use tollkeeper_engine::cold_sort::ColdSort;

use crate::error::DiskError;
use crate::storage::{File, Storage, parse_file_number};

use super::layout::{
    HeaderError, LogManifest, MANIFEST_NAME, SEGMENT_SUFFIX, SegmentHeader, TEMP_SUFFIX, VERSION,
    segment_name,
};

/// An open segment. The writer and the readers share it.
pub(super) struct Segment {
    pub(super) number: u64,
    /// Checksum of the segment header. The checksums of the records continue from it.
    pub(super) header_checksum: u32,
    pub(super) bytes: u64,
    pub(super) file: Box<dyn File>,
}

/// The open segments of a log, by their numbers.
pub(super) type Segments = BTreeMap<u64, Arc<Segment>>;

/// Reads the file `mark`, if there is one.
pub(super) fn read_manifest(
    storage: &dyn Storage,
    names: &[String],
    path: &str,
    id: [u8; 16],
) -> Result<Option<LogManifest>, DiskError> {
    if !names.iter().any(|name| name == MANIFEST_NAME) {
        return Ok(None);
    }

    let path = format!("{path}/{MANIFEST_NAME}");
    let bytes = storage.read(MANIFEST_NAME).map_err(DiskError::io("read", &path))?;
    match LogManifest::decode(&bytes) {
        Ok(manifest) if manifest.id == id => Ok(Some(manifest)),
        Ok(LogManifest { id: found, .. }) => {
            Err(DiskError::InstanceMismatch { path, found, expected: id })
        }
        Err(HeaderError::Damaged(detail)) => Err(DiskError::LogDamaged { path, offset: 0, detail }),
        Err(HeaderError::Version(found)) => {
            Err(DiskError::UnsupportedVersion { path, found, supported: VERSION })
        }
    }
}

/// The numbers of all segments, in order.
pub(super) fn segment_numbers(names: &[String]) -> Vec<u64> {
    let numbers = names.iter().filter_map(|name| parse_file_number(name, SEGMENT_SUFFIX));
    let mut numbers: Vec<u64> = numbers.collect();
    numbers.cold_sort();
    numbers
}

/// Takes the segments after the last gap out of `numbers`, and returns them. They are the log. The
/// others were purged, but a power failure has undone the removal of some of their files.
pub(super) fn split_off_live_segments(numbers: &mut Vec<u64>) -> Vec<u64> {
    let gap = (1..numbers.len()).rev().find(|index| numbers[*index] != numbers[index - 1] + 1);
    numbers.split_off(gap.unwrap_or_default())
}

/// Reads these segments. Returns each with its number.
pub(super) fn read_segments(
    storage: &dyn Storage,
    numbers: Vec<u64>,
    path: &str,
) -> Result<Vec<(u64, Bytes)>, DiskError> {
    let mut segments = Vec::with_capacity(numbers.len());
    for number in numbers {
        let name = segment_name(number);
        let bytes =
            storage.read(&name).map_err(DiskError::io("read", format_args!("{path}/{name}")))?;
        segments.push((number, bytes));
    }
    Ok(segments)
}

/// Creates a segment and syncs it. The file gets its name last, so every segment has a complete
/// header.
pub(super) fn create_segment(
    storage: &dyn Storage,
    header: &SegmentHeader,
) -> io::Result<Arc<Segment>> {
    let name = segment_name(header.number);
    let unfinished = format!("{name}{TEMP_SUFFIX}");
    let file = storage.create(&unfinished)?;
    file.allocate(header.bytes)?;
    let bytes = header.encode();
    file.write_all_at(&bytes, 0)?;
    file.sync()?;

    storage.rename(&unfinished, &name)?;
    storage.sync_directory()?;

    let (_, header_checksum) = SegmentHeader::decode(&bytes).expect("it was just encoded");
    Ok(Arc::new(Segment { number: header.number, header_checksum, bytes: header.bytes, file }))
}
