//! Verifies a snapshot and loads it into a [`State`]. Sections are processed in parallel.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use tollkeeper_engine::billing::credits::Balance;
use tollkeeper_engine::billing::totals::{Customer, SavedTotals};
use tollkeeper_engine::charge::LimitId;
use tollkeeper_engine::codec::ByteReader;
use tollkeeper_engine::reservation::{RECORDS_MAX, Reservation};
use tollkeeper_engine::session::{IssuedPermit, SavedIdempotencyKeys, SavedSession};
use tollkeeper_engine::shares::ShareRegistry;
use tollkeeper_engine::state::{SavedParts, State, StateContents, WallTimeStep};
use tollkeeper_engine::store::effects::SERIAL_MAX;
use tollkeeper_engine::store::{Store, StoreEntry};
use tollkeeper_engine::table::{Loader, Table};
use tollkeeper_engine::time::{Nanos, Timestamp};

use crate::layout::{
    COUNTER_KINDS, Damage, LimitName, Section, SectionEncoder, SectionKind, SnapshotHeader,
    SnapshotOutline, read_limit, read_outline,
};

const THREADS_MAX: usize = 8;

/// A record that cannot be decoded although its section's checksum is correct.
#[derive(Clone, Copy, Debug, thiserror::Error)]
enum BadRecord {
    #[error("the names of a limit are malformed")]
    Limits,
    #[error("the share holders are malformed")]
    ShareHolders,
    #[error("a customer's holds are malformed")]
    Holds,
    #[error("the retroactive charges of a session are malformed")]
    SessionRetroactive,
    #[error("a wall time step is malformed")]
    WallTimeSteps,
    #[error("a reservation is malformed, or exceeds the maximum number of reservations")]
    Reservations,
    #[error("a prepaid balance is malformed")]
    Balances,
    #[error("the retained limits are malformed")]
    RetainedLimits,
    #[error("the totals of a key are malformed")]
    Customers,
    #[error("the gaps of limits are malformed")]
    LimitGaps,
    #[error("the gaps of a key are malformed")]
    CustomerGaps,
    #[error("a request id is malformed")]
    IdempotencyKeys,
    #[error("the watermark of an owner's request ids is malformed")]
    IdempotencyWatermarks,
    #[error("the serial number of the Redis store is too high")]
    RedisSerial,
    #[error("a Redis key is malformed")]
    RedisKeys,
}

/// A snapshot whose structure and checksums have been verified.
pub struct VerifiedSnapshot {
    bytes: Bytes,
    outline: SnapshotOutline,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LoadCounts {
    /// Counters, including permit entries.
    pub counters: u64,
    /// How many of `counters` belong to limits that no longer exist.
    pub orphaned: u64,
}

impl VerifiedSnapshot {
    /// Verifies every byte of a snapshot. An error usually describes the first damage in the file.
    pub fn verify(bytes: Bytes) -> Result<Self, Damage> {
        let outline = read_outline(&bytes)?;
        for_each_parallel(&outline.sections, |section| section.verify(&bytes))?;
        Ok(Self { bytes, outline })
    }

    pub fn outline(&self) -> &SnapshotOutline {
        &self.outline
    }

    /// Returns the names of the limits, with the ids that they have in this snapshot.
    pub fn limits(&self) -> Result<Vec<LimitName>, Damage> {
        let mut limits = Vec::new();
        self.read_each(SectionKind::Limits, BadRecord::Limits, |reader| {
            limits.push(read_limit(reader)?);
            Some(())
        })?;
        Ok(limits)
    }

