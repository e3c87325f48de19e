//! Tests waiting for permits through [`RequestBatch`], in simulated time.

use std::sync::Mutex;

use tokio::task::JoinHandle;
use tokio::time::sleep;
use tollkeeper_engine::key::Seed;
use tollkeeper_engine::permit::PermitId;
use tollkeeper_engine::session::RequestId;
use tollkeeper_engine::time::{Now, UtcTime};
use tollkeeper_platform::clock::Clock;
use tollkeeper_platform::metrics::cells::{OutcomeLabel, Protocol};
use tollkeeper_policy::{Policy, Request, Source};

use crate::check::deferred_writes::run_flusher;
use crate::tests::{Log, moment, reload};
use crate::{Attempt, CheckError, Intent, RawIdempotencyKey, RequestBatch, SharedDecider};

use super::*;

const SEED: Seed = Seed::new([7; 16]);
const SLOTS: &str = "slots = { per = ['team'], concurrent = 2, lease = '2min', delay = '10s' }";

fn policy_text(limits: &str) -> String {
    format!("schema = 1\n[api.a]\n[api.a.limit]\n{limits}")
}

fn compile(limits: &str) -> Policy {
    Policy::compile(&[Source { name: "p", text: &policy_text(limits) }], &SEED).unwrap()
}

#[derive(Clone)]
struct Node {
    service: Arc<Service>,
    log: Option<Arc<Log>>,
    decider: Arc<SharedDecider>,
    /// The numbers of the checks that were allowed, in that order.
    allowed: Arc<Mutex<Vec<u32>>>,
}

#[derive(Clone, Copy)]
struct Check {
    number: u32,
    team: &'static str,
    cost: u64,
    key: Option<&'static str>,
    max_wait: Nanos,
}

const CHECK: Check =
    Check { number: 0, team: "t", cost: 1, key: None, max_wait: Nanos::from_secs(60) };

/// What a caller was told: its permit if it was allowed.
type Told = Option<Option<PermitId>>;

impl Node {
    fn new(limits: &str, is_in_cluster: bool) -> Self {
        let loaded =
            LoadedPolicy::new(compile(limits), "a test".to_owned(), UtcTime::from_nanos(0));
        let service = Service::new(1000, 4096, [9; 16], &SEED, Clock::start(), loaded).unwrap();
        let log = is_in_cluster.then(|| Log::decides_for(&service));
        let decider = SharedDecider::new(Protocol::Http, &service);
        Self { service, log, decider, allowed: Arc::default() }
    }

    fn batch(&self, check: Check, intent: Intent) -> RequestBatch {
        let mut batch = RequestBatch::new(&self.decider);
        let loaded = Arc::clone(batch.loaded());
        let handle = loaded.policy.find_handle("a", None).unwrap();
        let mut values = vec![None; handle.slots().len()];
        for (name, value) in [("method", "GET"), ("path", "/"), ("team", check.team)] {
            if let Some(slot) = handle.slot(name) {
                values[slot] = Some(value.as_bytes());
            }
        }
        batch.check(handle, &Request { values: &values, costs: &[check.cost] }, intent);
        if let Some(key) = check.key {
            let key = RawIdempotencyKey { principal: "", text: key.as_bytes() };
            batch.set_last_idempotency_key(handle, key);
        }
        batch
    }

    /// Starts a check, and lets it run until it is decided or waits.
    async fn start(&self, check: Check) -> JoinHandle<Told> {
        let (mut batch, allowed) = (self.batch(check, Intent::Charge), Arc::clone(&self.allowed));
        let task = tokio::spawn(async move {
            batch.decide_and_park(|| Some(check.max_wait)).await;
            let ItemOutcome::Decided { decision, .. } = batch.item(0).outcome() else {
                panic!("{:?}", batch.item(0).outcome())
            };
            (decision.verdict == Verdict::Allow).then(|| {
                lock(&allowed).push(check.number);
                decision.permit.map(|permit| permit.id)
            })
        });
        sleep(Duration::from_millis(1)).await;
        task
    }

