//! Writes a snapshot, and loads one into a table.
//!
//! A snapshot is taken in three steps, so that decisions go on meanwhile:
//!
//! | step | what happens | may wait |
//! | --- | --- | --- |
//! | [`PreparedTable::of`] | the table gets ready for a snapshot | for threads in the table |
//! | [`PreparedTable::mark`] | this moment becomes the time of the snapshot | for the store's lock |
//! | `write` | the counters are written with their state of that time | for the disk |
//!
//! After the mark, the table saves the old state of each counter that changes before the writer has
//! reached it.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::ops::Deref;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use crate::clock::SystemClock;
use crate::engine::charge::LimitId;
use crate::engine::reservation::{RECORDS_MAX, Reservation};
use crate::engine::session::{GivenPermit, RequestId, SavedSession};
use crate::engine::store::Store;
use crate::engine::table::{
    Counter, FoundIn, Loader, PreparedSnapshot, Snapshot, Table, TooManyChanges, WalkProgress,
};
use crate::engine::time::Nanos;

use super::encoding::put_u64s;
use super::layout::{
    Damage, Encoder, LimitName, Outline, SECTION_BYTES, Section, SectionKind, SnapshotHeader,
    Totals, put_counter, put_limit, put_session, put_session_permits, put_window, read_outline,
    section_of,
};
use super::storage::{File, Storage};

/// Slots of the table that one step of work reads. A step takes well below a millisecond.
const SLOTS_PER_STEP: usize = 4096;

/// The writer syncs the file after this many bytes, so that no sync takes long.
const SYNC_BYTES: u64 = 16 << 20;

/// The shortest pause between two steps. The system's timers are no finer.
const PAUSE_MIN: Duration = Duration::from_micros(50);

/// The longest pause between two steps. A step takes longer than this only if it waits for the
/// disk, and then it leaves the processor to others anyway.
const PAUSE_MAX: Duration = Duration::from_millis(2);

/// The most threads that verify or load a snapshot.
const THREADS_MAX: usize = 8;

/// Why a snapshot was not written, and who must act. Earlier snapshots are unchanged.
#[derive(Debug)]
pub enum WriteError {
    /// Operator: the operating system reports an error.
    Io(io::Error),
    /// Operator: too many counters changed while the snapshot was written.
    TooManyChanges {
        /// The most counters that may change.
        changes_max: u64,
    },
    /// Us: the file does not verify after it was written.
    Unreadable(Damage),
}

impl std::fmt::Display for WriteError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Io(error) => error.fmt(f),
            Self::TooManyChanges { changes_max } => {
                write!(f, "more than {changes_max} counters changed while the snapshot was written")
            }
            Self::Unreadable(damage) => {
                write!(f, "the snapshot is damaged right after it was written: {damage}")
            }
        }
    }
}

impl From<io::Error> for WriteError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

impl From<TooManyChanges> for WriteError {
    fn from(TooManyChanges { changes_max }: TooManyChanges) -> Self {
        Self::TooManyChanges { changes_max }
    }
}

/// A table that is ready for a snapshot. The time of the snapshot is not set yet.
pub struct PreparedTable<T: Deref<Target = Table>>(PreparedSnapshot<T>, T);

impl<T: Deref<Target = Table> + Clone> PreparedTable<T> {
    /// Prepares a table. Returns `None` if another snapshot of it is being written.
    ///
    /// This waits for threads that are in the table. So the caller must not be in the table itself,
    /// nor hold a lock for which such a thread may wait.
    pub fn of(table: T) -> Option<Self> {
        PreparedSnapshot::take(table.clone()).map(|prepared| Self(prepared, table))
    }

    /// Makes this moment the time of the snapshot. Waits only for the lock of the store.
    /// If more than `changes_max`
    /// counters change before the writer has reached them, writing fails.
    pub fn mark(self, changes_max: u64) -> PendingSnapshot<T> {
        PendingSnapshot(self.0.begin(changes_max), self.1.store().clone())
    }
}