    fn sessions(&self) -> Result<Vec<SavedSession>, Damage> {
        let mut permits: BTreeMap<u64, Vec<(u64, IssuedPermit)>> = BTreeMap::new();
        for section in self.sections_of_kind(SectionKind::SessionPermits) {
            for ([session, sequence], permit) in section.session_permits(&self.bytes) {
                permits.entry(session).or_default().push((sequence, permit));
            }
        }

        let sections = self.sections_of_kind(SectionKind::SessionPayers);
        let mut payers: BTreeMap<_, _> =
            sections.flat_map(|section| section.session_payers(&self.bytes)).collect();

        let mut charged_past_uses = BTreeMap::new();
        self.read_each(SectionKind::SessionRetroactive, BadRecord::SessionRetroactive, |reader| {
            charged_past_uses.insert(reader.read_u64()?, Box::new(reader.read_u64s()?));
            Some(())
        })?;

        let sections = self.sections_of_kind(SectionKind::Sessions);
        let mut sessions: Vec<SavedSession> =
            sections.flat_map(|section| section.sessions(&self.bytes)).collect();
        for session in &mut sessions {
            session.permits = permits.remove(&session.id).unwrap_or_default();
            session.payers = payers.remove(&session.id).unwrap_or_default();
            session.retroactive_charged = charged_past_uses.remove(&session.id);
        }
        Ok(sessions)
    }

    /// Writes the snapshot in the current format, with a new header and cluster section.
    pub fn write_upgraded(
        &self,
        header: &SnapshotHeader,
        cluster: &[u8],
        out: &mut impl Write,
    ) -> io::Result<()> {
        let header = header.encode();
        out.write_all(&header)?;

        let mut encoder = SectionEncoder::new(&header);
        for section in &self.outline.sections {
            let kind = section.kind;
            let payload = section.read_payload(&self.bytes);
            let payload = if kind == SectionKind::Cluster { cluster } else { &payload };
            let section_header =
                encoder.encode_header(kind, section.is_pre_image, section.records, payload);
            out.write_all(&section_header)?;
            out.write_all(payload)?;
        }

        let (_, end) = encoder.finish();
        out.write_all(&end)
    }

    /// Returns the payload of the cluster section, which is opaque here. It is empty if a
    /// standalone node wrote the snapshot in format 2.
    pub fn cluster_section(&self) -> &[u8] {
        let section = self.sections_of_kind(SectionKind::Cluster).next();
        section.map_or(&[], |section| &self.bytes[section.payload.clone()])
    }

    /// Builds the contents for [`State::restore`]. `id_of` returns a limit's id in the current
    /// policy, or `None` if the limit has been removed.
    ///
    /// A removed limit's counters are kept under the inline limit id until they hold no usage. No
    /// request can reach them, unless the limit is added again, in which case their usage still
    /// counts.
    ///
    /// # Errors
    ///
    /// Fails if a record is invalid.
    pub fn load(
        &self,
        state: &State,
        id_of: impl Fn(&LimitName) -> Option<LimitId>,
    ) -> Result<(StateContents, LoadCounts), Damage> {
        let names = self.limits()?;
        let length =
            names.iter().map(|limit| usize::from(limit.id.0) + 1).max().unwrap_or_default();

        // Both vectors are indexed by the snapshot's limit ids.
        let mut limits = vec![LimitId::INLINE; length];
        let mut is_known = vec![true; length];
        for name in &names {
            let id = id_of(name);
            let index = usize::from(name.id.0);
            limits[index] = id.unwrap_or(LimitId::INLINE);
            is_known[index] = id.is_some();
        }

        let StateContents { mut table, mut saved } = state.empty_contents();
        self.load_saved_parts(&mut saved, &limits)?;
        let counts = self.load_counters(&mut table, &limits, &is_known)?;
        table.set_loaded_at(self.outline.header.time);
        Ok((StateContents { table, saved }, counts))
    }

