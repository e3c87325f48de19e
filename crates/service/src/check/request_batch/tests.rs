//! Tests that batches are decided in order and keep their outcomes, on a standalone node and in a
//! cluster, and that they produce the right metrics and logs.

use std::net::Ipv4Addr;

use tollkeeper_engine::billing::totals::{Span, TotalsEvent, from_epoch_secs, to_epoch_secs};
use tollkeeper_engine::charge::{Amend, CHARGES_MAX, Charge, LimitId};
use tollkeeper_engine::decision::{Refusal, Verdict};
use tollkeeper_engine::key::Seed;
use tollkeeper_engine::local::UnchargedReason;
use tollkeeper_engine::quota::Quota;
use tollkeeper_engine::table::DecisionClock;
use tollkeeper_engine::time::{Nanos, Now, UtcTime};
use tollkeeper_platform::clock::Clock;
use tollkeeper_platform::metrics::cells::{self, Protocol};
use tollkeeper_policy::{Policy, RenderedReply, Request, RequestPart, Source};

use super::*;
use crate::observe::denial_log::Cause;
use crate::tests::{Log, moment};
use crate::{
    AuditEntry, Author, CheckError, Denial, DeniedBy, Intent, ItemOutcome, LoadedPolicy, LogEvent,
    Service,
};

const POLICY: &str = "schema = 1
[api.a]
class.all = ['GET *']
[api.a.limit]
team = { on = 'all', per = ['team'], bucket = '3/min' }
slots = { on = 'all', per = ['user'], concurrent = 2, lease = '1min', missing = 'skip' }
";

fn service() -> Arc<Service> {
    service_of(POLICY)
}

fn service_of(text: &str) -> Arc<Service> {
    let seed = Seed::new([7; 16]);
    let policy = Policy::compile(&[Source { name: "p", text }], &seed).unwrap();
    let loaded = LoadedPolicy::new(policy, "a test".to_owned(), UtcTime::from_nanos(0));
    Service::new(1000, 10, [9; 16], &seed, Clock::start(), loaded).unwrap()
}

fn decider(service: &Arc<Service>) -> Arc<SharedDecider> {
    SharedDecider::new(Protocol::Admin, service)
}

fn decide(batch: &mut RequestBatch, nanos: u64) {
    let now = Now::new(
        Timestamp::from_nanos(nanos),
        UtcTime::from_nanos(1_714_752_900_000_000_000 + nanos),
    );
    batch.decide_at(&mut DecisionClock::new(|| now));
}

fn check(batch: &mut RequestBatch, team: &[u8], user: Option<&[u8]>, intent: Intent) -> usize {
    let loaded = Arc::clone(batch.loaded());
    let handle = loaded.policy.find_handle("a", Some("all")).unwrap();
    let mut values = vec![None; handle.slots().len()];
    values[handle.slot("team").unwrap()] = Some(team);
    values[handle.slot("user").unwrap()] = user;
    batch.check(handle, &Request { values: &values, costs: &[] }, intent)
}

fn verdict(batch: &RequestBatch, index: usize) -> Verdict {
    match batch.item(index).outcome() {
        ItemOutcome::Decided { decision, .. } => decision.verdict,
        other => panic!("{other:?}"),
    }
}

#[test]
fn outcomes_stay_while_another_batch_is_decided() {
    let service = service();
    let decider = decider(&service);
    let (mut one, mut two) = (RequestBatch::new(&decider), RequestBatch::new(&decider));
    let first: Vec<usize> = (0..5).map(|_| check(&mut one, b"t", None, Intent::Charge)).collect();
    let peeked = check(&mut two, b"t", None, Intent::Peek);
    decide(&mut one, 1_000_000_000);
    decide(&mut two, 1_000_000_000);
    let verdicts: Vec<Verdict> = first.iter().map(|index| verdict(&one, *index)).collect();
    use Verdict::{Allow, Deny};
    assert_eq!(verdicts, [Allow, Allow, Allow, Deny, Deny]);
    assert_eq!(verdict(&two, peeked), Deny);
    let left = |index| match one.item(index).outcome() {
        ItemOutcome::Decided { readings: [reading], limits: [_], .. } => reading.remaining(),
        other => panic!("{other:?}"),
    };
    assert_eq!(first.iter().map(|index| left(*index)).collect::<Vec<_>>(), [2, 1, 0, 0, 0]);
    let mut rendered = RenderedReply::default();
    one.render(first[4], &mut rendered).unwrap();
    assert_eq!(rendered.status(), 429);
    one.render(first[0], &mut rendered).unwrap();
    assert_eq!(rendered.status(), 200);
}

