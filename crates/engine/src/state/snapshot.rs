//! Operations on the whole state: snapshots, restores and hashes.
//!
//! # Snapshots
//!
//! Copies or replaces the state as a whole: for a snapshot, from a snapshot, or when the clock is
//! set.
//!
//! # Hashes
//!
//! A hash of the state, by which replicas compare theirs. To begin it takes no longer for a large
//! state than for a small one. Any thread can finish it, while the state changes.

use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::billing::credits::SavedCredits;
use crate::billing::holds::SavedHolds;
use crate::billing::totals::SavedTotals;
use crate::billing::{RestoredBalances, SavedBilling};
use crate::metered::lock;
use crate::reservation::{Reservations, SavedReservations};
use crate::session::{SavedIdempotencyKeys, SavedSession, Sessions};
use crate::shares::ShareRegistry;
use crate::store::Store;
use crate::table::{PreparedSnapshot, Snapshot, Table};
use crate::time::{Now, UtcTime};

use super::State;
use super::wall_time_steps::WallTimeSteps;

/// What a snapshot has of the state, besides the counters.
pub struct SavedParts {
    /// The number of the next permit.
    pub next_permit: u64,
    /// How many sessions were ever opened.
    pub sessions_opened: u64,
    /// The sessions that still exist.
    pub sessions: Vec<SavedSession>,
    /// The request ids that callers have chosen.
    pub idempotency_keys: SavedIdempotencyKeys,
    /// The reservations that are still kept.
    pub reservations: SavedReservations,
    /// The prepaid balances.
    pub credits: SavedCredits,
    /// What the reservations hold of [split chains](crate::billing::payment) and balances.
    pub holds: SavedHolds,
    /// The keys of Redis clients.
    pub store: Store,
    /// The nodes that answer from memory.
    pub registry: ShareRegistry,
    /// When wall time has skipped.
    pub wall_time_steps: WallTimeSteps,
    /// What the limits that keep totals were charged.
    pub totals: SavedTotals,
}

/// The state of one instant. The counters are read later, while decisions go on: the table keeps
/// the old value of each one that changes first. To abandon the snapshot, drop this.
pub struct Capture {
    /// The counters, which are read while the table goes on.
    pub counters: Snapshot<Arc<Table>>,
    /// Everything but the counters.
    pub saved: SavedParts,
}

/// What [`State::restore`] puts in force.
pub struct StateContents {
    /// The counters, in a table that no thread uses yet.
    pub table: Table,
    /// Everything but the counters.
    pub saved: SavedParts,
}

/// The state of one instant, to be hashed. No snapshot can begin until its counters are read.
pub struct PendingHash {
    now: Now,
    counters: Snapshot<Arc<Table>>,
    hashes_limits: bool,
    store: Store,
    billing: SavedBilling,
    /// The hash of the parts that always know theirs.
    other_hashes: u64,
}

impl State {
    /// Captures the state of this instant. Returns `None` if another snapshot is being written.
    ///
    /// It first waits for the threads in the table, so the caller must not be in the table, nor
    /// hold a lock that a thread in the table may wait for. It can take those locks in
    /// `just_before`, whose result is returned with the capture.
    pub fn capture<T>(&self, just_before: impl FnOnce() -> T) -> Option<(Capture, T)> {
        let table = self.table.load_full();
        let changes_max = self.budget.before_images_max(&table);
        let prepared = PreparedSnapshot::try_new(table)?;
        let before = just_before();

        // With these locks, a snapshot has both the charge of a request and the record of it, or
        // neither.
        let registry = self.share_registry();
        let sessions = lock(&self.sessions);
        let reservations = lock(&self.reservations);
        let billing = self.billing.begin_snapshot();

        let counters = prepared.begin(changes_max);
        let next_permit = counters.next_permit();
        let store = lock(&self.store).clone();
        let idempotency_keys = sessions.idempotency_keys.snapshot();
        let (sessions_opened, sessions) = sessions.snapshot();
        let reservations = reservations.snapshot();
        let registry = registry.clone();
        let wall_time_steps = self.wall_time_steps().clone();
        let SavedBilling { totals, credits, holds } = billing.finish();

        let saved = SavedParts {
            next_permit,
            sessions_opened,
            sessions,
            idempotency_keys,
            reservations,
            credits,
            holds,
            store,
            registry,
            wall_time_steps,
            totals,
        };
        Some((Capture { counters, saved }, before))
    }

