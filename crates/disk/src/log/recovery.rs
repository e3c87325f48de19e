//! Opens a log: replays the segments and checks them against the manifest, discards a torn tail,
//! syncs the remaining records, and writes a new manifest.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use crate::error::DiskError;
use crate::node_files::is_log_temp_file;
use crate::storage::{File, Storage};

use super::files::{
    Segment, Segments, create_segment, read_manifest, read_segments, segment_numbers,
    split_off_live_segments,
};
use super::index::{RecentEntries, SparseIndex};
use super::layout::{LogManifest, RecordLocation, SegmentHeader, TailStatus, segment_name};
use super::record::Record;
use super::replay::{ReplayedLog, ReplayedSegment, TornTail, replay};
use super::settings::{Durability, SEGMENT_BYTES_MIN, Settings};
use super::shared::{SharedLog, SharedState};
use super::state::LogState;
use super::writer::{SealedSegment, Writer};

/// The outcome of opening a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveryReport {
    /// The number of records ever written, including purged records but not torn tails.
    pub records: u64,
    /// The incomplete write that was discarded, if any. With [`Durability::Always`], it was never
    /// acknowledged.
    pub torn_tail: Option<TornTail>,
    pub tail_status: TailStatus,
}

/// Opens the log, or creates one in an empty directory. If the log is damaged, nothing is modified
/// except that temporary files are removed.
pub(super) fn recover(
    storage: Box<dyn Storage>,
    settings: Settings,
) -> Result<(Writer, RecoveryReport), DiskError> {
    let path = settings.path.clone();
    let segment_bytes = settings.segment_bytes.max(SEGMENT_BYTES_MIN);
    let settings = Settings { segment_bytes, ..settings };

    let names = storage.list().map_err(DiskError::io("list", &path))?;
    for name in names.iter().filter(|name| is_log_temp_file(name)) {
        storage.remove(name).map_err(io_error("remove", &path, name))?;
    }

    let old_manifest = read_manifest(&*storage, &names, &path, settings.id)?;
    let tail_status = old_manifest
        .map_or(TailStatus::Complete, |manifest| manifest.tail_status(settings.boot_id));
    let mut numbers = segment_numbers(&names);
    if numbers.is_empty() && old_manifest.is_none() {
        create_first_segment(&*storage, &settings)?;
        numbers.push(1);
    }
    let current = split_off_live_segments(&mut numbers);
    let segments = read_segments(&*storage, current, &path)?;

    let mut recent = RecentEntries::new(settings.recent_bytes);
    let mut index = SparseIndex::default();
    let replayed =
        replay(&path, settings.id, old_manifest, &segments, |location, record, state| {
            index_record(&mut recent, &mut index, location, record, state);
        })?;

    let (_, bytes) = segments.last().expect("replay fails without segments");
    let length = bytes.len() as u64;
    let unsynced = bytes[replayed.unsynced_from as usize..replayed.next.offset as usize].to_vec();
    let mut sizes: BTreeMap<u64, u64> =
        segments.iter().map(|(number, bytes)| (*number, bytes.len() as u64)).collect();
    sizes.insert(replayed.last_segment.number, replayed.last_segment.bytes);
    // Unmap the segments before modifying them.
    drop(segments);

    let files = open_segments(&*storage, &replayed, &sizes, &path)?;
    let active = Arc::clone(&files[&replayed.last_segment.number]);
    let active_name = segment_name(active.number);
    repair_tail(&*storage, &*active.file, length, &unsynced, &replayed).map_err(io_error(
        "repair",
        &path,
        &active_name,
    ))?;

    // The remaining numbers are purged segments whose deletion was lost.
    for number in numbers {
        let name = segment_name(number);
        storage.remove(&name).map_err(io_error("remove", &path, &name))?;
    }

    let salt = settings.salt;
    let shared = SharedState::new(replayed.state, recent, index, files);
    let mut writer = new_writer(storage, settings, shared, active, &replayed, tail_status);
    write_opened(&mut writer, salt).map_err(io_error("write", &path, &active_name))?;

    let recovery_report = RecoveryReport {
        records: replayed.next.record - 1,
        torn_tail: replayed.torn_tail,
        tail_status,
    };
    Ok((writer, recovery_report))
}

fn io_error(
    operation: &'static str,
    path: &str,
    name: &str,
) -> impl FnOnce(io::Error) -> DiskError {
    DiskError::io(operation, format!("{path}/{name}"))
}