/// A snapshot whose time is set, and whose counters are not written yet. To abandon the snapshot,
/// drop this.
pub struct PendingSnapshot<T: Deref<Target = Table>>(Snapshot<T>, Store);

impl<T: Deref<Target = Table> + Clone> PendingSnapshot<T> {
    /// Prepares a table, and makes this moment the time of the snapshot. See [`PreparedTable`].
    pub fn mark(table: T, changes_max: u64) -> Option<Self> {
        PreparedTable::of(table).map(|prepared| prepared.mark(changes_max))
    }
}

impl<T: Deref<Target = Table>> PendingSnapshot<T> {
    /// The number of the next permit at the time of the snapshot.
    pub fn next_permit(&self) -> u64 {
        self.0.next_permit()
    }
}

/// Everything in a snapshot except the counters.
pub struct SnapshotMetadata {
    /// The header.
    pub header: SnapshotHeader,
    /// Names of the limits to which counters refer by number.
    pub limits: Vec<LimitName>,
    /// Sessions.
    pub sessions: Vec<SavedSession>,
    /// Reservations.
    pub reservations: Vec<Arc<Reservation>>,
    /// Bytes that only `cluster` reads.
    pub cluster: Vec<u8>,
}

/// Writes a snapshot to a new file and syncs it. Calls `pace` between steps of work, and while it
/// waits for threads in the table; `pace` should pause a little, see [`pacer`].
///
/// # Errors
/// See [`WriteError`]. An incomplete file may be left.
pub(super) fn write<S: Storage, T: Deref<Target = Table>>(
    storage: &S,
    name: &str,
    metadata: &SnapshotMetadata,
    PendingSnapshot(mut snapshot, store): PendingSnapshot<T>,
    pace: &mut dyn FnMut(),
) -> Result<WrittenSnapshot, WriteError> {
    while !snapshot.can_walk() {
        pace();
    }
    let header = metadata.header.encode();
    let mut file = storage.create(name)?;
    file.write_all(&header)?;
    let mut out = SectionWriter { file, encoder: Encoder::new(&header), unsynced: 0 };
    let mut limits = Records::default();
    for limit in &metadata.limits {
        limits.count += u32::from(put_limit(&mut limits.payload, limit));
    }
    out.put(SectionKind::Limits, false, &mut limits)?;
    let mut windows = Records::default();
    for window in snapshot.windows() {
        put_window(&mut windows.payload, window);
        windows.count += 1;
    }
    out.put(SectionKind::Windows, false, &mut windows)?;
    let mut sessions = Records::default();
    for session in &metadata.sessions {
        put_session(&mut sessions.payload, session);
        sessions.count += 1;
    }
    out.put(SectionKind::Sessions, false, &mut sessions)?;
    let mut permits = Records::default();
    for session in &metadata.sessions {
        permits.count += put_session_permits(&mut permits.payload, session);
        if permits.payload.len() >= SECTION_BYTES {
            out.put(SectionKind::SessionPermits, false, &mut permits)?;
        }
    }
    out.put(SectionKind::SessionPermits, false, &mut permits)?;
    let mut reservations = Records::default();
    for reservation in &metadata.reservations {
        reservation.write(&mut |words| put_u64s(&mut reservations.payload, words));
        reservations.count += 1;
        if reservations.payload.len() >= SECTION_BYTES {
            out.put(SectionKind::Reservations, false, &mut reservations)?;
            pace();
        }
    }
    out.put(SectionKind::Reservations, false, &mut reservations)?;
    let count = u32::from(!metadata.cluster.is_empty());
    let mut cluster = Records { payload: metadata.cluster.clone(), count };
    out.put(SectionKind::Cluster, false, &mut cluster)?;
    let mut counters = CounterRecords::default();
    loop {
        let walked =
            snapshot.walk(SLOTS_PER_STEP, |found, counter| counters.add(found, counter))?;
        counters
            .flush(if walked == WalkProgress::Complete { 0 } else { SECTION_BYTES }, &mut out)?;
        if walked == WalkProgress::Complete {
            break;
        }
        pace();
    }
    let before_images = snapshot.changes();
    drop(snapshot);
    let mut stored = Records::default();
    for entry in store.live(metadata.header.time) {
        entry.encode(&mut stored.payload);
        stored.count += 1;
        if stored.payload.len() >= SECTION_BYTES {
            out.put(SectionKind::RedisKeys, false, &mut stored)?;
            pace();
        }
    }
    out.put(SectionKind::RedisKeys, false, &mut stored)?;
    let (totals, end) = out.encoder.end();
    out.file.write_all(&end)?;
    out.file.sync()?;
    Ok(WrittenSnapshot { totals, before_images })
}

