//! Writes a [`Capture`] of the state as a snapshot, while decisions go on.
//!
//! The writer reads a few thousand slots of the table in each step, and calls `pace` to pause in
//! between. It also finds the lowest [`Format`] that can express what it has written.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tollkeeper_engine::billing::credits::SavedCredits;
use tollkeeper_engine::billing::holds::SavedHolds;
use tollkeeper_engine::billing::totals::{SavedTotals, sorted};
use tollkeeper_engine::quota::Kind;
use tollkeeper_engine::reservation::SavedReservations;
use tollkeeper_engine::session::{SavedIdempotencyKeys, SavedSession};
use tollkeeper_engine::state::{Capture, SavedParts};
use tollkeeper_engine::store::Store;
use tollkeeper_engine::table::{Snapshot, Table, TooManyChanges, WalkProgress};
use tollkeeper_engine::time::{Now, Timestamp, UtcTime};
use tollkeeper_platform::clock::SystemClock;

use crate::chunks::LazyChunks;
use crate::encoding::put_u64s;
use crate::format::Format;
use crate::instance::InstanceIdentity;
use crate::layout::{
    Damage, LastApplied, LimitName, SECTION_BYTES, SectionKind, SnapshotCounts, SnapshotHeader,
    put_limit, put_session, put_session_permits, put_window,
};
use crate::storage::Storage;

use super::section_writer::{CounterRecords, SectionWriter};

/// Slots of the table that one step of work reads. A step takes well below a millisecond.
const SLOTS_PER_STEP: usize = 4096;

/// The shortest pause between two steps. The system's timers are no finer.
const PAUSE_MIN: Duration = Duration::from_micros(50);

/// The longest pause between two steps. A step takes longer than this only if it waits for the
/// disk, and then it leaves the processor to others anyway.
const PAUSE_MAX: Duration = Duration::from_millis(2);

/// Why a snapshot was not written, and who must act. Earlier snapshots are unchanged.
#[derive(Debug, thiserror::Error)]
pub enum WriteError {
    /// Operator: the operating system reports an error.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// Operator: too many counters changed while the snapshot was written.
    #[error("more than {changes_max} counters changed while the snapshot was written")]
    TooManyChanges {
        /// The most counters that may change.
        changes_max: u64,
    },
    /// Us: the file does not verify after it was written.
    #[error("the snapshot is damaged right after it was written: {0}")]
    VerificationFailed(Damage),
}

impl From<TooManyChanges> for WriteError {
    fn from(TooManyChanges { changes_max }: TooManyChanges) -> Self {
        Self::TooManyChanges { changes_max }
    }
}

/// A snapshot that is not written yet. [`SnapshotHeader`] explains the fields that go there.
pub struct PendingSnapshot {
    /// The counters and all other state, as they were at `now`.
    pub state: Capture,
    /// When it was captured.
    pub now: Now,
    /// The same time on the system's wall clock.
    pub wall: UtcTime,
    /// The last log entry or operator change in `state`, see [`SnapshotHeader::applied`].
    pub applied: LastApplied,
    /// Version of the policy in force.
    pub policy_version: u64,
    /// Names of the limits to which counters refer by number.
    pub limits: Vec<LimitName>,
    /// Bytes that only `cluster` reads.
    pub cluster: LazyChunks,
}

/// Writes a snapshot to a new file and syncs it. Calls `pace` between steps of work, and while it
/// waits for threads in the table; `pace` should pause a little, see [`pacer`].
///
/// # Errors
/// See [`WriteError`]. An incomplete file may be left.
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

    // The snapshot has the highest format that any of its records needs. Format 3 is the lowest, so
    // a step that returns it needs nothing newer. `Format` says what the later ones add.
    let mut format = Format::Three;
    out.put_each(SectionKind::Windows, snapshot.windows(), pace, |out, window| {
        format = format.max(Format::for_window(window.get()));
        put_window(out, window);
    })?;
    format = format.max(out.put_sessions(&saved.sessions, pace)?);
    format = format.max(out.put_reservations(&saved.reservations, pace)?);
    format = format.max(out.put_holds(&saved, pace)?);
    format = format.max(out.put_share_holders_and_wall_time_steps(&saved, pace)?);

    format = format.max(out.put_counters(&mut snapshot, pace)?);
    let pre_images = snapshot.changes();
    drop(snapshot);

    format = format.max(out.put_totals(saved.totals, pace)?);
    format = format.max(out.put_credits(saved.credits, &limits, pace)?);
    format = format.max(out.put_idempotency_keys(saved.idempotency_keys, pace)?);
    format = format.max(out.put_redis_keys(&saved.store, now.time, pace)?);

    let (cluster, format) = cluster.with_format_trailer(format);
    out.put_chunks(SectionKind::Cluster, &cluster, pace)?;
    let counts = out.finish()?;
    Ok(WrittenSnapshot { format, counts, pre_images })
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