/// The log applies a request that the node has decided locally, and the node never learns the
/// outcome.
#[tokio::test(start_paused = true)]
async fn a_request_whose_outcome_never_comes_is_not_charged_again() {
    let service = service_of(&POLICY.replace("bucket = '3/min'", "calendar = '3/day'"));
    let (log, decider) = (Log::decides_for(&service), decider(&service));
    tokio::spawn(crate::check::run_flusher(Arc::downgrade(&service)));
    log.pause();
    let mut batch = RequestBatch::new(&decider);
    let index = check(&mut batch, b"t", None, Intent::Charge);
    batch.respond_before(decider.cluster_time().after(Nanos::from_millis(20)));
    batch.decide().await;
    assert_eq!(
        (verdict(&batch, index), service.local_fallback().stats().allowed),
        (Verdict::Allow, 1)
    );

    log.lose_replies();
    log.resume();
    tokio::time::sleep(Duration::from_secs(1)).await;
    let mut batch = RequestBatch::new(&decider);
    let index = check(&mut batch, b"t", None, Intent::Peek);
    batch.decide().await;
    let ItemOutcome::Decided { readings: [reading], .. } = batch.item(index).outcome() else {
        panic!()
    };
    assert_eq!((reading.fill.used(), log.batches()), (Some(1), 1));
    assert_eq!(
        service.local_fallback().stats().uncharged[UnchargedReason::UnknownOutcome as usize],
        1
    );
}

/// Returns the gaps that a check with an unknown outcome leaves on a limit with these `settings`, if
/// the system clock reads `served_at`.
async fn gaps_of_outdated_node(settings: &str, is_catching_up: bool, served_at: u32) -> Vec<Span> {
    let limit = format!("calendar = '3/day', keep = '9day', {settings}");
    let service = service_of(&POLICY.replace("bucket = '3/min'", &limit));
    let (log, decider) = (Log::decides_for(&service), decider(&service));
    log.set_system_clock(from_epoch_secs(served_at));
    log.set_catching_up(is_catching_up);
    log.pause();
    let mut batch = RequestBatch::new(&decider);
    check(&mut batch, b"t", None, Intent::Charge);
    batch.respond_before(decider.cluster_time().after(Nanos::from_secs(60)));
    batch.decide().await;

    // The node installs a snapshot that may contain the check.
    service.clock.sync_to_entry(Now { utc: from_epoch_secs(served_at), ..moment() });
    log.lose_replies();
    tokio::time::sleep(Duration::from_secs(1)).await;
    let mut gaps = Vec::new();
    for stored in service.deferred_writes().drain() {
        let mut events = &stored.payload[..];
        while let Some(event) = TotalsEvent::decode(&mut events) {
            if let TotalsEvent::Gap(_, gap) = event {
                gaps.push(gap.span);
            }
        }
    }
    gaps
}

/// Regression: a node that was catching up dated its gaps by its outdated state, so that they missed
/// their requests.
#[tokio::test(start_paused = true)]
async fn a_gap_has_the_time_of_its_request() {
    let modes = ["local", "deny", "allow"].map(|mode| format!("when_unavailable = '{mode}'"));
    for settings in modes.iter().map(String::as_str).chain(["mode = 'off'"]) {
        for lag in [120, 3600, 86_400] {
            let served_at = to_epoch_secs(moment().utc) + lag;
            let gaps = gaps_of_outdated_node(settings, true, served_at).await;
            let case = format!("{settings}, {lag} s behind: {gaps:?}");
            assert!(gaps.iter().any(|gap| gap.covers(Span::at(served_at))), "{case}");
            assert!(lag == 86_400 || gaps.iter().all(|gap| gap.from == served_at), "{case}");
        }
    }

    // The time also moves backwards while a node catches up after a partition.
    for lag in [120, 3600] {
        let served_at = to_epoch_secs(moment().utc) + lag;
        let gaps = gaps_of_outdated_node(&modes[0], false, served_at).await;
        assert!(gaps.iter().any(|gap| gap.covers(Span::at(served_at))), "{lag}: {gaps:?}");
    }
}