    async fn acquire(&self, check: Check) -> PermitId {
        self.start(check).await.await.unwrap().unwrap().unwrap()
    }

    async fn release(&self, permit: PermitId) {
        let mut batch = RequestBatch::new(&self.decider);
        batch.release(permit);
        batch.decide().await;
    }

    async fn used(&self, limit: &str) -> u64 {
        let mut batch = self.batch(CHECK, Intent::Peek);
        batch.decide().await;
        let (item, handle) = (batch.item(0), batch.handle(0).unwrap());
        let index = handle.limits().named(limit).next().unwrap();
        item.readings()[item.limits().iter().position(|other| *other == index).unwrap()].used()
    }

    /// Returns the number of waiters, and of the waits with each outcome.
    fn waits(&self) -> (usize, [u64; 4]) {
        let (waiters, waits) = self.service.permit_queue().stats();
        (waiters, WaitOutcome::ALL.map(|outcome| waits.count(outcome)))
    }

    fn checks(&self, outcome: OutcomeLabel) -> u64 {
        let api = self.service.loaded().policy.find_handle("a", None).unwrap().api_number();
        self.service.cells().checks(api, outcome)
    }

    fn allows_and_denials(&self) -> [u64; 2] {
        [OutcomeLabel::Allow, OutcomeLabel::Deny].map(|outcome| self.checks(outcome))
    }
}

fn nodes(limits: &str) -> [Node; 2] {
    [false, true].map(|is_in_cluster| Node::new(limits, is_in_cluster))
}

#[tokio::test(start_paused = true)]
async fn waiters_are_allowed_in_order_of_arrival_and_counted_once() {
    for node in nodes(SLOTS) {
        let mut permits = vec![node.acquire(CHECK).await, node.acquire(CHECK).await];
        let mut waiters = Vec::new();
        for number in 1..=6 {
            let key = (number % 2 == 0).then_some(["a", "b", "c", "d"][number as usize / 2]);
            waiters.push(node.start(Check { number, key, ..CHECK }).await);
        }
        assert_eq!(node.waits(), (6, [0; 4]));

        for waiter in waiters {
            node.release(permits.remove(0)).await;
            // A newcomer must not take the free permit.
            let newcomer = Check { number: 9, max_wait: Nanos::from_secs(1), ..CHECK };
            node.start(newcomer).await.abort();
            permits.push(waiter.await.unwrap().unwrap().unwrap());
            assert_eq!(node.used("slots").await, 2);
        }
        sleep(SCAN_INTERVAL).await;
        assert_eq!(*lock(&node.allowed), [0, 0, 1, 2, 3, 4, 5, 6]);
        assert_eq!((node.allows_and_denials(), node.waits()), ([8, 0], (0, [6, 0, 0, 6])));
    }
}

#[tokio::test(start_paused = true)]
async fn a_wait_ends_at_the_delay_or_when_the_caller_gives_up() {
    for node in nodes(SLOTS) {
        node.acquire(Check { cost: 2, ..CHECK }).await;
        for (max_wait, expected) in [(60_000, 10_000), (700, 700), (0, 0)] {
            let began_at = Stopwatch::start();
            let waiter =
                node.start(Check { max_wait: Nanos::from_millis(max_wait), ..CHECK }).await;
            assert_eq!(waiter.await.unwrap(), None);
            let waited = began_at.elapsed().as_millis() as u64;
            assert!(waited.abs_diff(expected) < 100, "{max_wait}: {waited}");
        }
        assert_eq!((node.allows_and_denials(), node.waits()), ([1, 3], (0, [0, 2, 0, 0])));
    }
}

