//! The fuzz target for log replay and recovery.

use bytes::Bytes;
use crc32c::{crc32c, crc32c_append};

use crate::encoding::{u32_at, u64_at};
use crate::faulty::FaultyDisk;
use crate::fuzz::put;
use crate::storage::Storage;

use super::layout::{ALIGN, LogManifest, RECORD_HEADER_BYTES, SEGMENT_HEADER_BYTES, segment_name};
use super::replay::replay;
use super::{Entry, Position, SEGMENT_BYTES_MIN, Settings, open_without_thread};

const SEGMENTS_MAX: usize = 4;

/// Opens the log in `input`, appends an entry, and reopens the log. Either the first open fails, or
/// the second finds every entry.
///
/// The input is a flags byte followed by length-prefixed segments. Flag 1 leaves all checksums as
/// they are, 2 leaves the chain checksums in segment headers, and 8 omits the manifest.
pub(crate) fn log(input: &[u8]) {
    let Some((&flags, mut rest)) = input.split_first() else { return };
    let (mut segments, mut chain) = (Vec::new(), None);
    while let Some((length, after)) = rest.split_first_chunk()
        && segments.len() < SEGMENTS_MAX
    {
        let length = match u16::from_le_bytes(*length) {
            u16::MAX => after.len(),
            length => after.len().min(length.into()),
        };
        let (segment, later) = after.split_at(length);
        rest = later;
        let mut segment = segment.to_vec();
        if segment.len() < SEGMENT_HEADER_BYTES {
            return;
        }
        if flags & 1 == 0 {
            chain = Some(fix_checksums(&mut segment, chain.filter(|_| flags & 2 == 0)));
        }
        segments.push((u64_at(&segment, 32), segment));
    }
    let is_sequence = segments.windows(2).all(|pair| pair[0].0.checked_add(1) == Some(pair[1].0));
    let Some((_, first)) = segments.first().filter(|_| is_sequence) else { return };
    let id = core::array::from_fn(|at| first[16 + at]);
    if let Err(error) = replay("log", id, None, &segments, |_, _, _| {}) {
        let _ = error.to_string();
    }
    check_reopen(id, &segments, flags & 8 == 0);
}

/// Recomputes the checksums of `segment`, so that mutated input gets past them, and returns the
/// last chain checksum. Also clears the high bytes of the segment size, so that it can be
/// allocated.
fn fix_checksums(segment: &mut [u8], chain: Option<u32>) -> u32 {
    if let Some(chain) = chain {
        put(segment, 56, chain);
    }
    segment[50..56].fill(0);
    let header_checksum = crc32c(&segment[..SEGMENT_HEADER_BYTES - 4]);
    put(segment, SEGMENT_HEADER_BYTES - 4, header_checksum);
    let (mut at, mut chain) = (SEGMENT_HEADER_BYTES, u32_at(segment, 56));
    while at + RECORD_HEADER_BYTES <= segment.len() && segment[at + 4] != 0 {
        let payload = at + RECORD_HEADER_BYTES;
        let end = payload + (u32_at(segment, at) as usize).next_multiple_of(ALIGN);
        if let Some(payload) = segment.get(payload..end) {
            chain = crc32c_append(crc32c_append(chain, &segment[at..at + 48]), payload);
            put(segment, at + 48, chain);
        }
        let record_checksum = crc32c_append(header_checksum, &segment[at..at + 52]);
        put(segment, at + 52, record_checksum);
        at = end;
    }
    chain
}

/// Checks that a log that opens also accepts an entry, and opens again with all its entries.
fn check_reopen(id: [u8; 16], segments: &[(u64, Vec<u8>)], has_manifest: bool) {
    let disk = FaultyDisk::default();
    let write = |name: &str, bytes: &[u8]| {
        let mut file = disk.create(name).expect("the disk does not fail");
        std::io::Write::write_all(&mut file, bytes).expect("the disk does not fail");
        file.sync().expect("the disk does not fail");
    };
    segments.iter().for_each(|(number, bytes)| write(&segment_name(*number), bytes));
    if let Some((segment, _)) = segments.last().filter(|_| has_manifest) {
        let (boot_id, segment) = ([1; 16], *segment);
        let (acks_before_sync, may_have_lost_acks) = (false, false);
        let manifest = LogManifest {
            id,
            boot_id,
            segment,
            last_synced: 0,
            acks_before_sync,
            may_have_lost_acks,
        };
        write("mark", &manifest.encode());
    }
    let open = |salt| {
        let settings = Settings::new(id, "log".to_owned(), [1; 16], salt);
        let (segment_bytes, recent_bytes) = (SEGMENT_BYTES_MIN, 1500);
        open_without_thread(disk.clone(), Settings { segment_bytes, recent_bytes, ..settings })
    };
    let Ok((log, mut writer, _)) = open(1) else { return };
    let Ok(before) = log.read(0..u64::MAX, usize::MAX) else { return };
    let last = log.last();
    let Some(index) = last.map_or(Some(0), |last| last.index.checked_add(1)) else { return };
    if index == u64::MAX {
        return;
    }
    let last = last.unwrap_or(Position { term: 1, node: 1, index: 0 });
    let entry = Entry {
        position: Position { index, ..last },
        kind: 1,
        payload: Bytes::from_static(b"more"),
    };
    log.append(vec![entry.clone()], Box::new(|_| ()));
    writer.write_batch();
    drop((log, writer));
    let (log, _, _) =
        open(2).unwrap_or_else(|error| panic!("the log does not open again: {error}"));
    let after = log.read(0..u64::MAX, usize::MAX).expect("the entries can be read again");
    assert!(
        after.starts_with(&before) && after.last() == Some(&entry),
        "{before:?} became {after:?}"
    );
}
