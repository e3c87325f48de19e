//! Writes a [`Capture`] of the state to a snapshot file while requests continue.
//!
//! The writer must not starve requests of CPU, so it walks a few thousand table slots at a time and
//! calls `pace` in between.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tollkeeper_engine::billing::credits::SavedCredits;
use tollkeeper_engine::billing::holds::SavedHolds;
use tollkeeper_engine::billing::totals::{SavedTotals, sorted};
use tollkeeper_engine::codec::ByteWriter;
use tollkeeper_engine::reservation::SavedReservations;
use tollkeeper_engine::session::{SavedIdempotencyKeys, SavedSession};
use tollkeeper_engine::state::{Capture, SavedParts};
use tollkeeper_engine::store::Store;
use tollkeeper_engine::table::{Snapshot, Table, TooManyChanges, WalkProgress};
use tollkeeper_engine::time::{Now, Timestamp, UtcTime};
use tollkeeper_platform::clock::SystemClock;

use crate::chunks::LazyChunks;
use crate::instance::InstanceIdentity;
use crate::layout::{
    Damage, LastApplied, LimitName, SECTION_BYTES, SectionKind, SnapshotCounts, SnapshotHeader,
    put_limit, put_session, put_session_permits, put_window,
};
use crate::storage::Storage;

use super::section_writer::{CounterRecords, SectionWriter};

/// A step of this many table slots takes well under a millisecond.
const SLOTS_PER_STEP: usize = 4096;

/// System timers are no more precise than this.
const PAUSE_MIN: Duration = Duration::from_micros(50);

/// A step takes longer than this only if it waits for the disk, which already yields the CPU.
const PAUSE_MAX: Duration = Duration::from_millis(2);

/// Why a snapshot could not be written. Earlier snapshots are unaffected. The operator must act on
/// these errors, except for `VerificationFailed`, which indicates a bug.
#[derive(Debug, thiserror::Error)]
pub enum WriteError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("more than {changes_max} counters changed while the snapshot was written")]
    TooManyChanges { changes_max: u64 },
    #[error("the snapshot is damaged right after it was written: {0}")]
    VerificationFailed(Damage),
}

impl From<TooManyChanges> for WriteError {
    fn from(TooManyChanges { changes_max }: TooManyChanges) -> Self {
        Self::TooManyChanges { changes_max }
    }
}

/// The contents of a snapshot that has been captured but not yet written. See [`SnapshotHeader`]
/// for the fields that go in the header.
pub struct PendingSnapshot {
    pub state: Capture,
    /// When `state` was captured.
    pub now: Now,
    /// The same instant on the system clock.
    pub wall: UtcTime,
    /// The last log entry or operator change that `state` includes.
    pub applied: LastApplied,
    pub policy_version: u64,
    /// The names of the limits, which counters refer to by id.
    pub limits: Vec<LimitName>,
    /// The payload of the cluster section, which is opaque here.
    pub cluster: LazyChunks,
}

/// Writes `pending` to the new file `name` and syncs it. An error may leave an incomplete file.
///
/// Calls `pace` between steps, and while waiting for threads that are using the table. `pace`
/// should sleep briefly; see [`pacer`].
pub(crate) fn write(
    storage: &dyn Storage,
    name: &str,
    identity: InstanceIdentity,
    number: u64,
    pending: PendingSnapshot,
    pace: &mut dyn FnMut(),
) -> Result<WrittenSnapshot, WriteError> {
    let PendingSnapshot { state, now, wall, applied, policy_version, limits, cluster } = pending;
    let Capture { counters: mut snapshot, saved } = state;
    while !snapshot.can_walk() {
        pace();
    }

    let header = SnapshotHeader {
        instance: identity.id,
        seed: identity.seed,
        number,
        time: now.time,
        utc: now.utc,
        wall,
        policy_version,
        next_permit: saved.next_permit,
        applied,
        sessions_opened: saved.sessions_opened,
    };
    let mut out = SectionWriter::begin(storage.create(name)?, &header)?;

    out.put_all(SectionKind::Limits, &limits, pace, |out, limit| put_limit(out, limit).into())?;

    out.put_each(SectionKind::Windows, snapshot.windows(), pace, put_window)?;
    out.put_sessions(&saved.sessions, pace)?;
    out.put_reservations(&saved.reservations, pace)?;
    out.put_holds(&saved, pace)?;
    out.put_share_holders_and_wall_time_steps(&saved, pace)?;

    out.put_counters(&mut snapshot, pace)?;
    let pre_images = snapshot.changes();
    drop(snapshot);

    out.put_totals(saved.totals, pace)?;
    out.put_credits(saved.credits, pace)?;
    out.put_idempotency_keys(saved.idempotency_keys, pace)?;
    out.put_redis_keys(&saved.store, now.time, pace)?;

    out.put_chunks(SectionKind::Cluster, &cluster.with_format_trailer(), pace)?;
    let counts = out.finish()?;
    Ok(WrittenSnapshot { counts, pre_images })
}