/// What a snapshot on disk contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WrittenSnapshot {
    /// The format that its contents need.
    pub format: Format,
    /// The totals in its last section.
    pub counts: SnapshotCounts,
    /// Counters whose old state the table saved, because they changed while the snapshot was
    /// written.
    pub pre_images: u64,
}

impl SectionWriter {
    /// Writes the sessions with their permits and payers, and returns the format that they need.
    fn put_sessions(
        &mut self,
        sessions: &[SavedSession],
        pace: &mut dyn FnMut(),
    ) -> io::Result<Format> {
        self.put_each(SectionKind::Sessions, sessions, pace, put_session)?;
        self.put_all(SectionKind::SessionPermits, sessions, pace, put_session_permits)?;

        let mut format = Format::Three;
        let with_payers = sessions.iter().filter(|session| !session.payers.is_empty());
        self.put_each(SectionKind::SessionPayers, with_payers, pace, |out, session| {
            format = Format::Five;
            put_u64s(out, &[session.id]);
            out.extend(session.payers.iter().flat_map(|payers| payers.0.to_le_bytes()));
        })?;

        let past_uses = sessions
            .iter()
            .filter_map(|session| Some((session.id, session.retroactive_charged.as_deref()?)));
        self.put_each(
            SectionKind::SessionRetroactive,
            past_uses,
            pace,
            |out, (name, charged_past_uses)| {
                format = Format::Seven;
                put_u64s(out, &[name]);
                put_u64s(out, charged_past_uses);
            },
        )?;
        Ok(format)
    }

    /// Writes the reservations without holds, and returns the format that they need.
    fn put_reservations(
        &mut self,
        reservations: &SavedReservations,
        pace: &mut dyn FnMut(),
    ) -> io::Result<Format> {
        let mut format = Format::Three;
        let charged = reservations.iter().filter(|reservation| !reservation.has_holds());
        self.put_each(SectionKind::Reservations, charged, pace, |out, reservation| {
            format = format.max(Format::four_if(reservation.has_long_period()));
            if reservation.has_weights() || reservation.has_payments() {
                format = format.max(Format::Six);
            }
            reservation.write(&mut |words| put_u64s(out, words));
        })?;
        Ok(format)
    }

    /// Writes the holds with their reservations, and returns the format that they need.
    fn put_holds(&mut self, saved: &SavedParts, pace: &mut dyn FnMut()) -> io::Result<Format> {
        let mut format = Format::Three;
        let holding = saved.reservations.iter().filter(|reservation| reservation.has_holds());
        self.put_each(SectionKind::HoldReservations, holding, pace, |out, reservation| {
            format = Format::Seven;
            reservation.write(&mut |words| put_u64s(out, words));
        })?;
        self.put_each(SectionKind::Holds, saved.holds.iter(), pace, |out, (customer, holds)| {
            SavedHolds::encode(customer, holds, out);
        })?;
        Ok(format)
    }

    /// Writes the shareholders and the skips of wall time, and returns the format that they need.
    fn put_share_holders_and_wall_time_steps(
        &mut self,
        saved: &SavedParts,
        pace: &mut dyn FnMut(),
    ) -> io::Result<Format> {
        let mut format = Format::Three;
        self.put_each(SectionKind::ShareHolders, saved.registry.to_words(), pace, |out, words| {
            format = format.max(Format::Four);
            put_u64s(out, &words);
        })?;
        self.put_each(
            SectionKind::WallTimeSteps,
            saved.wall_time_steps.all(),
            pace,
            |out, step| {
                format = format.max(Format::Five);
                put_u64s(out, &[step.at.as_nanos(), step.size.get()]);
            },
        )?;
        Ok(format)
    }

    /// Walks the table in steps and writes its counters. Returns the format that they need.
    fn put_counters(
        &mut self,
        snapshot: &mut Snapshot<Arc<Table>>,
        pace: &mut dyn FnMut(),
    ) -> Result<Format, WriteError> {
        let mut format = Format::Three;
        let mut counters = CounterRecords::default();
        loop {
            let progress = snapshot.walk(SLOTS_PER_STEP, |found_in, counter| {
                format = format.max(Format::for_counter(counter));
                counters.add(found_in, counter);
            })?;
            if progress == WalkProgress::Complete {
                counters.flush(0, self)?;
                return Ok(format);
            }

            counters.flush(SECTION_BYTES, self)?;
            pace();
        }
    }

