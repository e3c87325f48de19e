//! Reclaims counters that equal fresh ones, in small steps.
//!
//! On a standalone node, the sweeper also expires reservations and records steps of wall time. To
//! save CPU, it slows down when the table is small or idle, unless capacity is short. It speeds up
//! when expired counters take the capacity that new keys need.

mod pace;

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use tollkeeper_engine::table::SweepCursor;
use tollkeeper_engine::time::Now;
use tollkeeper_platform::clock::ticks;
use tollkeeper_service::Service;

use pace::SweepPace;

const STEP_INTERVAL: Duration = Duration::from_millis(20);

/// The interval for a small table with ample capacity, which is still swept in about a second.
const SMALL_STEP_INTERVAL: Duration = Duration::from_millis(100);
const SMALL_KEYS_MAX: u64 = 50_000;

/// The interval once capacity is ample and nothing has changed for `IDLE_AFTER_STEPS` steps.
const IDLE_STEP_INTERVAL: Duration = Duration::from_millis(250);
const IDLE_AFTER_STEPS: u32 = 10;

/// The interval while there is a backlog of cleared Redis keys to free, or of grants to expire.
const CLEAR_INTERVAL: Duration = Duration::from_millis(1);

/// Capacity is ample if any limit could add this many counters.
const HEADROOM_KEYS: u64 = 200_000;

/// How far the sweeper's time lags behind the clock. A batch of checks uses the time at which it
/// began, and no batch takes this long.
const LAG_NANOS: u64 = 1_000_000_000;

/// A sample of the node's state. If consecutive samples are equal, no new keys are arriving.
#[derive(Clone, Copy, PartialEq)]
struct Activity {
    size: u64,
    /// Sampled only while a store may be refusing new keys, in which case `size` does not reveal
    /// their arrival.
    traffic: Option<Traffic>,
}

#[derive(Clone, Copy, PartialEq)]
struct Traffic {
    requests: u64,
    /// Every log entry advances this time, so in a cluster it reveals the other nodes' requests.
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

/// Takes the steps of one tick, and returns their number.
async fn sweep(service: &Service, cursor: &mut SweepCursor, pace: &mut SweepPace) -> u32 {
    let state = service.state();
    let mut steps = 0;
    loop {
        let time = || service.clock().sweep_time(LAG_NANOS);
        state.sweep_with(cursor, time, |limit, is_freed| pace.record(limit, is_freed));
        steps += 1;
        if steps >= pace.update(&state.table()) {
            return steps;
        }
        // This thread has other periodic tasks.
        tokio::task::yield_now().await;
    }
}

pub(super) async fn run(service: Arc<Service>) {
    let mut normal = ticks::aligned_interval(STEP_INTERVAL);
    let mut small = ticks::aligned_interval(SMALL_STEP_INTERVAL);
    let mut idle = ticks::aligned_interval(IDLE_STEP_INTERVAL);

    let state = service.state();
    let mut cursor = SweepCursor::default();
    let mut pace = SweepPace::default();
    let mut last_activity = None;
    let mut unchanged_steps = 0_u32;
    loop {
        // In a cluster, applying the log advances time and expires reservations.
        let is_standalone = !service.is_in_cluster();
        if is_standalone {
            state.observe_time(service.clock().now());
        }
        let has_more_to_expire =
            is_standalone && state.expire(&mut service.clock().decision_clock());
        let is_accelerated = sweep(&service, &mut cursor, &mut pace).await > 1;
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
            || is_accelerated
            || (state.table().is_tight() && !is_idle)
            || state.table().is_shrinking()
            || (is_standalone && state.reservations().retained_count() > 0);
        // The state counts as small only if it holds nothing but counters, because Redis keys have
        // a separate budget.
        let is_small = activity.size <= keys && keys <= SMALL_KEYS_MAX;

        let ticks = if is_urgent {
            &mut normal
        } else if is_idle {
            &mut idle
        } else if is_small {
            &mut small
        } else {
            &mut normal
        };
        ticks.tick().await;
    }
}