/// Returns a function to call between steps of work. It pauses as long as the step took, so that
/// other threads wait for the processor no longer than one step.
pub fn pacer() -> impl FnMut() {
    let mut resumed_at = SystemClock::raw();
    move || {
        let worked = Duration::from_nanos(SystemClock::raw().saturating_sub(resumed_at));
        std::thread::sleep(worked.clamp(PAUSE_MIN, PAUSE_MAX));
        resumed_at = SystemClock::raw();
    }
}

/// What a snapshot on disk holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WrittenSnapshot {
    /// The totals in its last section.
    pub totals: Totals,
    /// Counters whose old state the table saved, because they changed while the snapshot was
    /// written.
    pub before_images: u64,
}

/// Writes sections to a file.
struct SectionWriter<F: File> {
    file: F,
    encoder: Encoder,
    /// Bytes written since the last sync.
    unsynced: u64,
}

impl<F: File> SectionWriter<F> {
    /// Writes a section and clears `records`. Writes nothing if there are no records.
    fn put(
        &mut self,
        kind: SectionKind,
        is_before_image: bool,
        records: &mut Records,
    ) -> io::Result<()> {
        if records.count == 0 {
            return Ok(());
        }
        let Records { payload, count } = records;
        self.file.write_all(&self.encoder.section(kind, is_before_image, *count, payload))?;
        self.file.write_all(payload)?;
        self.unsynced += payload.len() as u64;
        if self.unsynced >= SYNC_BYTES {
            self.unsynced = 0;
            self.file.sync()?;
        }
        payload.clear();
        *count = 0;
        Ok(())
    }
}

/// Records that will become one section.
#[derive(Default)]
struct Records {
    payload: Vec<u8>,
    count: u32,
}

const COUNTER_KINDS: [SectionKind; 4] =
    [SectionKind::Narrow, SectionKind::Cells, SectionKind::Rings, SectionKind::Shares];

/// Records of counters, by kind: first those for ordinary sections, then the before-images.
#[derive(Default)]
struct CounterRecords([[Records; COUNTER_KINDS.len()]; 2]);

impl CounterRecords {
    fn add(&mut self, found: FoundIn, counter: &Counter<'_>) {
        let kind = section_of(counter);
        let index = COUNTER_KINDS.iter().position(|known| *known == kind).unwrap_or_default();
        let records = &mut self.0[usize::from(found == FoundIn::BeforeImage)][index];
        put_counter(&mut records.payload, counter);
        records.count += 1;
    }

    /// Writes a section for each kind that has at least this many bytes.
    fn flush<F: File>(&mut self, bytes_min: usize, out: &mut SectionWriter<F>) -> io::Result<()> {
        for (before_image, kinds) in self.0.iter_mut().enumerate() {
            for (kind, records) in COUNTER_KINDS.into_iter().zip(kinds) {
                if records.payload.len() >= bytes_min {
                    out.put(kind, before_image == 1, records)?;
                }
            }
        }
        Ok(())
    }
}

/// A snapshot of which every byte is verified.
pub struct VerifiedSnapshot<B> {
    bytes: B,
    outline: Outline,
}

