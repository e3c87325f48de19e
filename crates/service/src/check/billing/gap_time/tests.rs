//! Tests that a node whose time is outdated still marks the window in which it served a request.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use tollkeeper_engine::billing::BillingCommand;
use tollkeeper_engine::billing::totals::{
    GapCause, Span, TotalsEvent, Window, from_epoch_secs, to_epoch_secs,
};
use tollkeeper_engine::key::{Key, Seed};
use tollkeeper_engine::time::{Nanos, Now, UtcTime};
use tollkeeper_platform::clock::Clock;
use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_policy::{Action, Call, Context, Handle, Policy, Request, Scratch, Source, Waiting};

use crate::check::run_flusher;
use crate::tests::{Log, moment};
use crate::{Intent, LoadedPolicy, RawIdempotencyKey, RequestBatch, Service, SharedDecider};

const SEED: Seed = Seed::new([7; 16]);
const DAY: u32 = 86_400;
const PLAN: &str = "plan = { on = 'all', per = ['team'], calendar = '9/day', keep = '9day'";

/// The time of the node's last log entry, in Unix seconds.
fn last_entry() -> u32 {
    to_epoch_secs(moment().utc)
}

fn day_of(second: u32) -> Window {
    let opens_at = second / DAY * DAY;
    Window { opens_at, ends_at: opens_at + DAY }
}

fn after_last_entry(seconds: u32) -> Now {
    let elapsed = Nanos::from_secs(seconds.into());
    Now::new(moment().time.after(elapsed), moment().utc.after(elapsed))
}

fn compile(limits: &str) -> Policy {
    let text = &format!("schema = 1\n[api.a]\nclass.all = ['GET *']\n[api.a.limit]\n{limits}");
    Policy::compile(&[Source { name: "p", text }], &SEED).unwrap()
}

/// Returns the customer's key on [`PLAN`]. A request has no charge to show it if the limit is off.
fn plan_key() -> Key {
    let policy = compile(&format!("{PLAN} }}"));
    let handle = policy.find_handle("a", Some("all")).unwrap();
    let request = Request { values: &vec![Some(&b"t"[..]); handle.slots().len()], costs: &[] };
    let (context, mut charges) = (Context::at(moment().utc), Vec::new());
    let call = Call::new(request, Action::Check(Waiting::NONE));
    handle.resolve(call, &context, &mut Scratch::default(), &mut charges, &mut Vec::new()).unwrap();
    charges[0].key
}

struct Node {
    service: Arc<Service>,
    log: Arc<Log>,
    batch: RequestBatch,
}

impl Node {
    /// Returns a healthy node whose own time is [`last_entry`].
    fn new(limits: &str, system_second: u32) -> Self {
        let loaded =
            LoadedPolicy::new(compile(limits), "a test".to_owned(), UtcTime::from_nanos(0));
        let service = Service::new(1000, 10, [9; 16], &SEED, Clock::start(), loaded).unwrap();
        let log = Log::decides_for(&service);
        log.set_system_clock(from_epoch_secs(system_second));
        let batch = RequestBatch::new(&SharedDecider::new(Protocol::Admin, &service));
        Self { service, log, batch }
    }