#[tokio::test(start_paused = true)]
async fn the_delay_of_a_limit_with_room_does_not_end_a_wait() {
    let limits = "own = { per = ['team'], concurrent = 1, lease = '2min', delay = '1s' }\n\
                  all = { concurrent = 1, lease = '2min', delay = '3s' }";
    for node in nodes(limits) {
        node.acquire(CHECK).await;
        for (team, expected) in [("other", 3000), (CHECK.team, 1000)] {
            let waited = Stopwatch::start();
            assert_eq!(node.start(Check { team, ..CHECK }).await.await.unwrap(), None);
            let waited = waited.elapsed().as_millis();
            assert!(waited.abs_diff(expected) < 100, "{team}: {waited}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn waiters_add_no_log_entries() {
    let node = Node::new(SLOTS, true);
    node.acquire(Check { cost: 2, ..CHECK }).await;
    let batches = node.log.as_ref().unwrap().batches();
    for _ in 0..200 {
        node.start(CHECK).await;
    }
    sleep(Duration::from_secs(5)).await;
    assert_eq!((node.waits().0, node.log.as_ref().unwrap().batches()), (200, batches));
}

#[tokio::test(start_paused = true)]
async fn a_check_waits_only_for_permits_that_it_can_get() {
    let rate = "rate = { per = ['team'], fixed = '3/day', align = 'first' }";
    for node in nodes(&format!("{SLOTS}\n{rate}")) {
        let permit = node.acquire(Check { cost: 2, ..CHECK }).await;
        // The first never fits, and the second is also over the other limit.
        for cost in [3, 2] {
            assert!(node.start(Check { cost, ..CHECK }).await.is_finished(), "{cost}");
        }

        let waiters = [node.start(CHECK).await, node.start(CHECK).await];
        assert!(node.start(Check { team: "other", ..CHECK }).await.is_finished());
        node.release(permit).await;
        sleep(SCAN_INTERVAL).await;
        assert!(waiters.iter().all(JoinHandle::is_finished));
        assert_eq!((node.used("rate").await, node.waits()), (3, (0, [1, 0, 1, 0])));
    }
}

#[tokio::test(start_paused = true)]
async fn a_small_check_passes_an_older_one_that_does_not_fit() {
    for node in nodes(SLOTS) {
        let permits = [node.acquire(CHECK).await, node.acquire(CHECK).await];
        let large = node.start(Check { cost: 2, ..CHECK }).await;
        let small = node.start(CHECK).await;
        node.release(permits[0]).await;
        sleep(SCAN_INTERVAL).await;
        assert!(small.is_finished() && !large.is_finished());
    }
}

#[tokio::test(start_paused = true)]
async fn costs_that_count_denials_are_charged_once() {
    for charge in ["always", "debt"] {
        let tries =
            format!("tries = {{ per = ['team'], calendar = '4/month', charge = '{charge}' }}");
        for node in nodes(&format!("{SLOTS}\n{tries}")) {
            let permits = [node.acquire(CHECK).await, node.acquire(CHECK).await];
            let timeout = node.start(Check { max_wait: Nanos::from_secs(1), ..CHECK }).await;
            assert_eq!((timeout.await.unwrap(), node.used("tries").await), (None, 3), "{charge}");

            let waiter = node.start(CHECK).await;
            node.release(permits[0]).await;
            // The first attempt's debt has used up the quota.
            assert_eq!(waiter.await.unwrap().is_some(), charge == "always");
            assert_eq!(node.used("tries").await, 4, "{charge}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_denial_by_another_limit_charges_the_limits_that_count_denials() {
    let tries = "tries = { per = ['team'], calendar = '9/month', charge = 'always' }";
    let rate = "rate = { per = ['team'], calendar = '1/month' }";
    for node in nodes(&format!("{SLOTS}\n{tries}\n{rate}")) {
        node.acquire(CHECK).await;
        assert_eq!(node.start(CHECK).await.await.unwrap(), None);
        assert_eq!((node.used("tries").await, node.allows_and_denials()), (2, [1, 1]));
    }
}

#[tokio::test(start_paused = true)]
async fn a_waiter_outlasts_an_outage_and_never_falls_back() {
    let node = Node::new(SLOTS, true);
    let log = node.log.as_ref().unwrap();
    let permit = node.acquire(Check { cost: 2, ..CHECK }).await;
    let short = node.start(Check { max_wait: Nanos::from_secs(1), ..CHECK }).await;
    let long = node.start(CHECK).await;

    // The table has room from now on.
    node.release(permit).await;
    log.set_partitioned(true);
    let newcomer = node.start(CHECK).await;
    assert!(newcomer.is_finished());
    assert_eq!(short.await.unwrap(), None);
    assert!(!long.is_finished());

    log.set_partitioned(false);
    assert!(long.await.unwrap().unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn an_outage_does_not_shorten_a_wait_to_the_delay_of_a_limit_with_room() {
    let all = "all = { concurrent = 100, lease = '2min', delay = '1s' }";
    let node = Node::new(&format!("{SLOTS}\n{all}"), true);
    let log = node.log.as_ref().unwrap();
    let permit = node.acquire(Check { cost: 2, ..CHECK }).await;
    let waiter = node.start(CHECK).await;
    sleep(Duration::from_secs(2)).await;

    // A new policy makes every waiter try again.
    log.set_partitioned(true);
    reload(&node.service, &policy_text(&format!("{SLOTS}\n{}", all.replace("100", "99"))));
    sleep(Duration::from_secs(2)).await;
    log.set_partitioned(false);
    node.release(permit).await;
    assert!(waiter.await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn an_attempt_that_is_applied_late_is_refunded_and_its_permit_released() {
    let rate = "rate = { per = ['team'], calendar = '99/month' }";
    let node = Node::new(&format!("{SLOTS}\n{rate}"), true);
    let log = node.log.as_ref().unwrap();
    tokio::spawn(run_flusher(Arc::downgrade(&node.service)));
    let permit = node.acquire(Check { cost: 2, ..CHECK }).await;
    let waiter = node.start(CHECK).await;

    node.release(permit).await;
    log.pause();
    sleep(SCAN_INTERVAL * 2).await;
    log.set_partitioned(true);
    log.time_out();
    sleep(Duration::from_secs(4)).await;
    log.resume();
    log.set_partitioned(false);

    assert!(waiter.await.unwrap().is_some());
    sleep(Duration::from_secs(2)).await;
    assert_eq!((node.used("rate").await, node.used("slots").await), (3, 1));
}

#[tokio::test(start_paused = true)]
async fn a_denial_in_an_outage_charges_the_limits_that_count_denials() {
    let tries = "tries = { per = ['team'], calendar = '9/month', charge = 'always' }";
    let rate = "rate = { per = ['team'], calendar = '1/month' }";
    let node = Node::new(&format!("{SLOTS}\n{tries}\n{rate}"), true);
    node.acquire(CHECK).await;

    node.log.as_ref().unwrap().set_partitioned(true);
    let mut used = Vec::new();
    for _ in 0..3 {
        let mut batch = node.batch(CHECK, Intent::Charge);
        batch.decide_and_park(|| Some(CHECK.max_wait)).await;
        let (item, handle) = (batch.item(0), batch.handle(0).unwrap());
        let index = handle.limits().named("tries").next().unwrap();
        let position = item.limits().iter().position(|other| *other == index).unwrap();
        used.push(item.readings()[position].used());
    }
    assert_eq!((used, node.allows_and_denials()), (vec![2, 3, 4], [1, 3]));
}

#[tokio::test(start_paused = true)]
async fn an_attempt_that_a_new_layout_overtakes_is_counted_once() {
    let node = Node::new(SLOTS, true);
    let log = node.log.as_ref().unwrap();
    let permit = node.acquire(Check { cost: 2, ..CHECK }).await;
    let waiter = node.start(CHECK).await;

    node.release(permit).await;
    log.pause();
    sleep(SCAN_INTERVAL * 2).await;
    reload(&node.service, &policy_text(&SLOTS.replace("['team']", "['org', 'team']")));
    log.resume();

    assert_eq!(waiter.await.unwrap(), None);
    let others = [OutcomeLabel::Unavailable, OutcomeLabel::Error].map(|label| node.checks(label));
    assert_eq!((node.allows_and_denials(), others), ([1, 1], [0, 0]));
}

/// Regression test: without the `delay`, local fallback admitted the whole queue.
#[tokio::test(start_paused = true)]
async fn a_waiter_does_not_fall_back_after_its_delay_is_removed() {
    let node = Node::new(SLOTS, true);
    let permit = node.acquire(Check { cost: 2, ..CHECK }).await;
    let waiter = node.start(CHECK).await;

    node.release(permit).await;
    node.log.as_ref().unwrap().set_partitioned(true);
    let policy = compile(&SLOTS.replace(", delay = '10s'", ""));
    let loaded = LoadedPolicy::new(policy, "a test".to_owned(), UtcTime::from_nanos(0));
    node.service.policy.store(Arc::new(loaded));
    assert_eq!(timeout(Duration::from_millis(50), waiter).await.unwrap().unwrap(), None);
}

/// Regression test: an attempt waited for the log long after the gateway had timed out.
#[tokio::test(start_paused = true)]
async fn a_wait_ends_on_time_while_its_attempt_is_in_the_log() {
    let node = Node::new(SLOTS, true);
    let permit = node.acquire(Check { cost: 2, ..CHECK }).await;
    let waiter = node.start(Check { max_wait: Nanos::from_secs(1), ..CHECK }).await;

    node.release(permit).await;
    node.log.as_ref().unwrap().pause();
    sleep(Duration::from_secs(1)).await;
    assert!(!waiter.is_finished());
    assert_eq!(timeout(Duration::from_millis(550), waiter).await.unwrap().unwrap(), None);
}

/// Regression test: the caller's deadline moved with cluster time, which is paused in this test.
#[tokio::test(start_paused = true)]
async fn a_late_attempt_ends_before_the_caller_times_out() {
    let node = Node::new(SLOTS, true);
    let permit = node.acquire(Check { cost: 2, ..CHECK }).await;
    let mut batch = node.batch(CHECK, Intent::Charge);
    batch.respond_before(node.decider.cluster_time().after(Nanos::from_secs(10)));
    let wait = async move { batch.decide_and_park(|| Some(Nanos::from_millis(9900))).await };
    let waiter = tokio::spawn(timeout(Duration::from_secs(10), wait));

    sleep(Duration::from_millis(9800)).await;
    node.release(permit).await;
    node.log.as_ref().unwrap().pause();
    waiter.await.unwrap().unwrap();
}

/// Regression test: the first attempt did not count towards the wait while cluster time was paused.
#[tokio::test(start_paused = true)]
async fn a_slow_first_attempt_counts_towards_the_wait() {
    let node = Node::new(SLOTS, true);
    let log = node.log.as_ref().unwrap();
    log.pause();
    let holder = node.start(Check { cost: 2, ..CHECK }).await;
    let waiter = node.start(Check { max_wait: Nanos::from_secs(1), ..CHECK }).await;
    sleep(Duration::from_millis(600)).await;
    log.resume();

    assert!(holder.await.unwrap().is_some());
    sleep(Duration::from_millis(350)).await;
    assert!(!waiter.is_finished());
    assert_eq!(timeout(Duration::from_millis(100), waiter).await.unwrap().unwrap(), None);
}

/// Regression test: a check that came from another node waited longer by the length of the outage.
#[tokio::test(start_paused = true)]
async fn an_outage_counts_towards_the_wait_of_a_resumed_check() {
    let node = Node::new(SLOTS, true);
    let (log, arrived) = (node.log.as_ref().unwrap(), moment());
    log.set_entry_time(arrived);
    node.acquire(Check { cost: 2, ..CHECK }).await;
    node.service.state.observe_time(arrived);

    // The new leader's cluster time is 1 s later, and its wall time 7 s.
    let wall = arrived.after(Nanos::from_secs(7)).utc;
    let elected = Now::new(arrived.time.after(Nanos::from_secs(1)), wall);
    log.set_entry_time(elected);
    node.service.clock.sync_to_entry(elected);
    node.service.state.observe_time(elected);

    let mut batch = node.batch(CHECK, Intent::Charge);
    batch.set_wait_stage(0, WaitStage::Queued, Ticket(arrived.time.as_nanos()));
    batch.decide().await;
    let waiter =
        PermitWaiter::enqueue(&node.service, None, batch.item(0), batch.loaded(), CHECK.max_wait);
    let left = waiter.unwrap().time_left();
    assert!(Duration::ZERO < left && left <= Duration::from_secs(3), "{left:?}");
}

/// Regression test: such tickets had no age at other nodes, so their checks waited beyond the `delay`.
#[test]
fn tickets_follow_cluster_time_backwards() {
    let node = Node::new(SLOTS, false);
    let issue = |nanos| node.service.permit_queue().issue_ticket(Timestamp::from_nanos(nanos)).0;
    let (early, late) = (1_000_000_000, 3_000_000_000);
    let tickets = [late, late, late - 5, early, early].map(issue);
    assert_eq!(tickets, [late, late + 1, late + 2, early, early + 1]);
}

/// Regression test: the node took the error for the caller's last response. It later released the
/// permit of the allowed request, and refunded its units.
#[tokio::test(start_paused = true)]
async fn a_last_attempt_that_is_resent_after_a_stale_handle_stays_charged() {
    let limits = format!("{SLOTS}\nrate = {{ per = ['team'], calendar = '99/month' }}");
    let node = Node::new(&limits, true);
    let log = node.log.as_ref().unwrap();
    tokio::spawn(run_flusher(Arc::downgrade(&node.service)));
    let mut batch = RequestBatch::new(&node.decider);
    batch.open_session(1);
    batch.decide().await;
    let ItemOutcome::SessionOpened(session) = batch.item(0).outcome() else { panic!() };
    let send = || {
        let id = RequestId::Numbered { session, sequence: 1 };
        let mut batch = node.batch(CHECK, Intent::ChargeOnce(id));
        batch.item_mut(0).set_attempt(Attempt::Last);
        tokio::spawn(async move {
            batch.decide().await;
            matches!(batch.item(0).outcome(), ItemOutcome::Failed(CheckError::StaleHandle(_)))
        })
    };

    log.pause();
    let is_stale = send();
    sleep(Duration::from_millis(1)).await;
    reload(
        &node.service,
        &policy_text(&format!("{limits}\nverb = {{ per = ['method'], bucket = '9/s' }}")),
    );
    log.resume();
    assert!(is_stale.await.unwrap());
    assert!(!send().await.unwrap());

    sleep(Duration::from_secs(1)).await;
    assert_eq!([node.used("slots").await, node.used("rate").await], [1, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_denies_the_waiters() {
    for node in nodes(SLOTS) {
        node.acquire(Check { cost: 2, ..CHECK }).await;
        let waiter = node.start(CHECK).await;
        node.service.drain();
        assert_eq!(timeout(Duration::from_secs(1), waiter).await.unwrap().unwrap(), None);
    }
}

#[tokio::test(start_paused = true)]
async fn waiters_follow_a_policy_change() {
    for (new, is_allowed) in [
        (SLOTS.replace("= 2", "= 3"), true),
        (SLOTS.replace(", delay = '10s'", ""), false),
        (SLOTS.replace("'10s'", "'1ms'"), false),
        // A parked check cannot be resolved under another layout.
        (SLOTS.replace("delay", "mode = 'off', delay"), false),
        (SLOTS.replace("['team']", "['org', 'team']"), false),
    ] {
        let node = Node::new(SLOTS, false);
        node.acquire(Check { cost: 2, ..CHECK }).await;
        let waiter = node.start(CHECK).await;
        let loaded = LoadedPolicy::new(compile(&new), "a test".to_owned(), UtcTime::from_nanos(0));
        node.service.policy.store(Arc::new(loaded));
        let told = timeout(Duration::from_millis(50), waiter).await.expect(&new).unwrap();
        assert_eq!(told.is_some(), is_allowed, "{new}");
    }
}

#[tokio::test(start_paused = true)]
async fn one_key_gets_half_of_the_parking_slots() {
    let node = Node::new(SLOTS, false);
    node.acquire(Check { cost: 2, ..CHECK }).await;
    for _ in 0..300 {
        node.start(CHECK).await;
    }
    assert_eq!((node.waits().0, node.allows_and_denials()), (256, [1, 44]));
}
