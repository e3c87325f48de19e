//! Tests that a check without flags behaves like any other.

use tollkeeper_engine::test_effort::tiered;
use tollkeeper_platform::metrics::cells::OutcomeLabel;
use tollkeeper_service::LogEvent;

use super::*;

const POLICY: &str = "schema = 1
[api.a]
tiers = ['free', 'pro']
tier_default = 'free'
log_attrs = ['team']
deny = [{ when = { user = 'x' }, status = 403 }]
class.windows = ['GET /windows']
class.mixed = ['GET /mixed']
class.shadow = ['GET /shadow']
class.permits = ['GET /permits']
class.none = ['GET /none']
[api.a.limit]
windows = { on = 'windows', per = ['team'], fixed.tier = { free = '2/min, 5/day', pro = '4/min' } }
sliding = { on = 'mixed', per = ['team'], sliding = '4/min', charge = 'always' }
first = { on = 'mixed', per = ['team', 'user'], fixed = '3/min', align = 'first' }
month = { on = 'mixed', per = ['user'], meter = 'tokens', calendar = '9/month', notify = '50%' }
size = { on = 'mixed', meter = 'tokens', cap = 2 }
shadow = { on = 'shadow', per = ['user'], bucket = '1/min', mode = 'shadow' }
permits = { on = 'permits', per = ['team'], concurrent = 2, lease = '1min' }
[api.b]
tiers = ['free', 'pro']
tier_default = 'free'
class.several = ['GET /several']
class.bucket = ['GET /bucket']
class.sliding = ['GET /sliding']
[api.b.limit]
plan = { on = 'several', per = ['team'], fixed.tier = { free = '2/min, 5/day', pro = '4/min, 9/day' } }
days = { on = 'several', per = ['user'], meter = 'tokens', calendar = '6/day' }
most = { on = 'several', meter = 'tokens', cap.tier = { free = 1, pro = 2 } }
rate = { on = 'several', per = ['team'], sliding = '3/min', mode = 'shadow' }
bucket = { on = 'bucket', per = ['team'], bucket = '3/min' }
sliding = { on = 'sliding', per = ['team'], sliding = '3/min' }
";

/// A check. Its handle and its values are picked by number from those that there are.
#[derive(Clone, Debug)]
struct Picked {
    handle: prop::sample::Index,
    values: Vec<Option<prop::sample::Index>>,
    cost: Option<u64>,
}

fn picked() -> impl Strategy<Value = Picked> {
    let values = vec(option::weighted(0.95, any::<prop::sample::Index>()), 8);
    (any::<prop::sample::Index>(), values, option::weighted(0.3, 0..4u64))
        .prop_map(|(handle, values, cost)| Picked { handle, values, cost })
}

fn with_check(policy: &Policy, picked: &Picked, deadline: Option<u64>, f: impl FnOnce(Check)) {
    let handle = picked.handle.get(policy.handles());
    let values = handle.slots().iter().zip(&picked.values).map(|(slot, value)| {
        let choices: &[&str] = match &*slot.name {
            "method" => &["GET"],
            "path" => &["/windows", "/mixed", "/shadow", "/permits", "/bucket", "/sliding"],
            "tier" => &["free", "free", "pro", "pro", "unknown"],
            _ => &["1", "1", "1", "2", "2", "x"],
        };
        value.map(|value| value.get(choices).as_bytes())
    });
    let values: Vec<Option<&[u8]>> = values.collect();
    let costs: Vec<u64> = handle.meters().iter().filter_map(|_| picked.cost).collect();
    f(Check {
        intent: Intent::Charge,
        form: Form::TERSE,
        tied: false,
        no_forward: false,
        handle: handle.number(),
        layout: handle.layout(),
        id: None,
        deadline_nanos: deadline,
        costs: List::from(&costs[..]),
        values: Sparse::from(&values[..]),
    });
}

/// One read: the seconds before it, whether its checks are the items of a batch, and the checks.
type Read = (u64, bool, Vec<Picked>);