/// Regression: nothing resubmitted a stale batch once its caller had disconnected.
#[tokio::test(start_paused = true)]
async fn an_adjustment_outlasts_its_caller_and_a_stale_batch() {
    let policy = POLICY.replace("bucket = '3/min'", "calendar = '9/day'");
    let service = service_of(&policy);
    let (log, decider) = (Log::decides_for(&service), decider(&service));
    log.pause();
    let mut batch = RequestBatch::new(&decider);
    let loaded = Arc::clone(batch.loaded());
    let handle = loaded.policy.find_handle("a", Some("all")).unwrap();
    let mut values = vec![None; handle.slots().len()];
    values[handle.slot("team").unwrap()] = Some(&b"t"[..]);
    let part = RequestPart { request: Request { values: &values, costs: &[] }, limits: None };
    batch.amend(handle, &part, None, Amend::Add(4), None);
    check(&mut batch, b"other", Some(b"u"), Intent::Charge);
    assert!(tokio::time::timeout(Duration::from_millis(1), batch.decide()).await.is_err());
    drop(batch);

    crate::tests::reload(&service, &policy.replace("9/day", "10/day"));
    log.resume();
    tokio::time::sleep(Duration::from_secs(1)).await;
    let mut batch = RequestBatch::new(&decider);
    let index = check(&mut batch, b"t", Some(b"u"), Intent::Peek);
    batch.decide().await;
    let ItemOutcome::Decided { readings, .. } = batch.item(index).outcome() else { panic!() };
    let mut remaining: Vec<u64> = readings.iter().map(|reading| reading.remaining()).collect();
    remaining.sort_unstable();
    assert_eq!(remaining, [2, 6], "both permits are free, and 4 of 10 units are used");
}

#[test]
fn each_operation_has_its_outcome() {
    let service = service();
    let decider = decider(&service);
    let mut batch = RequestBatch::new(&decider);
    let held = check(&mut batch, b"t", Some(b"u"), Intent::Charge);
    let quota = Quota::bucket(1, Nanos::from_secs(60), 5).unwrap();
    let charge = Charge::new(service.inline().bucket.key_of_one(b"k"), quota, 2, LimitId::INLINE);
    let inline = batch.inline(&[charge], Intent::Charge);
    let refund = batch.amend_inline(charge, Amend::Subtract(1), None);
    let loaded = Arc::clone(batch.loaded());
    let handle = loaded.policy.find_handle("a", Some("all")).unwrap();
    let missing = batch.check(handle, &Request::default(), Intent::Charge);
    let part = RequestPart { request: Request::default(), limits: None };
    let without_key = batch.amend(handle, &part, None, Amend::Add(1), None);
    assert!(matches!(batch.item(held).outcome(), ItemOutcome::Pending));
    decide(&mut batch, 1_000_000_000);

    let ItemOutcome::Decided { decision, .. } = batch.item(held).outcome() else { panic!() };
    let permit = decision.permit.unwrap().id;
    let ItemOutcome::Decided { readings: [reading], limits: [], .. } = batch.item(inline).outcome()
    else {
        panic!()
    };
    assert_eq!(reading.remaining(), 3);
    let ItemOutcome::Amended(1, [reading]) = batch.item(refund).outcome() else { panic!() };
    assert_eq!(reading.remaining(), 4);
    assert!(matches!(batch.item(missing).outcome(), ItemOutcome::Failed(CheckError::Resolve(_))));
    assert!(matches!(
        batch.item(without_key).outcome(),
        ItemOutcome::Failed(CheckError::Resolve(_))
    ));
    assert!(batch.render(inline, &mut RenderedReply::default()).is_none());

    let mut batch = RequestBatch::new(&decider);
    let renewed = batch.renew(permit, Some(Nanos::from_secs(5)));
    let wrong = batch.renew(permit, Some(Nanos::new(1)));
    let (released, again) = (batch.release(permit), batch.release(permit));
    decide(&mut batch, 2_000_000_000);
    assert!(
        matches!(batch.item(renewed).outcome(), ItemOutcome::Renewed(Some(span)) if span.get() == 5_000_000_000)
    );
    assert!(matches!(batch.item(wrong).outcome(), ItemOutcome::BadLease(_)));
    assert!(matches!(batch.item(released).outcome(), ItemOutcome::Released(1)));
    assert!(matches!(batch.item(again).outcome(), ItemOutcome::Released(0)));
    assert_eq!(service.cells().checks(0, cells::OutcomeLabel::Deny), 1);
}