/// How many counters were loaded from a snapshot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LoadCounts {
    /// Counters and shares of permits.
    pub counters: u64,
    /// How many of them belong to a limit that is not in the policy any more.
    pub of_unknown_limits: u64,
}

impl<B: Deref<Target = [u8]> + Sync> VerifiedSnapshot<B> {
    /// Verifies every byte of a snapshot.
    ///
    /// # Errors
    /// The snapshot is damaged. This is usually the first damage in the file.
    pub fn verify(bytes: B) -> Result<Self, Damage> {
        let outline = read_outline(&bytes)?;
        in_parallel(&outline.sections, |section| section.verify(&bytes))?;
        Ok(Self { bytes, outline })
    }

    /// The header, the sections and the totals.
    pub fn outline(&self) -> &Outline {
        &self.outline
    }

    /// The names of the limits.
    ///
    /// # Errors
    /// A record is malformed.
    pub fn limits(&self) -> Result<Vec<LimitName>, Damage> {
        let mut limits = Vec::new();
        for section in self.sections_of(SectionKind::Limits) {
            limits.extend(section.limits(&self.bytes)?);
        }
        Ok(limits)
    }

    /// The sessions, with the permits that were given to their requests.
    pub fn sessions(&self) -> Vec<SavedSession> {
        let mut permits: BTreeMap<u64, Vec<(u64, GivenPermit)>> = BTreeMap::new();
        for section in self.sections_of(SectionKind::SessionPermits) {
            for (RequestId { session, sequence }, permit) in section.session_permits(&self.bytes) {
                permits.entry(session).or_default().push((sequence, permit));
            }
        }
        let sections = self.sections_of(SectionKind::Sessions);
        let mut sessions: Vec<SavedSession> =
            sections.flat_map(|section| section.sessions(&self.bytes)).collect();
        for session in &mut sessions {
            session.permits = permits.remove(&session.name).unwrap_or_default();
        }
        sessions
    }

    /// The reservations. `id_of` is as for [`VerifiedSnapshot::load`].
    ///
    /// # Errors
    /// A record is malformed.
    pub fn reservations(
        &self,
        id_of: impl Fn(&LimitName) -> Option<LimitId>,
    ) -> Result<Vec<Arc<Reservation>>, Damage> {
        let ids: BTreeMap<LimitId, LimitId> =
            self.limits()?.iter().filter_map(|name| Some((name.id, id_of(name)?))).collect();
        let (mut all, mut records) = (Vec::new(), 0);
        for section in self.sections_of(SectionKind::Reservations) {
            section.for_each_reservation(&self.bytes, |mut read| {
                read.renumber(|old| ids.get(&old).copied().unwrap_or(LimitId::INLINE));
                records += read.records();
                all.push(Arc::new(read));
                records <= RECORDS_MAX
            })?;
        }
        Ok(all)
    }

    /// Writes the snapshot in today's format, with this header and this section of the cluster.
    ///
    /// # Errors
    /// Those of `out`.
    pub fn write_upgraded(
        &self,
        header: &SnapshotHeader,
        cluster: &[u8],
        out: &mut impl Write,
    ) -> io::Result<()> {
        let header = header.encode();
        out.write_all(&header)?;
        let mut encoder = Encoder::new(&header);
        for section in &self.outline.sections {
            let (kind, payload) = (section.kind, section.payload_of(&self.bytes));
            let payload = if kind == SectionKind::Cluster { cluster } else { &payload };
            out.write_all(&encoder.section(
                kind,
                section.is_before_image,
                section.records,
                payload,
            ))?;
            out.write_all(payload)?;
        }
        out.write_all(&encoder.end().1)
    }

    /// The bytes that only `cluster` reads. Empty if a node that ran alone wrote the snapshot in data
    /// format 2.
    pub fn cluster(&self) -> &[u8] {
        let section = self.sections_of(SectionKind::Cluster).next();
        section.map_or(&[], |section| &self.bytes[section.payload.clone()])
    }