/// Returns a function to call between steps. It sleeps about as long as the last step took, so that
/// other threads wait at most one step for the CPU.
pub fn pacer() -> impl FnMut() {
    let mut resumed_at = SystemClock::raw();
    move || {
        let worked = Duration::from_nanos(SystemClock::raw().saturating_sub(resumed_at));
        std::thread::sleep(worked.clamp(PAUSE_MIN, PAUSE_MAX));
        resumed_at = SystemClock::raw();
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WrittenSnapshot {
    pub counts: SnapshotCounts,
    /// How many counters had their old state saved because they changed during the snapshot.
    pub pre_images: u64,
}

// Each method writes one part of the state.
impl SectionWriter {
    fn put_sessions(
        &mut self,
        sessions: &[SavedSession],
        pace: &mut dyn FnMut(),
    ) -> io::Result<()> {
        self.put_each(SectionKind::Sessions, sessions, pace, put_session)?;
        self.put_all(SectionKind::SessionPermits, sessions, pace, put_session_permits)?;

        let with_payers = sessions.iter().filter(|session| !session.payers.is_empty());
        self.put_each(SectionKind::SessionPayers, with_payers, pace, |out, session| {
            out.write_u64(session.id);
            out.extend(session.payers.iter().flat_map(|payers| payers.0.to_le_bytes()));
        })?;

        let retroactive_charged = sessions
            .iter()
            .filter_map(|session| Some((session.id, session.retroactive_charged.as_deref()?)));
        self.put_each(
            SectionKind::SessionRetroactive,
            retroactive_charged,
            pace,
            |out, (name, charged_past_uses)| {
                out.write_u64(name);
                out.write_u64s(charged_past_uses);
            },
        )
    }

    /// Writes the reservations that have no holds.
    fn put_reservations(
        &mut self,
        reservations: &SavedReservations,
        pace: &mut dyn FnMut(),
    ) -> io::Result<()> {
        let charged = reservations.iter().filter(|reservation| !reservation.has_holds());
        self.put_each(SectionKind::Reservations, charged, pace, |out, reservation| {
            reservation.write(out);
        })
    }

    /// Writes the holds and the reservations that have them.
    fn put_holds(&mut self, saved: &SavedParts, pace: &mut dyn FnMut()) -> io::Result<()> {
        let holding = saved.reservations.iter().filter(|reservation| reservation.has_holds());
        self.put_each(SectionKind::HoldReservations, holding, pace, |out, reservation| {
            reservation.write(out);
        })?;
        self.put_each(SectionKind::Holds, saved.holds.iter(), pace, |out, (customer, holds)| {
            SavedHolds::encode(customer, holds, out);
        })
    }

    fn put_share_holders_and_wall_time_steps(
        &mut self,
        saved: &SavedParts,
        pace: &mut dyn FnMut(),
    ) -> io::Result<()> {
        self.put_each(SectionKind::ShareHolders, saved.registry.to_words(), pace, |out, words| {
            out.write_u64s(&words);
        })?;
        self.put_each(SectionKind::WallTimeSteps, saved.wall_time_steps.all(), pace, |out, step| {
            out.write_u64s(&[step.at.as_nanos(), step.size.get()]);
        })
    }

    fn put_counters(
        &mut self,
        snapshot: &mut Snapshot<Arc<Table>>,
        pace: &mut dyn FnMut(),
    ) -> Result<(), WriteError> {
        let mut counters = CounterRecords::default();
        loop {
            let progress = snapshot.walk(SLOTS_PER_STEP, |found_in, counter| {
                counters.add(found_in, counter);
            })?;
            if progress == WalkProgress::Complete {
                counters.flush(0, self)?;
                return Ok(());
            }

            counters.flush(SECTION_BYTES, self)?;
            pace();
        }
    }

    /// Writes the Redis keys that have not expired at `now`.
    fn put_redis_keys(
        &mut self,
        store: &Store,
        now: Timestamp,
        pace: &mut dyn FnMut(),
    ) -> io::Result<()> {
        self.put_each(SectionKind::RedisKeys, store.live(now), pace, |out, entry| {
            entry.encode(out);
        })?;

        let serial = store.serials().applied;
        if serial > 0 {
            self.put_each(SectionKind::RedisSerial, [serial], pace, |out, serial| {
                out.write_u64(serial)
            })?;
        }
        Ok(())
    }

    fn put_totals(&mut self, totals: SavedTotals, pace: &mut dyn FnMut()) -> io::Result<()> {
        if totals.series.is_empty() {
            return Ok(());
        }

        self.put_each(
            SectionKind::RetainedLimits,
            totals.grace_periods(),
            pace,
            |out, (id, period)| period.encode(id, out),
        )?;
        self.put_each(SectionKind::RetainedLimits, [&totals], pace, |out, totals| {
            totals.encode_head(out)
        })?;
        self.put_each(SectionKind::Customers, totals.customers(), pace, |out, (key, customer)| {
            customer.encode(key, out);
        })?;

        let head = Some(&totals).filter(|totals| totals.has_extensions());
        let pages = totals.pages.values();
        let customers =
            pages.flat_map(|page| sorted(page, |_, customer| customer.has_extensions()));
        self.put_each(SectionKind::LimitGaps, head, pace, |out, head| head.encode_extensions(out))?;
        self.put_each(SectionKind::CustomerGaps, customers, pace, |out, (key, customer)| {
            customer.encode_extensions(key, out);
        })?;

        let pages = totals.pages.values();
        let customers = pages.flat_map(|page| sorted(page, |_, customer| customer.has_origins()));
        self.put_each(SectionKind::UnitOrigins, customers, pace, |out, (key, customer)| {
            customer.encode_origins(key, out);
        })?;
        self.put_each(
            SectionKind::MemberSyncStates,
            totals.sync_states.iter(),
            pace,
            |out, (node, sync_state)| {
                sync_state.encode(*node, out);
            },
        )
    }

    fn put_credits(&mut self, credits: SavedCredits, pace: &mut dyn FnMut()) -> io::Result<()> {
        self.put_each(SectionKind::Balances, credits.iter(), pace, |out, (key, balance)| {
            balance.encode(key, out);
        })?;

        let with_ages = credits.iter().filter(|(_, balance)| balance.has_ages());
        self.put_each(SectionKind::GrantAges, with_ages, pace, |out, (key, balance)| {
            balance.encode_ages(key, out);
        })?;

        let with_parts = credits.iter().filter(|(_, balance)| balance.has_revoked_parts());
        self.put_each(SectionKind::PartialRevocations, with_parts, pace, |out, (key, balance)| {
            balance.encode_revoked_parts(key, out);
        })
    }

    fn put_idempotency_keys(
        &mut self,
        ids: SavedIdempotencyKeys,
        pace: &mut dyn FnMut(),
    ) -> io::Result<()> {
        self.put_each(SectionKind::IdempotencyKeys, ids.encoders(), pace, |out, encode| {
            encode(out)
        })?;
        self.put_each(
            SectionKind::IdempotencyWatermarks,
            &ids.forgotten_through,
            pace,
            |out, (owner, at)| {
                out.write_u64s(&[(*owner).into(), at.as_nanos()]);
            },
        )
    }
}