    /// Empty contents, into which a snapshot is loaded.
    pub fn empty_contents(&self) -> StateContents {
        let saved = SavedParts {
            next_permit: 0,
            sessions_opened: 0,
            sessions: Vec::new(),
            idempotency_keys: SavedIdempotencyKeys::default(),
            reservations: SavedReservations::default(),
            credits: SavedCredits::default(),
            holds: SavedHolds::default(),
            store: Store::new(&self.seed),
            registry: ShareRegistry::default(),
            wall_time_steps: WallTimeSteps::default(),
            totals: SavedTotals::default(),
        };
        StateContents { table: Table::new(self.table().usage().keys_max, &self.seed), saved }
    }

    /// Replaces the whole state. The table's caps stay.
    pub fn restore(&self, StateContents { table, saved }: StateContents) {
        let SavedParts {
            next_permit,
            sessions_opened,
            sessions,
            idempotency_keys,
            reservations,
            credits,
            holds,
            store,
            registry,
            wall_time_steps,
            totals,
        } = saved;

        *lock(&self.wall_time_steps) = wall_time_steps;
        self.billing.restore_totals(totals);
        table.set_next_permit(next_permit);
        self.share_holders.update(|current| {
            self.replace_table(table);
            *current = registry;
        });

        let mut restored = Sessions::new(&self.seed);
        restored.restore(sessions_opened, sessions);
        restored.idempotency_keys = idempotency_keys.into();
        let reservations = Reservations::from_saved(&self.seed, reservations);
        let balances = RestoredBalances::new(&self.seed, credits, holds);

        // The old contents are freed at the end, without the locks.
        let _sessions = core::mem::replace(&mut *lock(&self.sessions), restored);
        let _reservations = lock(&self.reservations).replace(reservations);
        let _credits = self.billing.restore_balances(balances);
        let _store = core::mem::replace(&mut *lock(&self.store), store);
    }

    /// The slow part of setting the clock: a copy of the table for the wall time `to`. Returns
    /// `None` while a snapshot is written.
    pub fn table_for_clock(&self, now: Now, to: UtcTime) -> Option<Table> {
        self.table.load_full().with_clock_set(now, to, self.empty_contents().table)
    }

    /// Goes on with the table of [`State::table_for_clock`]. No command may be applied in between.
    pub fn set_clock(&self, table: Table) {
        lock(&self.wall_time_steps).record_clock_set();
        self.share_holders.update(|_| self.replace_table(table));
        lock(&self.reservations).record_clock_set();
    }

    fn replace_table(&self, table: Table) {
        table.copy_settings(&self.table());
        self.table.store(Arc::new(table));
    }
}

impl State {
    /// The hash of the state. Returns `None` while a snapshot is written. The rules of
    /// [`Table::hash`] apply.
    pub fn hash(&self, now: Now) -> Option<u64> {
        self.begin_hash(now)?.finish(|| true)
    }

    /// Begins [`State::hash`].
    pub fn begin_hash(&self, now: Now) -> Option<PendingHash> {
        let table = self.table.load_full();
        table.advance_to(now);
        let changes_max = self.budget.before_images_max(&table);
        let hashes_limits = table.hashes_limits();
        let counters = PreparedSnapshot::try_new(table)?.begin(changes_max);

        let store = lock(&self.store).clone();
        let share_holders_hash = self.share_registry().hash() ^ self.wall_time_steps().hash();
        let ids = lock(&self.sessions).idempotency_keys.hash();
        let other_hashes = share_holders_hash ^ ids ^ lock(&self.reservations).hash();
        let billing = self.billing.begin_hash();
        Some(PendingHash { now, counters, hashes_limits, store, billing, other_hashes })
    }
}

impl PendingHash {
    /// Computes the hash. It often calls `goes_on` while it reads the counters, and drops that
    /// once a snapshot can begin. `None`: it has said no, or too many counters changed meanwhile.
    pub fn finish(self, mut goes_on: impl FnMut() -> bool) -> Option<u64> {
        let counters = self.counters.hash(self.now, self.hashes_limits, &mut goes_on)?;
        drop(goes_on);

        let money = self.billing.hash();
        Some(counters.wrapping_add(self.store.hash(self.now.time)) ^ self.other_hashes ^ money)
    }
}
