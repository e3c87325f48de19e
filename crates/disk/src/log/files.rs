//! Lists, reads and creates the files in a log directory.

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

/// An open segment file, shared by the writer and readers.
pub(super) struct Segment {
    pub(super) number: u64,
    /// Seeds the checksum of each record header in this segment.
    pub(super) header_checksum: u32,
    pub(super) bytes: u64,
    pub(super) file: Box<dyn File>,
}

pub(super) type Segments = BTreeMap<u64, Arc<Segment>>;

/// Reads the manifest and checks that it belongs to instance `id`. Returns `None` if it is not
/// among `names`.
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

/// Returns the numbers of the segments among `names`, in ascending order.
pub(super) fn segment_numbers(names: &[String]) -> Vec<u64> {
    let numbers = names.iter().filter_map(|name| parse_file_number(name, SEGMENT_SUFFIX));
    let mut numbers: Vec<u64> = numbers.collect();
    numbers.cold_sort();
    numbers
}

/// Removes and returns the last consecutive run of the sorted `numbers`, which is the log. Segments
/// before a gap were purged, but a power failure undid their deletion.
pub(super) fn split_off_live_segments(numbers: &mut Vec<u64>) -> Vec<u64> {
    let gap = (1..numbers.len()).rev().find(|index| numbers[*index] != numbers[index - 1] + 1);
    numbers.split_off(gap.unwrap_or_default())
}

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

/// Creates and syncs a preallocated segment. The file is renamed into place last, so every segment
/// has a complete header.
pub(super) fn create_segment(
    storage: &dyn Storage,
    header: &SegmentHeader,
) -> io::Result<Arc<Segment>> {
    let name = segment_name(header.number);
    let temp_name = format!("{name}{TEMP_SUFFIX}");
    let file = storage.create(&temp_name)?;
    file.allocate(header.bytes)?;
    let bytes = header.encode();
    file.write_all_at(&bytes, 0)?;
    file.sync()?;

    storage.rename(&temp_name, &name)?;
    storage.sync_directory()?;

    let (_, header_checksum) = SegmentHeader::decode(&bytes).expect("it was just encoded");
    Ok(Arc::new(Segment { number: header.number, header_checksum, bytes: header.bytes, file }))
}