    /// Loads everything except the counters. `limits` maps the snapshot's limit ids to current ids.
    fn load_saved_parts(&self, saved: &mut SavedParts, limits: &[LimitId]) -> Result<(), Damage> {
        let SnapshotHeader { next_permit, sessions_opened, .. } = self.outline.header;
        saved.next_permit = next_permit;
        saved.sessions_opened = sessions_opened;
        saved.sessions = self.sessions()?;

        let current_id =
            |old: LimitId| limits.get(usize::from(old.0)).copied().unwrap_or(LimitId::INLINE);
        self.read_each(SectionKind::ShareHolders, BadRecord::ShareHolders, |reader| {
            saved.registry = ShareRegistry::read(reader)?;
            saved.registry.renumber(current_id);
            Some(())
        })?;
        self.read_each(SectionKind::WallTimeSteps, BadRecord::WallTimeSteps, |reader| {
            let at = Timestamp::from_nanos(reader.read_u64()?);
            let size = Nanos::new(reader.read_u64()?);
            saved.wall_time_steps.push(WallTimeStep { at, size });
            Some(())
        })?;

        self.load_reservations(saved, current_id)?;
        self.load_totals(&mut saved.totals)?;
        self.read_each(SectionKind::Balances, BadRecord::Balances, |reader| {
            let (key, balance) = Balance::decode(reader)?;
            saved.credits.insert(key, balance);
            Some(())
        })?;
        self.read_each(SectionKind::GrantAges, BadRecord::Balances, |reader| {
            saved.credits.decode_ages(reader)
        })?;
        self.read_each(SectionKind::PartialRevocations, BadRecord::Balances, |reader| {
            saved.credits.decode_revoked_parts(reader)
        })?;
        self.load_idempotency_keys(&mut saved.idempotency_keys)?;
        self.load_redis_keys(&mut saved.store)
    }

    fn load_reservations(
        &self,
        saved: &mut SavedParts,
        current_id: impl Fn(LimitId) -> LimitId,
    ) -> Result<(), Damage> {
        let mut records = 0;
        for kind in [SectionKind::Reservations, SectionKind::HoldReservations] {
            self.read_each(kind, BadRecord::Reservations, |reader| {
                let mut reservation = match kind {
                    SectionKind::Reservations => Reservation::read(reader)?,
                    _ => Reservation::read_with_holds(reader)?,
                };
                reservation.renumber(&current_id);
                records += reservation.records();
                if records > RECORDS_MAX {
                    return None;
                }
                saved.reservations.insert(Arc::new(reservation));
                Some(())
            })?;
        }
        self.read_each(SectionKind::Holds, BadRecord::Holds, |reader| saved.holds.decode(reader))
    }

    /// Loads the usage totals. Order matters: the head replaces all totals, and the gap records
    /// extend what is already loaded.
    fn load_totals(&self, totals: &mut SavedTotals) -> Result<(), Damage> {
        let mut heads = Vec::new();
        self.read_each(SectionKind::RetainedLimits, BadRecord::RetainedLimits, |reader| {
            heads.push(SavedTotals::decode_head(reader)?);
            Some(())
        })?;
        *totals = SavedTotals::from_heads(heads);
        self.read_each(SectionKind::Customers, BadRecord::Customers, |reader| {
            let (key, customer) = Customer::decode(reader)?;
            totals.insert(key, customer);
            Some(())
        })?;

        self.read_each(SectionKind::LimitGaps, BadRecord::LimitGaps, |reader| {
            totals.decode_extensions(reader)
        })?;
        self.read_each(SectionKind::CustomerGaps, BadRecord::CustomerGaps, |reader| {
            totals.decode_customer_extensions(reader)
        })?;
        self.read_each(SectionKind::MemberSyncStates, BadRecord::LimitGaps, |reader| {
            totals.decode_sync_state(reader)
        })?;
        self.read_each(SectionKind::UnitOrigins, BadRecord::Customers, |reader| {
            totals.decode_customer_origins(reader)
        })
    }

    fn load_idempotency_keys(&self, ids: &mut SavedIdempotencyKeys) -> Result<(), Damage> {
        self.read_each(SectionKind::IdempotencyKeys, BadRecord::IdempotencyKeys, |reader| {
            ids.decode(reader)
        })?;
        self.read_each(
            SectionKind::IdempotencyWatermarks,
            BadRecord::IdempotencyWatermarks,
            |reader| {
                let owner = reader.read_u64()?.try_into().ok()?;
                ids.forgotten_through.insert(owner, Timestamp::from_nanos(reader.read_u64()?));
                Some(())
            },
        )
    }