/// Regression: the metric had no durations of requests that waited for the cluster's log.
#[tokio::test]
async fn the_durations_of_all_requests_are_counted() {
    for is_clustered in [false, true] {
        let service = service();
        let _log = is_clustered.then(|| Log::decides_for(&service));
        let mut batch = RequestBatch::new(&decider(&service));
        check(&mut batch, b"t", None, Intent::Charge);
        check(&mut batch, b"t", None, Intent::Peek);
        batch.decide().await;
        assert_eq!(service.cells().durations(Protocol::Admin).iter().sum::<u64>(), 2);
    }
}

/// Once, an Envoy request of 32 descriptors with eight limits each became a log entry that no node
/// could apply.
#[tokio::test]
async fn a_check_with_too_many_charges_is_refused_before_it_reaches_the_log() {
    let service = service();
    let log = Log::decides_for(&service);
    let mut batch = RequestBatch::new(&decider(&service));
    let loaded = Arc::clone(batch.loaded());
    let handle = loaded.policy.find_handle("a", Some("all")).unwrap();
    let values = vec![Some(&b"x"[..]); handle.slots().len()];
    let request = Request { values: &values, costs: &[] };
    let parts = vec![RequestPart { request, limits: None }; CHARGES_MAX / 2 + 1];
    let index = batch.check_together(handle, &parts, Intent::Charge);
    batch.decide().await;
    assert_eq!(log.batches(), 0);
    let (ItemOutcome::FailedOpen(error) | ItemOutcome::Failed(error)) = batch.item(index).outcome()
    else {
        panic!()
    };
    let CheckError::Refused(Refusal::TooManyCharges { found }) = error else { panic!("{error:?}") };
    assert_eq!(found, CHARGES_MAX + 2);
}

const LOGGED: &str = "schema = 1
[api.a]
log_attrs = ['team']
deny = [{ when = { team = 'banned' }, code = 'banned' }, { when = { team = 'gone' } }]
bypass = [{ when = { team = 'staff' }, code = 'staff' }]
[api.a.limit]
one = { on = '/one', per = ['team'], bucket = '1/min' }
trial = { on = '/trial', per = ['team'], bucket = '1/min', mode = 'shadow' }
";

/// The events since the last call: the cause, and what the log line would show.
fn logged(events: &mut tokio::sync::mpsc::Receiver<LogEvent>) -> Vec<(Cause, String)> {
    let mut lines = Vec::new();
    while let Ok(event) = events.try_recv() {
        let LogEvent::Denied(Denial { cause, by }) = event else { panic!("{event:?}") };
        lines.push((
            cause,
            match by {
                DeniedBy::Policy { api, name, attributes, .. } => {
                    format!("{api} {name} {attributes:?}")
                }
                DeniedBy::Inline(reading) => format!("{:?} {}", reading.quota.kind(), reading.cost),
            },
        ));
    }
    lines
}