    /// Writes the keys of Redis clients that are live at `now`, and returns the format that they
    /// need.
    fn put_redis_keys(
        &mut self,
        store: &Store,
        now: Timestamp,
        pace: &mut dyn FnMut(),
    ) -> io::Result<Format> {
        let mut format = Format::Three;
        self.put_each(SectionKind::RedisKeys, store.live(now), pace, |out, entry| {
            format = format.max(Format::four_if(!entry.is_legacy()));
            entry.encode(out);
        })?;

        let serial = store.serials().applied;
        if serial > 0 {
            format = format.max(Format::Four);
            self.put_each(SectionKind::RedisSerial, [serial], pace, |out, serial| {
                put_u64s(out, &[serial])
            })?;
        }
        Ok(format)
    }

    /// Writes what the keys of kept limits have used, and returns the format that they need.
    fn put_totals(&mut self, totals: SavedTotals, pace: &mut dyn FnMut()) -> io::Result<Format> {
        if totals.series.is_empty() {
            return Ok(Format::Three);
        }

        self.put_each(SectionKind::RetainedLimits, [&totals], pace, |out, totals| {
            totals.encode_head(out)
        })?;
        self.put_each(SectionKind::Customers, totals.customers(), pace, |out, (key, customer)| {
            customer.encode(key, out);
        })?;

        let head = Some(&totals).filter(|totals| totals.has_extensions());
        let pages = totals.pages.values();
        let mut customers =
            pages.flat_map(|page| sorted(page, |_, customer| customer.has_extensions())).peekable();
        let has_unlisted = totals.series.values().any(|series| !series.is_listed());
        let mut format = if totals.has_gap_of_format_7() {
            Format::Seven
        } else if head.is_some() || has_unlisted || customers.peek().is_some() {
            Format::Six
        } else {
            Format::Five
        };

        self.put_each(SectionKind::LimitGaps, head, pace, |out, head| head.encode_extensions(out))?;
        self.put_each(SectionKind::CustomerGaps, customers, pace, |out, (key, customer)| {
            if customer.has_gap_of_format_7() {
                format = Format::Seven;
            }
            customer.encode_extensions(key, out);
        })?;

        let pages = totals.pages.values();
        let customers = pages.flat_map(|page| sorted(page, |_, customer| customer.has_origins()));
        self.put_each(SectionKind::UnitOrigins, customers, pace, |out, (key, customer)| {
            format = Format::Seven;
            customer.encode_origins(key, out);
        })?;
        self.put_each(
            SectionKind::MemberSyncStates,
            totals.sync_states.iter(),
            pace,
            |out, (node, sync_state)| {
                format = Format::Seven;
                sync_state.encode(*node, out);
            },
        )?;
        Ok(format)
    }

    /// Writes the balances, and returns the format that they and their limits need.
    fn put_credits(
        &mut self,
        credits: SavedCredits,
        limits: &[LimitName],
        pace: &mut dyn FnMut(),
    ) -> io::Result<Format> {
        self.put_each(SectionKind::Balances, credits.iter(), pace, |out, (key, balance)| {
            balance.encode(key, out);
        })?;
        let has_prepaid = limits.iter().any(|limit| limit.kind == Kind::Prepaid);
        let mut format =
            if has_prepaid || !credits.is_empty() { Format::Six } else { Format::Three };

        let with_ages = credits.iter().filter(|(_, balance)| balance.has_ages());
        self.put_each(SectionKind::GrantAges, with_ages, pace, |out, (key, balance)| {
            format = Format::Seven;
            balance.encode_ages(key, out);
        })?;

        let with_parts = credits.iter().filter(|(_, balance)| balance.has_revoked_parts());
        self.put_each(SectionKind::PartialRevocations, with_parts, pace, |out, (key, balance)| {
            format = Format::Seven;
            balance.encode_revoked_parts(key, out);
        })?;
        Ok(format)
    }

    /// Writes the request ids of callers, and returns the format that they need.
    fn put_idempotency_keys(
        &mut self,
        ids: SavedIdempotencyKeys,
        pace: &mut dyn FnMut(),
    ) -> io::Result<Format> {
        self.put_each(SectionKind::IdempotencyKeys, ids.encoders(), pace, |out, encode| {
            encode(out)
        })?;
        self.put_each(
            SectionKind::IdempotencyWatermarks,
            &ids.forgotten_through,
            pace,
            |out, (owner, at)| {
                put_u64s(out, &[(*owner).into(), at.as_nanos()]);
            },
        )?;
        Ok(if ids == SavedIdempotencyKeys::default() { Format::Three } else { Format::Six })
    }
}