    fn load_redis_keys(&self, store: &mut Store) -> Result<(), Damage> {
        self.read_each(SectionKind::RedisSerial, BadRecord::RedisSerial, |reader| {
            let serial = reader.read_u64()?;
            if serial > SERIAL_MAX {
                return None;
            }
            store.load_serial(serial);
            Some(())
        })?;
        self.read_each(SectionKind::RedisKeys, BadRecord::RedisKeys, |reader| {
            store.insert(StoreEntry::decode(reader)?);
            Some(())
        })
    }

    /// Loads the counters in parallel. `limits` and `is_known` are indexed by the snapshot's limit
    /// ids.
    fn load_counters(
        &self,
        table: &mut Table,
        limits: &[LimitId],
        is_known: &[bool],
    ) -> Result<LoadCounts, Damage> {
        let windows: Vec<Nanos> = self
            .sections_of_kind(SectionKind::Windows)
            .flat_map(|section| section.windows(&self.bytes))
            .collect();
        let snapshot_counts = self.outline.counts;
        table.reserve(snapshot_counts.counters() - snapshot_counts.redis_keys);
        let table = &*table;

        let sections: Vec<Section> = self
            .outline
            .sections
            .iter()
            .filter(|section| COUNTER_KINDS.contains(&section.kind))
            .cloned()
            .collect();

        let sums = Mutex::new(LoadCounts { counters: snapshot_counts.redis_keys, orphaned: 0 });
        for_each_parallel(&sections, |section| {
            let loader = Loader::new(table, limits, &windows);
            let mut loader = loader.map_err(|invalid| section.damage(0, invalid.to_string()))?;
            let mut counts = LoadCounts::default();
            section.for_each_counter(&self.bytes, |counter| {
                let is_new = loader.load(counter)?;
                if !is_new {
                    return Ok(());
                }

                counts.counters += 1;
                let known = is_known.get(usize::from(counter.limit.0)).copied();
                if !known.unwrap_or(counter.limit == LimitId::INLINE) {
                    counts.orphaned += 1;
                }
                Ok(())
            })?;

            let mut sums = sums.lock().unwrap_or_else(PoisonError::into_inner);
            sums.counters += counts.counters;
            sums.orphaned += counts.orphaned;
            Ok(())
        })?;
        Ok(sums.into_inner().unwrap_or_else(PoisonError::into_inner))
    }

    /// Calls `read` for each record of `kind`, and reports `None` as `bad_record`.
    fn read_each(
        &self,
        kind: SectionKind,
        bad_record: BadRecord,
        mut read: impl FnMut(&mut &[u8]) -> Option<()>,
    ) -> Result<(), Damage> {
        for section in self.sections_of_kind(kind) {
            section.for_each_record(&self.bytes, |reader| read(reader).ok_or(bad_record))?;
        }
        Ok(())
    }

    fn sections_of_kind(&self, kind: SectionKind) -> impl Iterator<Item = &Section> {
        self.outline.sections.iter().filter(move |section| section.kind == kind)
    }
}

/// Runs `work` on the sections, with one thread per CPU up to [`THREADS_MAX`], and stops early on
/// an error. If several threads fail, returns the damage with the lowest offset.
fn for_each_parallel(
    sections: &[Section],
    work: impl Fn(&Section) -> Result<(), Damage> + Sync,
) -> Result<(), Damage> {
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    let threads = cpus.min(THREADS_MAX).min(sections.len());
    if threads <= 1 {
        return sections.iter().try_for_each(work);
    }

    let next = AtomicUsize::new(0);
    let first = Mutex::new(None::<Damage>);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while let Some(section) = sections.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let Err(damage) = work(section) else { continue };
                    let mut first = first.lock().unwrap_or_else(PoisonError::into_inner);
                    if first.as_ref().is_none_or(|first| damage.offset < first.offset) {
                        *first = Some(damage);
                    }
                    // Make the other threads stop after their current section.
                    next.store(sections.len(), Ordering::Relaxed);
                }
            });
        }
    });

    first.into_inner().unwrap_or_else(PoisonError::into_inner).map_or(Ok(()), Err)
}
