//! Operations on the whole state: capturing, restoring, setting the clock and hashing.
//!
//! Replicas compare hashes to detect divergence. Starting a hash takes no longer for a large state
//! than for a small one, and any thread can finish it while the state keeps changing.

use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::billing::credits::SavedCredits;
use crate::billing::holds::SavedHolds;
use crate::billing::totals::SavedTotals;
use crate::billing::{RestoredBalances, SavedBilling};
use crate::metered::lock;
use crate::reservation::{Reservations, SavedReservations};
use crate::rules;
use crate::session::{SavedIdempotencyKeys, SavedSession};
use crate::shares::ShareRegistry;
use crate::store::Store;
use crate::table::{PreparedSnapshot, Snapshot, Table};
use crate::time::{Now, UtcTime};

use super::State;
use super::wall_time_steps::WallTimeSteps;

/// Everything in a snapshot except the counters.
pub struct SavedParts {
    /// The next serial number for a permit or reservation.
    pub next_permit: u64,
    /// The number of sessions ever opened.
    pub sessions_opened: u64,
    pub sessions: Vec<SavedSession>,
    pub idempotency_keys: SavedIdempotencyKeys,
    pub reservations: SavedReservations,
    pub credits: SavedCredits,
    pub holds: SavedHolds,
    pub store: Store,
    pub registry: ShareRegistry,
    pub wall_time_steps: WallTimeSteps,
    pub totals: SavedTotals,
}

/// The state at one instant.
///
/// The counters are read later while decisions continue, so the table saves a before-image of each
/// counter that changes before it is read. Dropping the capture abandons the snapshot.
pub struct Capture {
    pub counters: Snapshot<Arc<Table>>,
    pub saved: SavedParts,
}

/// The input to [`State::restore`].
pub struct StateContents {
    /// A table that no thread is using yet.
    pub table: Table,
    pub saved: SavedParts,
}

/// The state at one instant, waiting to be hashed. No snapshot can start until its counters have
/// been read.
pub struct PendingHash {
    now: Now,
    counters: Snapshot<Arc<Table>>,
    hashes_limits: bool,
    store: Store,
    billing: SavedBilling,
    /// The combined hash of the parts that maintain their hashes incrementally.
    other_hashes: u64,
}

impl State {
    /// Captures the current state. Returns `None` if another snapshot is in progress.
    ///
    /// This first waits for threads that have the table pinned. The caller must therefore not have
    /// it pinned, nor hold a lock that such a thread may wait for. Take such locks in
    /// `just_before`, whose result is returned with the capture.
    pub fn capture<T>(&self, just_before: impl FnOnce() -> T) -> Option<(Capture, T)> {
        let table = self.table.load_full();
        let changes_max = self.budget.before_images_max(&table);
        let prepared = PreparedSnapshot::try_new(table)?;
        let before = just_before();

        // These locks ensure that a snapshot has both a request's charge and its record, or
        // neither.
        let registry = self.share_registry();
        let sessions = self.sessions.lock_all();
        let reservations = lock(&self.reservations);
        let billing = self.billing.begin_snapshot();

        let counters = prepared.begin(changes_max);
        let next_permit = counters.next_permit();
        let store = lock(&self.store).clone();
        let idempotency_keys = sessions.keys.snapshot();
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

    /// Returns empty contents to load a snapshot into.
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

    /// Replaces the whole state, but keeps the table's key caps.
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

        let idempotency_keys = idempotency_keys.into();
        self.sessions.lock_all().restore(sessions_opened, sessions);
        let reservations = Reservations::from_saved(&self.seed, reservations);
        let balances = RestoredBalances::new(&self.seed, credits, holds);

        // The bindings defer freeing these old contents until the locks are released.
        let _keys = core::mem::replace(&mut *self.sessions.lock_keys(), idempotency_keys);
        let _reservations = lock(&self.reservations).replace(reservations);
        let _credits = self.billing.restore_balances(balances);
        let _store = core::mem::replace(&mut *lock(&self.store), store);
    }

    /// Copies the table, adjusted for the wall time `to`. This is the slow part of setting the
    /// clock. Returns `None` while a snapshot is in progress.
    pub fn table_for_clock(&self, now: Now, to: UtcTime) -> Option<Table> {
        self.table.load_full().with_clock_set(now, to, self.empty_contents().table)
    }

    /// Installs the table from [`State::table_for_clock`]. No command may be applied between the
    /// two calls.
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
    /// Hashes the state, under the rules of [`Table::hash`]. Returns `None` while a snapshot is in
    /// progress.
    pub fn hash(&self, now: Now) -> Option<u64> {
        self.begin_hash(now)?.finish(|| true)
    }

    /// Starts [`State::hash`], leaving the slow part to [`PendingHash::finish`].
    pub fn begin_hash(&self, now: Now) -> Option<PendingHash> {
        let table = self.table.load_full();
        table.advance_to(now);
        let changes_max = self.budget.before_images_max(&table);
        let hashes_limits = self.rules_version() < rules::LIMIT_ID_REUSE;
        let counters = PreparedSnapshot::try_new(table)?.begin(changes_max);

        let store = lock(&self.store).clone();
        let share_holders_hash = self.share_registry().hash() ^ self.wall_time_steps().hash();
        let ids = self.sessions.lock_keys().hash();
        let other_hashes = share_holders_hash ^ ids ^ lock(&self.reservations).hash();
        let billing = self.billing.begin_hash();
        Some(PendingHash { now, counters, hashes_limits, store, billing, other_hashes })
    }
}

impl PendingHash {
    /// Computes the hash. Returns `None` if `should_continue` returns false, or if too many
    /// counters changed in the meantime.
    ///
    /// `should_continue` is polled while the counters are read, and is dropped as soon as a
    /// snapshot can start.
    pub fn finish(self, mut should_continue: impl FnMut() -> bool) -> Option<u64> {
        let counters = self.counters.hash(self.now, self.hashes_limits, &mut should_continue)?;
        drop(should_continue);

        let billing_hash = self.billing.hash();
        Some(
            counters.wrapping_add(self.store.hash(self.now.time))
                ^ self.other_hashes
                ^ billing_hash,
        )
    }
}
