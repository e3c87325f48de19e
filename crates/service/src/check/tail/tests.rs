//! Tests that a watcher's queue is bounded, and that every request is shown or counted as dropped.

use std::sync::Arc;

use proptest::prelude::*;
use tollkeeper_engine::key::Seed;
use tollkeeper_engine::table::DecisionClock;
use tollkeeper_engine::time::UtcTime;
use tollkeeper_platform::clock::Clock;
use tollkeeper_policy::{Request, Source};

use super::*;
use crate::observe::tail::{DroppedLines, TailEvent, TailQuery};
use crate::tests::moment;
use crate::{RequestBatch, Service, SharedDecider};

const POLICY: &str = "schema = 1
[api.a]
class.read = ['GET /a/:id', 'GET /b/{name}.json']
class.all = ['*']
limit.team = { per = ['team'], bucket = '1000000/s' }
limit.new = { on = ['GET /a/new', 'POST /a/*'], per = ['team'], bucket = '1000000/s' }
";

fn service() -> Arc<Service> {
    let seed = Seed::new([7; 16]);
    let policy = Policy::compile(&[Source { name: "p", text: POLICY }], &seed).unwrap();
    let loaded = LoadedPolicy::new(policy, "a test".to_owned(), UtcTime::from_nanos(0));
    Service::new(1000, 10, [9; 16], &seed, Clock::start(), loaded).unwrap()
}

fn check(decider: &Arc<SharedDecider>, [method, path, team]: [&str; 3], count: usize) {
    let mut batch = RequestBatch::new(decider);
    let loaded = Arc::clone(batch.loaded());
    let handle = loaded.policy.find_handle("a", None).unwrap();
    let values = [method, path, team].map(|value| Some(value.as_bytes()));
    for _ in 0..count {
        batch.check(handle, &Request { values: &values, costs: &[] }, Intent::Charge);
    }
    batch.decide_at(&mut DecisionClock::new(moment));
}

#[test]
fn a_watcher_that_does_not_read_holds_one_burst() {
    let service = service();
    let decider = SharedDecider::new(Protocol::Http, &service);
    let mut subscription = service.tail().subscribe(TailQuery::default()).unwrap();
    for _ in 0..30 {
        check(&decider, ["GET", "/", "t"], 100);
    }
    assert_eq!(subscription.poll_events().len(), 1000);
    assert_eq!(subscription.poll_dropped(), Some(DroppedLines { dropped: 2000, exact: true }));

    check(&decider, ["GET", "/", "t"], 100);
    assert_eq!(subscription.poll_events().len(), 50, "one poll adds a twentieth of the rate");
}

#[test]
fn the_watchers_are_bounded_and_end_with_their_subscriptions() {
    let service = service();
    assert!(!service.tail().is_watched());
    let subscribe = || service.tail().subscribe(TailQuery::default()).ok();
    let mut subscriptions: Vec<_> = core::iter::from_fn(subscribe).take(100).collect();
    assert_eq!(subscriptions.len(), 8);
    subscriptions.pop();
    assert!(subscribe().is_some() && service.tail().is_watched());
    subscriptions.clear();
    assert!(!service.tail().is_watched());
}

#[test]
fn a_line_has_the_most_specific_route() {
    let service = service();
    let decider = SharedDecider::new(Protocol::Http, &service);
    let mut subscription = service.tail().subscribe(TailQuery::default()).unwrap();
    for (method, path, route) in [
        ("GET", "/a/new?x=1", "GET /a/new"),
        ("HEAD", "//A/7/", "GET /a/:id"),
        ("POST", "/a/new", "POST /a/*"),
        ("GET", "/b/x.json", "GET /b/{name}.json"),
        ("GET", "/a/7/8", "*"),
        ("PUT", "/", "*"),
    ] {
        check(&decider, [method, path, "t"], 1);
        let [TailEvent::Request(line)] = &subscription.poll_events()[..] else { panic!("{path}") };
        assert_eq!(line.route.as_deref(), Some(route), "{method} {path}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(8))]

    #[test]
    fn each_matching_request_is_shown_or_counted(
        steps in prop::collection::vec((any::<bool>(), 0..600_usize, any::<bool>()), 1..10),
    ) {
        let service = service();
        let decider = SharedDecider::new(Protocol::Http, &service);
        let attributes = [("team".to_owned(), "wanted".to_owned())].into();
        let query = TailQuery { attributes, ..TailQuery::default() };
        let mut subscription = service.tail().subscribe(query).unwrap();

        let (mut expected, mut shown) = (0, 0);
        for (is_wanted, count, polls) in steps {
            check(&decider, ["GET", "/", if is_wanted { "wanted" } else { "other" }], count);
            expected += if is_wanted { count } else { 0 };
            shown += if polls { subscription.poll_events().len() } else { 0 };
        }
        shown += subscription.poll_events().len();
        let dropped = subscription.poll_dropped();
        prop_assert!(dropped.is_none_or(|lines| lines.exact));
        prop_assert_eq!(shown + dropped.map_or(0, |lines| lines.dropped as usize), expected);
    }
}