    /// Adds a request that has only the attribute `team`.
    fn push(&mut self, add: impl FnOnce(&mut RequestBatch, &Handle, Request<'_>)) {
        let loaded = Arc::clone(self.batch.loaded());
        let handle = loaded.policy.find_handle("a", Some("all")).unwrap();
        let mut values = vec![None; handle.slots().len()];
        values[handle.slot("team").unwrap()] = Some(&b"t"[..]);
        add(&mut self.batch, handle, Request { values: &values, costs: &[] });
    }

    fn push_check(&mut self) {
        self.push(|batch, handle, request| _ = batch.check(handle, &request, Intent::Charge));
    }

    /// Allows a check by local fallback, while the log still has the check.
    async fn allow_in_flight(&mut self) {
        self.log.pause();
        self.push_check();
        self.batch.respond_before(moment().time.after(Nanos::from_secs(60)));
        self.batch.decide().await;
    }

    /// Ends a partition, and flushes the deferred writes.
    async fn flush(&self) {
        self.log.set_partitioned(false);
        tokio::spawn(run_flusher(Arc::downgrade(&self.service)));
        sleep(Duration::from_secs(1)).await;
    }

    /// Serves a check while the cluster's time is `lag` seconds after [`last_entry`], and flushes.
    async fn serve_outdated(&mut self, lag: u32) {
        self.log.allow_time_jumps();
        self.push_check();
        self.batch.decide().await;
        self.catch_up(lag).await;
    }

    /// Flushes into entries that are a little more than `lag` seconds after [`last_entry`].
    async fn catch_up(&self, lag: u32) {
        self.log.set_start_time(after_last_entry(lag));
        self.flush().await;
    }

    /// Replicates the gaps that the node would store at a shutdown, and returns their customers.
    fn replicate_gaps(&self) -> Vec<Key> {
        let mut keys = Vec::new();
        for stored in self.service.deferred_writes().drain() {
            let mut events = &stored.payload[..];
            while let Some(event) = TotalsEvent::decode(&mut events) {
                if let TotalsEvent::Gap(scope, _) = event {
                    keys.extend(scope.total.map(|(key, _)| key));
                }
                self.service.state.apply_billing(BillingCommand::Event(
                    event,
                    self.service.now(),
                    self.service.growth_budget(),
                ));
            }
        }
        keys
    }

    /// Returns the causes of the gaps that contain each of `seconds`, in the total of that day.
    fn causes_at<const N: usize>(&self, seconds: [u32; N]) -> [Vec<GapCause>; N] {
        let mut keys = self.replicate_gaps();
        keys.push(plan_key());
        keys.extend(self.batch.charges().iter().map(|charge| charge.key));
        let totals = self.service.state.totals();
        seconds.map(|second| {
            let day = day_of(second);
            let head = totals.head();
            let mut gaps: Vec<_> =
                head.series.values().flat_map(|series| series.record.gaps.within(day)).collect();
            for key in &keys {
                totals.with_customer(*key, |customer| gaps.extend(customer.own_gaps(day)));
            }
            gaps.retain(|gap| gap.span.covers(Span::at(second)));
            BTreeSet::from_iter(gaps.iter().map(|gap| gap.cause)).into_iter().collect()
        })
    }

    fn span_at_risk(&self) -> Span {
        self.service.deferred_writes().totals_at_risk().pop_first().unwrap().1
    }
}

/// Regression: only a restarted node counted as outdated, although a node's time also moves back
/// while it applies the entries that it missed in a partition.
#[tokio::test(start_paused = true)]
async fn a_limit_that_is_off_leaves_a_gap_after_a_partition() {
    for lag in [3600, DAY, 3 * DAY] {
        let served_at = last_entry() + lag;
        let mut node = Node::new(&format!("{PLAN}, mode = 'off' }}"), served_at);
        node.log.set_partitioned(true);
        node.push_check();
        node.batch.decide().await;
        assert_eq!(node.causes_at([last_entry(), served_at]), [[GapCause::Off]; 2], "{lag}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_healthy_node_ignores_a_wrong_system_clock() {
    let wrong = last_entry() + DAY;
    let mut node = Node::new(&format!("{PLAN}, mode = 'off' }}"), wrong);
    node.push_check();
    node.batch.decide().await;
    assert_eq!(node.causes_at([last_entry(), wrong]), [vec![GapCause::Off], vec![]]);
}

/// Regression: the gap had the node's outdated time, while the log charged the report's other
/// limits at the current time.
#[tokio::test(start_paused = true)]
async fn a_limit_that_a_report_skips_leaves_a_gap_on_that_day() {
    let served_at = last_entry() + DAY;
    // The report has no status.
    let tokens = "tokens = { on = 'all', per = ['team'], fixed = '9/day', charge = 'reported' }";
    let mut node =
        Node::new(&format!("{PLAN}, charge = {{ status = '200' }} }}\n{tokens}"), served_at);
    node.log.set_catching_up(true);
    node.log.set_entry_time(after_last_entry(DAY));
    node.push(|batch, handle, request| _ = batch.report(handle, request, None));
    node.batch.decide().await;
    assert_eq!(node.causes_at([served_at]), [[GapCause::Uncounted]]);
}

/// Regression: a gap dated by a wrong clock was merged with others, and so marked every day in
/// between.
#[tokio::test(start_paused = true)]
async fn a_wrong_clock_marks_only_its_own_day() {
    let wrong = last_entry() + 900 * DAY;
    let mut node = Node::new(&format!("{PLAN}, mode = 'off' }}"), wrong);
    node.log.set_catching_up(true);
    for system_second in [wrong, last_entry() + DAY] {
        node.log.set_system_clock(from_epoch_secs(system_second));
        node.push_check();
        node.batch.decide().await;
    }
    assert_eq!(node.causes_at([wrong - DAY, wrong]), [vec![], vec![GapCause::Off]]);
}

/// Regression: the request was billed on the system clock's day, and its gap was on the node's.
#[tokio::test(start_paused = true)]
async fn a_parked_request_that_is_never_served_leaves_a_gap_where_it_is_billed() {
    let served_at = last_entry() + DAY;
    let smooth = "smooth = { on = 'all', per = ['team'], bucket = '1/min', delay = '2min' }";
    let mut node = Node::new(&format!("{PLAN} }}\n{smooth}"), served_at);
    node.log.set_catching_up(true);
    node.log.set_partitioned(true);
    node.push_check();
    node.push_check();
    let shut_down = async {
        sleep(Duration::from_secs(1)).await;
        node.log.set_catching_up(false);
        node.service.drain();
    };
    tokio::join!(node.batch.decide_and_park(|| Some(Nanos::from_secs(120))), shut_down);
    node.service.clock.sync_to_entry(after_last_entry(DAY + 2));
    node.flush().await;
    assert_eq!(node.causes_at([served_at]), [[GapCause::InDoubt]]);
}

/// Regression: the gap ended at the node's outdated time, so it missed the day on which the log may
/// have charged the request.
#[tokio::test(start_paused = true)]
async fn an_unknown_outcome_leaves_a_gap_until_the_wait_ends() {
    let midnight = day_of(last_entry()).ends_at;
    for is_restarted in [true, false] {
        let mut node = Node::new(&format!("{PLAN} }}"), midnight - 2);
        node.log.set_catching_up(is_restarted);
        node.allow_in_flight().await;
        node.service.clock.sync_to_entry(after_last_entry(5));
        node.log.lose_replies();
        sleep(Duration::from_secs(1)).await;
        assert_eq!(node.causes_at([midnight + 2]), [[GapCause::InDoubt]], "{is_restarted}");
    }
}

/// Regression: the gap that a crash would have left ended at the node's outdated time.
#[tokio::test(start_paused = true)]
async fn a_request_in_flight_puts_the_current_time_at_risk() {
    for (is_restarted, lag) in [(true, DAY), (true, 3 * DAY), (false, DAY)] {
        let served_at = last_entry() + lag;
        let mut node = Node::new(&format!("{PLAN} }}"), served_at);
        node.log.set_catching_up(is_restarted);
        node.allow_in_flight().await;
        assert_eq!(node.span_at_risk().to, served_at, "{is_restarted}, {lag}");
        node.service.clock.sync_to_entry(after_last_entry(6));
        assert!(node.span_at_risk().covers(Span::at(served_at + 5)), "{is_restarted}, {lag}");
    }
}

/// Regression: a denial whose earlier attempt may be in the log was dated by the node's outdated
/// time, if the node could not adopt its system clock.
#[tokio::test(start_paused = true)]
async fn a_denial_in_doubt_is_dated_by_both_clocks() {
    for (is_restarted, lag) in [(true, 3 * DAY), (false, DAY)] {
        let denied_at = last_entry() + lag;
        let mut node = Node::new(&format!("{PLAN}, when_unavailable = 'deny' }}"), denied_at);
        node.log.set_catching_up(is_restarted);
        node.log.set_partitioned(true);
        node.push(|batch, handle, request| {
            batch.check(handle, &request, Intent::Charge);
            let key = RawIdempotencyKey { principal: "", text: b"order-1" };
            batch.set_last_idempotency_key(handle, key);
        });
        node.batch.decide().await;
        assert_eq!(node.span_at_risk().to, denied_at, "{lag}");
        assert_eq!(node.causes_at([denied_at]), [[GapCause::InDoubt]], "{lag}");
    }
}

/// Regression: a node that was applying the entries it had missed took its own decisions for those
/// of a wrong clock. It moved their units to the outdated day, and neither total had a gap.
#[tokio::test(start_paused = true)]
async fn a_flush_does_not_move_units_to_an_outdated_day() {
    let served_at = day_of(last_entry()).ends_at + 600;
    let lag = served_at - last_entry();
    let mut node = Node::new(&format!("{PLAN} }}"), served_at);
    node.service.clock.sync_to_entry(after_last_entry(lag));
    node.log.set_partitioned(true);
    node.push_check();
    node.batch.decide().await;
    let key = node.batch.item(0).operands().charges[0].key;

    node.log.set_entry_time(after_last_entry(lag + 1));
    node.service.clock.sync_to_entry(moment());
    node.flush().await;
    let units = node.service.state.totals().with_customer(key, |customer| {
        [last_entry(), served_at].map(|second| customer.units(day_of(second)))
    });
    assert_eq!(units, Some([None, Some(1)]));
}

#[tokio::test(start_paused = true)]
async fn a_node_with_a_wrong_system_clock_still_flushes() {
    let mut node = Node::new(&format!("{PLAN} }}"), last_entry() + 3600);
    node.log.set_partitioned(true);
    node.push_check();
    node.batch.decide().await;
    node.flush().await;
    assert_eq!(node.service.local_fallback().stats().charged, 1);
}

/// Regression: the gap missed the request if the system clock was as outdated as the node's time.
#[tokio::test(start_paused = true)]
async fn a_gap_is_dated_again_if_both_clocks_are_behind() {
    for (lag, system_lag) in [(3600, 3600), (DAY, DAY), (3 * DAY, DAY), (DAY, 9 * DAY)] {
        let served_at = last_entry() + lag;
        let mut node = Node::new(&format!("{PLAN}, mode = 'off' }}"), served_at - system_lag);
        node.log.set_catching_up(true);
        node.serve_outdated(lag).await;
        let causes = node.causes_at([served_at, served_at + 600]);
        assert_eq!(causes, [vec![GapCause::Off], vec![]], "{lag}, {system_lag}");
    }
}

/// Regression: the units were billed on the day that both clocks showed, and neither day had a gap.
#[tokio::test(start_paused = true)]
async fn fallback_units_leave_gaps_if_both_clocks_show_an_earlier_day() {
    for (lag, expected) in [(0, &[][..]), (3600, &[]), (DAY, &[GapCause::InDoubt])] {
        let mut node = Node::new(&format!("{PLAN} }}"), last_entry());
        node.log.set_catching_up(true);
        node.log.set_partitioned(true);
        node.serve_outdated(lag).await;
        assert_eq!(node.causes_at([last_entry() + 1, last_entry() + lag]), [expected; 2], "{lag}");
    }
}

/// Regression: the gap of an unknown outcome ended on the day that both clocks showed.
#[tokio::test(start_paused = true)]
async fn an_unknown_outcome_is_dated_again_if_both_clocks_are_behind() {
    let mut node = Node::new(&format!("{PLAN} }}"), last_entry());
    node.log.allow_time_jumps();
    node.log.set_catching_up(true);
    node.allow_in_flight().await;
    node.log.lose_replies();
    node.log.resume();
    node.catch_up(DAY).await;
    assert!(node.causes_at([last_entry() + DAY])[0].contains(&GapCause::InDoubt));
}

/// Regression: a node looks healthy while it applies the last entries that it missed, and so took
/// its correct system clock for a wrong one.
#[tokio::test(start_paused = true)]
async fn a_healthy_node_that_applies_old_entries_leaves_a_gap_on_the_current_day() {
    let served_at = day_of(last_entry()).ends_at + 600;
    let mut node = Node::new(&format!("{PLAN}, mode = 'off' }}"), served_at);
    // An earlier request has left a gap at the outdated time, so this one needs no event there.
    node.push_check();
    node.batch.decide().await;
    node.replicate_gaps();
    node.serve_outdated(served_at - last_entry()).await;
    assert_eq!(node.causes_at([served_at]), [[GapCause::Off]]);
}

#[tokio::test(start_paused = true)]
async fn a_healthy_node_that_applies_old_entries_dates_a_skipped_limit_again() {
    let served_at = last_entry() + DAY;
    let tokens = "tokens = { on = 'all', per = ['team'], fixed = '9/day', charge = 'reported' }";
    let mut node =
        Node::new(&format!("{PLAN}, charge = {{ status = '200' }} }}\n{tokens}"), served_at);
    node.log.allow_time_jumps();
    node.push(|batch, handle, request| _ = batch.report(handle, request, None));
    node.batch.decide().await;
    node.catch_up(DAY).await;
    assert_eq!(node.causes_at([served_at]), [[GapCause::Uncounted]]);
}

#[tokio::test(start_paused = true)]
async fn a_confirmed_time_adds_no_gap_for_a_wrong_system_clock() {
    let wrong = last_entry() + DAY;
    let mut node = Node::new(&format!("{PLAN}, mode = 'off' }}"), wrong);
    node.serve_outdated(0).await;
    assert_eq!(node.causes_at([last_entry(), wrong]), [vec![GapCause::Off], vec![]]);
    assert!(!node.service.deferred_writes().has_provisional_times());
}

/// Regression: the request was dated by the outdated time and by the wrong system clock, and both
/// gaps missed it.
#[tokio::test(start_paused = true)]
async fn a_request_is_dated_again_if_it_lies_between_both_clocks() {
    let served_at = last_entry() + 3 * DAY;
    for (mode, cause) in [(", mode = 'off'", GapCause::Off), ("", GapCause::InDoubt)] {
        let mut node = Node::new(&format!("{PLAN}{mode} }}"), served_at + 9 * DAY);
        node.log.set_catching_up(true);
        node.log.set_partitioned(true);
        node.serve_outdated(3 * DAY).await;
        assert_eq!(node.causes_at([served_at, served_at + DAY]), [vec![cause], vec![]], "{mode}");
    }
}

/// Regression: a system clock that was only minutes ahead moved units over midnight without a gap.
#[tokio::test(start_paused = true)]
async fn fallback_units_leave_gaps_if_the_system_clock_shows_the_next_day() {
    let midnight = day_of(last_entry()).ends_at;
    let lag = midnight - 100 - last_entry();
    let mut node = Node::new(&format!("{PLAN} }}"), midnight + 100);
    node.service.clock.sync_to_entry(after_last_entry(lag));
    node.log.set_partitioned(true);
    node.serve_outdated(lag).await;
    assert_eq!(node.causes_at([midnight - 100, midnight]), [[GapCause::InDoubt]; 2]);
}

/// Regression: a healthy node trusted a time that old entries had moved back, if its system clock
/// showed the same time.
#[tokio::test(start_paused = true)]
async fn a_time_that_has_moved_back_is_outdated_whatever_the_system_clock_shows() {
    let mut node = Node::new(&format!("{PLAN}, mode = 'off' }}"), last_entry());
    node.log.allow_time_jumps();
    node.service.clock.sync_to_entry(after_last_entry(DAY));
    node.service.deferred_writes().sample_time(&*node.log);
    node.service.clock.sync_to_entry(moment());
    node.serve_outdated(DAY).await;
    assert_eq!(node.causes_at([last_entry() + DAY]), [[GapCause::Off]]);
    assert!(!node.service.deferred_writes().is_time_outdated(&*node.log));
}

/// Regression: a node with two wrong clocks ended before the log could confirm its time, and the
/// next incarnation trusted the stored dates.
#[tokio::test(start_paused = true)]
async fn outdated_times_are_passed_on_until_an_incarnation_commits_an_entry() {
    for (mode, is_crash, was_outdated, lag) in [
        ("", false, true, 2 * DAY),
        ("", true, true, 2 * DAY),
        (", mode = 'off'", false, true, 2 * DAY),
        (", mode = 'off'", true, true, 2 * DAY),
        ("", false, true, 3600),
        ("", false, false, 2 * DAY),
        ("", true, false, 2 * DAY),
    ] {
        let start = |is_outdated| {
            let node = Node::new(&format!("{PLAN}{mode} }}"), last_entry());
            node.log.allow_time_jumps();
            node.log.set_catching_up(is_outdated);
            node.log.set_partitioned(true);
            node
        };
        let restart = |ended: Node| {
            let writes = ended.service.deferred_writes();
            let gaps = writes.crash_recovery_batch(&writes.totals_at_risk());
            let next = start(true);
            for stored in if is_crash { vec![gaps] } else { writes.drain() } {
                next.service.deferred_writes().restore(&stored);
            }
            next
        };

        let mut node = start(was_outdated);
        node.push_check();
        node.batch.decide().await;
        let node = restart(restart(node));
        node.catch_up(lag).await;

        let [causes] = node.causes_at([last_entry() + lag / 2]);
        let expected = (was_outdated && lag > DAY).then_some(GapCause::InDoubt);
        assert_eq!(causes, Vec::from_iter(expected), "{mode}, {is_crash}, {was_outdated}, {lag}");
    }
}
