//! Removes counters that equal fresh ones from the table, in small steps. On a node without a cluster,
//! it also ends reservations, and notes when wall time skips.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use tollkeeper_engine::table::SweepCursor;
use tollkeeper_platform::clock::ticks;
use tollkeeper_service::Service;

/// The time between two steps.
const STEP_EVERY: Duration = Duration::from_millis(20);

/// The same while the table has only a few counters and much headroom, and so is swept in
/// about a second.
const SMALL_STEP_EVERY: Duration = Duration::from_millis(100);
const SMALL_KEYS_MAX: u64 = 50_000;

/// The same while there is much headroom, and for [`IDLE_AFTER`] steps the number of keys has
/// stayed the same.
const IDLE_STEP_EVERY: Duration = Duration::from_millis(250);
const IDLE_AFTER: u32 = 10;

/// The pause between two steps that free cleared keys of Redis clients.
const CLEAR_PAUSE: Duration = Duration::from_millis(1);

/// The table has much headroom if any limit can take this many more counters.
const HEADROOM_KEYS: u64 = 200_000;

/// A step uses a time that is this much earlier than now. A batch of checks uses the time at which it
/// began, and no batch takes this long.
const LAG_NANOS: u64 = 1_000_000_000;

/// Runs until the task is aborted.
pub(super) async fn run(service: Arc<Service>) {
    let [mut usual, mut small, mut idle] =
        [STEP_EVERY, SMALL_STEP_EVERY, IDLE_STEP_EVERY].map(ticks::every);
    let state = service.state();
    let mut cursor = SweepCursor::default();
    let mut seen = None;
    let mut unchanged = 0_u32;
    loop {
        let time = || service.clock().sweep_time(LAG_NANOS);
        // In a cluster the log ends reservations, and each entry moves the time.
        let last_entry = service.is_in_cluster().then(time);
        if last_entry.is_none() {
            state.note_time(service.clock().now());
            state.expire(&mut service.clock().stamp());
        }
        state.sweep(&mut cursor, time);
        if state.free_cleared() {
            sleep(CLEAR_PAUSE).await;
            continue;
        }
        let size = state.size();
        let keys = state.table().keys();
        // A tight table refuses new keys, and so may the other stores. Then only the traffic shows
        // that they come.
        let traffic = || (service.cells().sum(|worker| &worker.requests), last_entry);
        let may_refuse_keys = state.table().is_tight() || size > keys;
        let found = Some((may_refuse_keys.then(traffic), size));
        let is_same = std::mem::replace(&mut seen, found) == found;
        unchanged = if is_same { unchanged.saturating_add(1) } else { 0 };
        let is_urgent = keys > 0 && !state.table().surely_has_capacity(HEADROOM_KEYS)
            || state.table().is_tight() && unchanged < IDLE_AFTER
            || state.table().is_shrinking()
            || last_entry.is_none() && state.reservations().kept() > 0;
        let ticks = match is_urgent {
            false if unchanged >= IDLE_AFTER => &mut idle,
            // The keys of Redis clients have a budget of their own.
            false if size <= keys && keys <= SMALL_KEYS_MAX => &mut small,
            _ => &mut usual,
        };
        ticks.tick().await;
    }
}