/// Peeks and allowed requests are never logged.
#[test]
fn each_limit_and_each_rule_logs_one_denial_a_second() {
    let service = service_of(LOGGED);
    let (decider, mut events) = (decider(&service), service.denials().take_receiver().unwrap());
    let quota = Quota::bucket(1, Nanos::from_secs(60), 1).unwrap();
    let key = service.inline().bucket.key_of_one(b"k");
    let charge = Charge::new(key, quota, 2, LimitId::INLINE);
    let send = |nanos: u64, requests: &[(&str, &str)], intent: Intent| {
        let mut batch = RequestBatch::new(&decider);
        let loaded = Arc::clone(batch.loaded());
        let handle = loaded.policy.find_handle("a", None).unwrap();
        let team = handle.slot("team").unwrap();
        for (path, team_name) in requests {
            let mut values = vec![None; handle.slots().len()];
            (values[0], values[1]) = (Some(&b"GET"[..]), Some(path.as_bytes()));
            values[team] = Some(team_name.as_bytes());
            batch.check(handle, &Request { values: &values, costs: &[] }, intent);
        }
        batch.inline(&[charge], intent);
        decide(&mut batch, nanos);
    };
    let limit = |name: &str| {
        let loaded = service.policy.load();
        loaded.policy.limits().iter().find(|limit| *limit.name == *name).unwrap().id
    };
    let (one, trial) = (Cause::Limit(limit("one")), Cause::Shadow(limit("trial")));
    let inline = Cause::Limit(LimitId::INLINE);
    let all = [
        ("/one", "t"),
        ("/one", "t"),
        ("/trial", "t"),
        ("/trial", "t"),
        ("/one", "banned"),
        ("/one", "gone"),
        ("/one", "staff"),
        ("/one", "banned"),
        ("/trial", "t"),
        ("/one", "u"),
    ];
    let first: Vec<(Cause, String)> = vec![
        (one, "a one [(\"team\", \"t\")]".into()),
        (trial, "a trial [(\"team\", \"t\")]".into()),
        (Cause::Rule(0), "a banned [(\"team\", \"banned\")]".into()),
        (Cause::Rule(1), "a #2 [(\"team\", \"gone\")]".into()),
        (inline, "Bucket 2".into()),
    ];
    send(1_000_000_000, &all, Intent::Peek);
    assert_eq!(logged(&mut events), []);
    send(1_000_000_000, &all, Intent::Charge);
    assert_eq!(logged(&mut events), first);
    send(1_999_999_999, &all, Intent::Charge);
    assert_eq!(logged(&mut events), []);
    send(2_000_000_000, &all, Intent::Charge);
    assert_eq!(logged(&mut events), first);
    // The log lines say how many denials they stand for, and compute it from these counts.
    let count =
        |cell: &dyn Fn(&cells::WorkerCells) -> u64| decider.with(|decider| cell(&decider.cells));
    assert_eq!(count(&|worker| worker.rule(0).count()), 6);
    assert_eq!(count(&|worker| worker.rule(1).count()), 3);
    assert_eq!(count(&|worker| worker.rule(2).count()), 3);
    assert_eq!(count(&|worker| worker.limit(limit("trial").0).shadow_deny.count()), 8);
    assert_eq!(count(&|worker| worker.limit(limit("trial").0).deny.count()), 0);
}

