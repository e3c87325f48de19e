//! Removes counters that equal fresh ones from the table, in small steps. On a node without a
//! cluster, it also ends reservations, and notes when wall time skips.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use tollkeeper_engine::table::SweepCursor;
use tollkeeper_engine::time::Now;
use tollkeeper_platform::clock::ticks;
use tollkeeper_service::Service;

/// The time between two steps.
const STEP_INTERVAL: Duration = Duration::from_millis(20);

/// The same while the table has only a few counters and much headroom, and so is swept in
/// about a second.
const SMALL_STEP_INTERVAL: Duration = Duration::from_millis(100);
const SMALL_KEYS_MAX: u64 = 50_000;

/// The same while there is much headroom, and for [`IDLE_AFTER_STEPS`] steps the number of keys has
/// stayed the same.
const IDLE_STEP_INTERVAL: Duration = Duration::from_millis(250);
const IDLE_AFTER_STEPS: u32 = 10;

/// The pause between two steps that free cleared keys of Redis clients, or expire many grants.
const CLEAR_INTERVAL: Duration = Duration::from_millis(1);

/// The table has much headroom if any limit can take this many more counters.
const HEADROOM_KEYS: u64 = 200_000;

/// A step uses a time that is this much earlier than now. A batch of checks uses the time at which
/// it began, and no batch takes this long.
const LAG_NANOS: u64 = 1_000_000_000;

/// What a step has seen. While that stays the same, no new keys are coming.
#[derive(Clone, Copy, PartialEq)]
struct Activity {
    /// How many things the state has.
    size: u64,
    /// Only while a store may refuse new keys, so that its size does not show that they come.
    traffic: Option<Traffic>,
}

#[derive(Clone, Copy, PartialEq)]
struct Traffic {
    requests: u64,
    /// In a cluster, each entry of the log moves this time. So it shows the other nodes' requests.
    log_time: Option<Now>,
}

impl Activity {
    fn observe(service: &Service) -> Self {
        let table = service.state().table();
        let size = service.state().size();
        let has_other_stores = size > table.keys();
        let traffic = (table.is_tight() || has_other_stores).then(|| Traffic {
            requests: service.cells().sum(|worker| &worker.requests),
            log_time: service.is_in_cluster().then(|| service.clock().sweep_time(LAG_NANOS)),
        });
        Self { size, traffic }
    }
}

/// Runs until the task is aborted.
pub(super) async fn run(service: Arc<Service>) {
    let mut usual = ticks::aligned_interval(STEP_INTERVAL);
    let mut small = ticks::aligned_interval(SMALL_STEP_INTERVAL);
    let mut idle = ticks::aligned_interval(IDLE_STEP_INTERVAL);

    let state = service.state();
    let mut cursor = SweepCursor::default();
    let mut last_activity = None;
    let mut unchanged_steps = 0_u32;
    loop {
        // In a cluster the log moves the time, and ends reservations.
        let is_standalone = !service.is_in_cluster();
        if is_standalone {
            state.observe_time(service.clock().now());
        }
        let has_more_to_expire =
            is_standalone && state.expire(&mut service.clock().decision_clock());
        state.sweep(&mut cursor, || service.clock().sweep_time(LAG_NANOS));
        if state.free_cleared() || has_more_to_expire {
            sleep(CLEAR_INTERVAL).await;
            continue;
        }

        let activity = Activity::observe(&service);
        let is_unchanged = last_activity == Some(activity);
        last_activity = Some(activity);
        unchanged_steps = if is_unchanged { unchanged_steps.saturating_add(1) } else { 0 };

        let keys = state.table().keys();
        let is_idle = unchanged_steps >= IDLE_AFTER_STEPS;
        let lacks_headroom = keys > 0 && !state.table().has_ample_capacity(HEADROOM_KEYS);
        let is_urgent = lacks_headroom
            || (state.table().is_tight() && !is_idle)
            || state.table().is_shrinking()
            || (is_standalone && state.reservations().retained_count() > 0);
        // The keys of Redis clients have a budget of their own.
        let is_small = activity.size <= keys && keys <= SMALL_KEYS_MAX;

        let ticks = if is_urgent {
            &mut usual
        } else if is_idle {
            &mut idle
        } else if is_small {
            &mut small
        } else {
            &mut usual
        };
        ticks.tick().await;
    }
}