/// The replies, counts and log lines of a node that gets these reads.
fn run(reads: &[Read], keys_max: u64, deadline: Option<u64>) -> (Vec<u8>, Vec<u64>, Vec<LogEvent>) {
    let service = service_with(POLICY, keys_max);
    let (loaded, mut log) = (service.loaded_arc(), service.denials().take_receiver().unwrap());
    let (mut client, mut events) = (TestClient::new(&service), Vec::new());
    client.send(&hello());
    for (seconds, is_batch, checks) in reads {
        client.pass(seconds * 1_000_000_000);
        let mut input = Vec::new();
        if *is_batch {
            let mut batch = BatchRequest::begin(2, &mut input);
            for picked in checks {
                let push = |check: Check| batch.push(&Request::Check(check)).unwrap();
                with_check(&loaded.policy, picked, deadline, push);
            }
            batch.finish();
        } else {
            for (call, picked) in (2..).zip(checks) {
                let push = |check: Check| encode(&Request::Check(check), call, &mut input);
                with_check(&loaded.policy, picked, deadline, push);
            }
        }
        client.send(&input);
        events.extend(core::iter::from_fn(|| log.try_recv().ok()));
    }
    client.assert_replies();
    let mut counts = OutcomeLabel::ALL.map(|label| service.cells().total_checks(label)).to_vec();
    for limit in loaded.policy.handles().iter().flat_map(|handle| handle.limits()) {
        let cells = client.workspace.decider.cells.limit(limit.id.0);
        counts.extend(
            [&cells.allow, &cells.deny, &cells.shadow_deny, &cells.units].map(|cell| cell.count()),
        );
    }
    (client.out, counts, events)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(tiered(24, 128, 128)))]

    #[test]
    fn a_distant_deadline_changes_nothing(
        reads in vec((0..50u64, any::<bool>(), vec(picked(), 1..60)), 1..6),
        keys_max in prop_oneof![3 => Just(1000), 1 => 5..20u64],
    ) {
        let (without, with) = (run(&reads, keys_max, None), run(&reads, keys_max, Some(u64::MAX)));
        prop_assert_eq!(without_log_position(&without.0), without_log_position(&with.0));
        prop_assert_eq!(without, with);
    }
}

/// Sends a check without flags to the API `a`, with `day` as every value. Returns the binding limit.
fn check_without_flags(client: &mut TestClient, service: &Service, day: &str) -> Option<u16> {
    let loaded = service.loaded();
    let handle = loaded.policy.find_handle("a", None).unwrap();
    let values = vec![Some(day.as_bytes()); handle.slots().len()];
    let check = Check {
        intent: Intent::Charge,
        form: Form::TERSE,
        tied: false,
        no_forward: false,
        handle: handle.number(),
        layout: handle.layout(),
        id: None,
        deadline_nanos: None,
        costs: List::EMPTY,
        values: Sparse::from(&values[..]),
    };
    reply_to(client, &Request::Check(check), |response| match response {
        Response::Check(answer) => answer.terse.binding,
        other => panic!("{other:?}"),
    })
}

#[test]
fn a_limit_that_a_check_does_not_charge_can_be_binding() {
    let limit = "limit.l = { fixed = '5/min', cost.attr.day = { '1' = 0, '*' = 1 } }";
    let service = service_with(&format!("schema = 1\n[api.a]\n{limit}"), 1000);
    let mut client = TestClient::new(&service);
    client.send(&hello());
    assert_eq!(check_without_flags(&mut client, &service, "1"), Some(0));
}

#[test]
fn a_check_is_billed_to_the_window_of_its_own_anchor() {
    let limit = "limit.l = { calendar = '9/month', anchor = 'attr.day', keep = '400day' }";
    let service = service_with(&format!("schema = 1\n[api.a]\n{limit}"), 1000);
    let mut client = TestClient::new(&service);
    client.pass(100 * 86_400 * 1_000_000_000);
    client.send(&hello());
    for day in ["1", "15", "1", "15"] {
        check_without_flags(&mut client, &service, day);
    }

    let totals = service.state().totals().snapshot();
    let all = totals.customers().flat_map(|(_, customer)| customer.totals.iter());
    assert_eq!(all.map(|total| total.units).collect::<Vec<_>>(), [2, 2]);
}