/// If one of several requests that are checked together is denied, the log line shows that one.
#[test]
fn the_log_shows_which_of_several_requests_was_denied() {
    let service = service_of(LOGGED);
    let (decider, mut events) = (decider(&service), service.denials().take_receiver().unwrap());
    let send = |nanos: u64, requests: &[(&str, &str)]| {
        let mut batch = RequestBatch::new(&decider);
        let loaded = Arc::clone(batch.loaded());
        let handle = loaded.policy.find_handle("a", None).unwrap();
        let team = handle.slot("team").unwrap();
        let values: Vec<Vec<Option<&[u8]>>> = requests
            .iter()
            .map(|(path, team_name)| {
                let mut values = vec![None; handle.slots().len()];
                (values[0], values[1]) = (Some(&b"GET"[..]), Some(path.as_bytes()));
                values[team] = Some(team_name.as_bytes());
                values
            })
            .collect();
        let parts: Vec<RequestPart<'_>> = values
            .iter()
            .map(|values| RequestPart { request: Request { values, costs: &[] }, limits: None })
            .collect();
        batch.check_together(handle, &parts, Intent::Charge);
        decide(&mut batch, nanos);
    };
    let names = |lines: Vec<(Cause, String)>| -> Vec<String> {
        lines.into_iter().map(|(_, name)| name).collect()
    };
    send(1_000_000_000, &[("/one", "t"), ("/trial", "u"), ("/one", "banned")]);
    assert_eq!(names(logged(&mut events)), ["a banned [(\"team\", \"banned\")]"]);
    send(1_000_000_000, &[("/one", "t"), ("/trial", "u")]);
    assert_eq!(names(logged(&mut events)), [""; 0]);
    send(1_000_000_000, &[("/one", "v"), ("/trial", "u")]);
    assert_eq!(names(logged(&mut events)), ["a trial [(\"team\", \"u\")]"]);
    send(3_000_000_000, &[("/one", "w"), ("/one", "t"), ("/trial", "u")]);
    assert_eq!(
        names(logged(&mut events)),
        ["a one [(\"team\", \"t\")]", "a trial [(\"team\", \"u\")]"]
    );
}

/// A check that lacks an attribute is denied, counted and logged once a second. If only a limit in
/// shadow mode needs the attribute, the check passes, and the log says what the limit would do.
#[test]
fn a_check_without_a_needed_attribute_is_denied_and_logged() {
    let text = POLICY.replace("missing = 'skip'", "mode = 'shadow'");
    let text = text.replace("[api.a]", "[api.a]\nlog_attrs = ['team']");
    let service = service_of(&text);
    let (decider, mut events) = (decider(&service), service.denials().take_receiver().unwrap());
    let send = |nanos: u64, values: &[(&str, &str)], intent| {
        let mut batch = RequestBatch::new(&decider);
        let loaded = Arc::clone(batch.loaded());
        let handle = loaded.policy.find_handle("a", Some("all")).unwrap();
        let value =
            |name: &str| values.iter().find(|pair| pair.0 == name).map(|pair| pair.1.as_bytes());
        let values: Vec<_> = handle.slots().iter().map(|slot| value(&slot.name)).collect();
        let index = batch.check(handle, &Request { values: &values, costs: &[] }, intent);
        decide(&mut batch, nanos);
        match batch.item(index).outcome() {
            ItemOutcome::Decided { decision, .. } => decision.verdict == Verdict::Allow,
            ItemOutcome::Failed(CheckError::Resolve(_)) => false,
            other => panic!("{other:?}"),
        }
    };
    let mut lines = || -> Vec<(String, Option<String>, usize)> {
        let events = std::iter::from_fn(|| events.try_recv().ok());
        let line = |event| match event {
            LogEvent::Denied(Denial {
                by: DeniedBy::Policy { name, missing, attributes, .. },
                ..
            }) => (name, missing, attributes.len()),
            other => panic!("{other:?}"),
        };
        events.map(line).collect()
    };
    let missing = |limit: &str, attribute: &str, logged| {
        vec![(limit.to_owned(), Some(attribute.to_owned()), logged)]
    };
    assert!(!send(1_000_000_000, &[("user", "u")], Intent::Peek));
    assert_eq!(lines(), []);
    for nanos in [1_000_000_000, 1_999_999_999] {
        assert!(!send(nanos, &[("user", "u")], Intent::Charge));
    }
    assert_eq!(lines(), missing("team", "team", 0));
    for nanos in [2_000_000_000, 2_000_000_001] {
        assert!(send(nanos, &[("team", "t")], Intent::Charge));
    }
    assert_eq!(lines(), missing("slots", "user", 1));

    let loaded = service.policy.load();
    let handle = loaded.policy.find_handle("a", None).unwrap();
    let number_of = |name| handle.slots()[handle.slot(name).unwrap()].metric_id;
    let denied = |name| service.cells().sum(|worker| worker.rule(number_of(name)));
    assert_eq!([denied("team"), denied("user")], [2, 0]);
    assert_eq!(
        service.denials().last_missing(number_of("team")).unwrap().as_nanos(),
        1_000_000_000
    );
    assert_eq!(service.denials().last_missing(number_of("user")), None);
    let slots = loaded.policy.limits().iter().find(|limit| *limit.name == *"slots").unwrap().id;
    assert_eq!(service.cells().sum(|worker| &worker.limit(slots.0).shadow_deny), 2);
}