fn create_first_segment(storage: &dyn Storage, settings: &Settings) -> Result<(), DiskError> {
    let header = SegmentHeader {
        id: settings.id,
        number: 1,
        first_record: 1,
        bytes: settings.segment_bytes,
        chain: 0,
        state: LogState::default(),
    };
    create_segment(storage, &header).map_err(io_error(
        "create",
        &settings.path,
        &segment_name(1),
    ))?;
    Ok(())
}

fn open_segments(
    storage: &dyn Storage,
    replayed: &ReplayedLog,
    sizes: &BTreeMap<u64, u64>,
    path: &str,
) -> Result<Segments, DiskError> {
    let mut segments = BTreeMap::new();
    for &ReplayedSegment { number, header_checksum, .. } in &replayed.segments {
        let name = segment_name(number);
        let file = storage.open(&name).map_err(io_error("open", path, &name))?;
        let bytes = sizes.get(&number).copied().unwrap_or_default();
        segments.insert(number, Arc::new(Segment { number, header_checksum, bytes, file }));
    }
    Ok(segments)
}

/// Discards a torn tail, restores the last segment's full size, and syncs it. `length` is the
/// current file size, and `unsynced` holds the records that are not known to be synced.
fn repair_tail(
    storage: &dyn Storage,
    file: &dyn File,
    length: u64,
    unsynced: &[u8],
    replayed: &ReplayedLog,
) -> io::Result<()> {
    let ReplayedLog { last_segment, next, unsynced_from, torn_tail, .. } = replayed;
    if torn_tail.is_some() {
        file.truncate(next.offset)?;
    }
    if torn_tail.is_some() || length < last_segment.bytes {
        file.allocate(last_segment.bytes)?;
    }

    // After a failed fsync, the page cache may treat pages as clean although they never reached the
    // disk. Another sync would skip them, so write them again.
    file.write_all_at(unsynced, *unsynced_from)?;
    file.sync()?;
    storage.sync_directory()
}

/// Builds the writer that continues the log. All replayed records must have been synced.
fn new_writer(
    storage: Box<dyn Storage>,
    settings: Settings,
    shared: SharedState,
    active: Arc<Segment>,
    replayed: &ReplayedLog,
    tail: TailStatus,
) -> Writer {
    let ReplayedLog { state, last_segment, next, .. } = *replayed;
    let last_synced = next.record - 1;

    let mut sealed = Vec::new();
    for &ReplayedSegment { number, highest_index, .. } in &replayed.segments {
        sealed.push(SealedSegment { number, highest_index });
    }
    let highest_index = sealed.pop().and_then(|active| active.highest_index);

    let manifest = LogManifest {
        id: settings.id,
        boot_id: settings.boot_id,
        segment: last_segment.number,
        last_synced,
        acks_before_sync: settings.durability != Durability::Always,
        may_have_lost_acks: tail == TailStatus::MaybeLost,
    };
    Writer {
        storage,
        shared: SharedLog::new(shared),
        durability: settings.durability,
        segment_bytes: settings.segment_bytes,
        on_failure: settings.on_failure,
        manifest,
        active,
        active_bytes: last_segment.bytes,
        next,
        last_synced,
        state,
        sealed,
        highest_index,
        buffer: Vec::new(),
        index_changes: Vec::new(),
        filled_bytes: 0,
        sync_at: None,
        speed: Default::default(),
    }
}

/// Writes the manifest and a [`Record::Opened`].
fn write_opened(writer: &mut Writer, salt: u64) -> io::Result<()> {
    writer.write_manifest()?;
    writer.encode(&Record::Opened(salt))?;
    writer.flush()?;

    // Queued records are numbered from after the `Opened` record.
    writer.shared.lock().next_record = writer.next.record;
    Ok(())
}

/// Updates the cache and the index for a replayed record. `state` already includes the record.
fn index_record(
    recent: &mut RecentEntries,
    index: &mut SparseIndex,
    location: RecordLocation,
    record: &Record,
    state: &LogState,
) {
    match record {
        Record::Entry(entry) => {
            index.push(entry.position.index, location);
            recent.push(location.record, entry.clone());
            recent.evict(location.record);
        }
        Record::Truncate(_) => {
            let next = state.next_index().unwrap_or_default();
            index.truncate(next);
            recent.truncate(next);
        }
        Record::Purge(position) => {
            recent.purge(position.index);
            if state.first_index().is_none() {
                index.clear();
            } else {
                index.purge(position.index);
            }
        }
        Record::Vote(_) | Record::Committed(_) | Record::Opened(_) => {}
    }
}