    /// Loads all counters into an empty table. `id_of` returns a limit's number in the policy in
    /// force.
    ///
    /// If the policy does not have the limit any more, its counters are kept among those of inline
    /// limits until they are fresh. No request finds them there. If the limit comes back, requests
    /// find the counters again, with their debt.
    ///
    /// # Errors
    /// A record is not a valid counter. The table must not be used then.
    pub fn load(
        &self,
        table: &mut Table,
        id_of: impl Fn(&LimitName) -> Option<LimitId>,
    ) -> Result<LoadCounts, Damage> {
        let names = self.limits()?;
        let length =
            names.iter().map(|limit| usize::from(limit.id.0) + 1).max().unwrap_or_default();
        // Both are indexed by the limit's number in the snapshot.
        let mut limits = vec![LimitId::INLINE; length];
        let mut is_known = vec![true; length];
        for name in &names {
            let id = id_of(name);
            let index = usize::from(name.id.0);
            (limits[index], is_known[index]) = (id.unwrap_or(LimitId::INLINE), id.is_some());
        }
        let windows: Vec<Nanos> = self
            .sections_of(SectionKind::Windows)
            .flat_map(|section| section.windows(&self.bytes))
            .collect();
        for section in self.sections_of(SectionKind::RedisKeys) {
            section.load_stored(&self.bytes, &mut table.store())?;
        }
        let totals = self.outline.totals;
        table.reserve(totals.counters() - totals.stored);
        let table = &*table;
        let sections: Vec<Section> = self
            .outline
            .sections
            .iter()
            .filter(|section| COUNTER_KINDS.contains(&section.kind))
            .cloned()
            .collect();
        let sums = Mutex::new(LoadCounts { counters: totals.stored, of_unknown_limits: 0 });
        in_parallel(&sections, |section| {
            let loader = Loader::new(table, &limits, &windows);
            let mut loader = loader.map_err(|invalid| section.damage(0, invalid.to_string()))?;
            let mut counts = LoadCounts::default();
            section.for_each_counter(&self.bytes, |counter| {
                let is_new = loader.load(counter).map_err(|invalid| invalid.0)?;
                counts.counters += u64::from(is_new);
                let known = is_known.get(usize::from(counter.limit.0)).copied();
                let is_unknown = known.map_or(counter.limit != LimitId::INLINE, |known| !known);
                counts.of_unknown_limits += u64::from(is_new && is_unknown);
                Ok(())
            })?;
            let mut sums = sums.lock().unwrap_or_else(PoisonError::into_inner);
            sums.counters += counts.counters;
            sums.of_unknown_limits += counts.of_unknown_limits;
            Ok(())
        })?;
        table.number_permits_from(self.outline.header.next_permit);
        Ok(sums.into_inner().unwrap_or_else(PoisonError::into_inner))
    }

    fn sections_of(&self, kind: SectionKind) -> impl Iterator<Item = &Section> {
        self.outline.sections.iter().filter(move |section| section.kind == kind)
    }
}

/// Calls `work` with every section, on one thread for each processor, up to [`THREADS_MAX`]. Stops
/// after the first damage. If several threads find damage, returns the one with the lowest offset.
fn in_parallel(
    sections: &[Section],
    work: impl Fn(&Section) -> Result<(), Damage> + Sync,
) -> Result<(), Damage> {
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    let threads = processors.min(THREADS_MAX).min(sections.len());
    if threads <= 1 {
        return sections.iter().try_for_each(work);
    }
    let (next, first) = (AtomicUsize::new(0), Mutex::new(None::<Damage>));
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while let Some(section) = sections.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let Err(damage) = work(section) else { continue };
                    let mut first = first.lock().unwrap_or_else(PoisonError::into_inner);
                    if first.as_ref().is_none_or(|first| damage.offset < first.offset) {
                        *first = Some(damage);
                    }
                    // The other threads stop after their present section.
                    next.store(sections.len(), Ordering::Relaxed);
                }
            });
        }
    });
    first.into_inner().unwrap_or_else(PoisonError::into_inner).map_or(Ok(()), Err)
}