/// Once, a report without an attribute of its limit was refused, but neither counted nor logged. So
/// nobody saw that failed logins were not counted.
#[test]
fn a_report_without_a_needed_attribute_is_counted_and_logged() {
    let service = service_of(
        "schema = 1\n[api.a]\nlog_attrs = ['ip']\n[api.a.limit]\n\
         login = { per = ['user'], sliding = '5/min', charge = 'reported' }\n",
    );
    let (decider, mut events) = (decider(&service), service.denials().take_receiver().unwrap());
    let loaded = service.policy.load();
    let handle = loaded.policy.find_handle("a", None).unwrap();
    let mut values = [Some(&b"GET"[..]); 4];
    values[handle.slot("user").unwrap()] = None;
    let mut batch = RequestBatch::new(&decider);
    let request = Request { values: &values, costs: &[] };
    let reported =
        batch.amend(handle, &RequestPart { request, limits: None }, None, Amend::AddCost, None);
    decide(&mut batch, 1_000_000_000);
    assert!(matches!(batch.item(reported).outcome(), ItemOutcome::Failed(CheckError::Resolve(_))));
    let metric_id = handle.slots()[handle.slot("user").unwrap()].metric_id;
    assert_eq!(service.cells().sum(|worker| worker.rule(metric_id)), 1);
    let logged = events.try_recv();
    let Ok(LogEvent::Denied(Denial { by: DeniedBy::Policy { missing, attributes, .. }, .. })) =
        logged
    else {
        panic!("{logged:?}");
    };
    assert_eq!((missing.as_deref(), attributes.len()), (Some("user"), 1));
}

/// Once, only changes over the binary protocol were logged, and before they were decided.
#[tokio::test]
async fn each_change_of_counters_is_logged_with_its_outcome() {
    for is_clustered in [false, true] {
        let service = service_of(LOGGED);
        let _log = is_clustered.then(|| Log::decides_for(&service));
        let mut batch = RequestBatch::new(&decider(&service));
        let by = Author { principal: "ops".into(), address: Ipv4Addr::LOCALHOST.into() };
        batch.set_author(by.clone());
        let loaded = Arc::clone(batch.loaded());
        let handle = loaded.policy.find_handle("a", None).unwrap();
        let mut values = vec![None; handle.slots().len()];
        (values[0], values[1]) = (Some(&b"GET"[..]), Some(&b"/one"[..]));
        let mut amend = |values: &[_], amend| {
            let request = Request { values, costs: &[] };
            batch.amend(handle, &RequestPart { request, limits: None }, None, amend, None);
        };
        // Lacks the attribute.
        amend(&values, Amend::Add(1));
        values[handle.slot("team").unwrap()] = Some(b"t");
        amend(&values, Amend::Add(1));
        // Reports a request, which is no change.
        amend(&values, Amend::AddCost);
        let quota = Quota::bucket(1, Nanos::from_secs(60), 5).unwrap();
        let key = service.inline().bucket.key_of_one(b"k");
        batch.amend_inline(Charge::new(key, quota, 0, LimitId::INLINE), Amend::Set(0), None);
        batch.decide().await;
        let audit_entry = |what: &str, before: &str, after: &str| {
            let [what, before, after] = [what, before, after].map(str::to_owned);
            AuditEntry { author: by.clone(), what, before, after }
        };
        let expected = [
            audit_entry("counters of a team=\"t\"", "1 of 1 left", "0 of 1 left"),
            audit_entry("counter of an inline limit", "unused", "unused"),
        ];
        assert_eq!(service.audit().drain(), expected);
    }
}
