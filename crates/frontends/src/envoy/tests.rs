//! Tests of Envoy calls on simulated time. Replies are compared with a simple model, and with the
//! documented results of envoyproxy/ratelimit's examples. Malformed input is covered too.

mod connections;

mod descriptors;

mod schema;

mod tokens;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use bytes::Bytes;
use proptest::prelude::*;
use prost::Message;
use tollkeeper_engine::key::Seed;
use tollkeeper_engine::table::DecisionClock;
use tollkeeper_engine::test_effort::test_effort;
use tollkeeper_engine::time::{Now, Timestamp, UtcTime};
use tollkeeper_import::{self as import, OverrunMode};
use tollkeeper_platform::clock::Clock;
use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_policy::{Context, Permissions, Policy, Source};
use tollkeeper_service::{ItemOutcome, LoadedPolicy, RequestBatch, Service, SharedDecider};

use super::grpc::{decode, frame, unframe};
use super::parse::{self, DescriptorAction};
use super::proto::{
    DescriptorEntry, RateLimitDescriptor, RateLimitOverride, RateLimitRequest, RateLimitResponse,
    ResponseCode, StringStruct, UInt64Value,
};
use super::{plan, reply, session};
use crate::access::Access;

/// A client of a service whose clock advances only when the test advances it.
struct TestClient {
    decider: Arc<SharedDecider>,
    nanos: u64,
}

impl TestClient {
    fn new(text: &str) -> Self {
        let seed = Seed::new([7; 16]);
        let policy = match Policy::compile(&[Source { name: "p", text }], &seed) {
            Ok(policy) => policy,
            Err(errors) => panic!("{errors}\n{text}"),
        };
        let loaded = LoadedPolicy::new(policy, "a test".to_owned(), UtcTime::from_nanos(0));
        let service = Service::new(10_000, 10, [9; 16], &seed, Clock::start(), loaded).unwrap();
        Self { decider: SharedDecider::new(Protocol::Envoy, &service), nanos: 1_000_000_000 }
    }

    /// Sends a call and returns the reply.
    fn call(&self, message: &RateLimitRequest) -> RateLimitResponse {
        let mut batch = RequestBatch::new(&self.decider);
        let loaded = Arc::clone(batch.loaded());
        let context = Context::default();
        let mut call = parse::parse_call(message, &loaded.policy, &context).unwrap();
        let outcomes =
            plan::add(&mut batch, &call, &Access::anonymous(Permissions::ALL), &context, None);
        let now = Now::new(
            Timestamp::from_nanos(self.nanos),
            UtcTime::from_nanos(1_714_752_000_000_000_000 + self.nanos),
        );
        batch.decide_at(&mut DecisionClock::new(|| now));
        let format = message.window_format();
        reply::build_response(&batch, call.handle, &outcomes, format, &mut call.warning).unwrap().0
    }

    /// Whether the whole call passed, and then each descriptor.
    fn check(&self, domain: &str, descriptors: &[&[(&str, &str)]]) -> Vec<bool> {
        let descriptors = descriptors.iter().map(|entries| descriptor(entries)).collect();
        let message = RateLimitRequest { domain: domain.to_owned(), descriptors, hits_addend: 0 };
        let response = self.call(&message);
        let all = [response.overall_code].into_iter();
        let codes = all.chain(response.statuses.iter().map(|status| status.code));
        codes.map(|code| code == ResponseCode::Ok as i32).collect()
    }

    /// How many of `times` calls with this descriptor pass.
    fn passes(&self, domain: &str, entries: &[(&str, &str)], times: usize) -> usize {
        (0..times).filter(|_| self.check(domain, &[entries])[0]).count()
    }
}

fn descriptor(entries: &[(&str, &str)]) -> RateLimitDescriptor {
    let entry = |(key, value): &(&str, &str)| DescriptorEntry {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Bytes::copy_from_slice(value.as_bytes()),
    };
    RateLimitDescriptor { entries: entries.iter().map(entry).collect(), ..Default::default() }
}

fn imported(yaml: &str) -> TestClient {
    let imported = import::envoy(yaml, OverrunMode::Deny).unwrap();
    TestClient::new(&imported.policy)
}

/// The engine decides once for each counter, so a free descriptor must not decide for the others.
#[test]
fn a_free_descriptor_does_not_free_others_on_its_counter() {
    let client = TestClient::new(
        "schema = 1\n[api.a.limit]\nl = { fixed = '1/min', cost.attr.kind = { free = 0, '*' = 1 } }",
    );
    let (free, paid): (&[_], &[_]) = (&[("kind", "free")], &[("kind", "paid")]);
    let calls: [&[_]; 4] = [&[free, paid], &[free, paid], &[paid, free], &[free, free]];
    assert_eq!(calls.map(|call| client.check("a", call)[0]), [true, false, false, true]);
}

/// Once, the entry `limit` was ignored beside `report`. So such a report charged other limits.
#[test]
fn a_report_can_name_its_limit() {
    let client = TestClient::new(
        "schema = 1\n[api.a.limit]\n\
         login = { on = '/login', per = ['ip'], sliding = '5/min', charge = 'reported' }\n\
         other = { per = ['ip'], sliding = '9/min', charge = 'reported' }\n",
    );
    let descriptors =
        vec![descriptor(&[("limit", "login"), ("ip", "192.0.2.1"), ("report", "true")])];
    let message = RateLimitRequest { domain: "a".to_owned(), descriptors, hits_addend: 0 };
    let mut batch = RequestBatch::new(&client.decider);
    let loaded = Arc::clone(batch.loaded());
    let call = parse::parse_call(&message, &loaded.policy, &Context::default()).unwrap();
    let report = call.descriptors[0].as_ref().unwrap();
    let values = report.values();
    let DescriptorAction::Amend(amend) = report.action else { panic!("{report:?}") };
    let index = batch.amend(call.handle, &report.part(&values), None, amend, None);
    batch.decide_at(&mut DecisionClock::new(Now::default));
    let ItemOutcome::Amended(1, [reading]) = batch.item(index).outcome() else {
        panic!("{:?}", batch.item(index).outcome());
    };
    assert_eq!((reading.limit(), reading.remaining()), (5, 4));
}

/// The examples in the README of envoyproxy/ratelimit, with its numbers and results.
mod reference {
    use super::*;

    #[test]
    fn examples_one_and_two_limit_by_value_and_by_nested_keys() {
        let client = imported(
            "domain: mongo_cps\ndescriptors:\n\
             - {key: database, value: users, rate_limit: {unit: second, requests_per_unit: 500}}\n\
             - {key: database, value: default, rate_limit: {unit: second, requests_per_unit: 500}}\n",
        );
        assert_eq!(client.passes("mongo_cps", &[("database", "users")], 520), 500);
        assert_eq!(client.passes("mongo_cps", &[("database", "default")], 520), 500);
        // A value without a rule is not limited.
        assert_eq!(client.passes("mongo_cps", &[("database", "other")], 520), 520);

        let client = imported(
            "domain: messaging\ndescriptors:\n\
             - key: message_type\n  value: marketing\n  descriptors:\n\
             \x20 - {key: to_number, rate_limit: {unit: day, requests_per_unit: 5}}\n\
             - {key: to_number, rate_limit: {unit: day, requests_per_unit: 100}}\n",
        );
        let marketing = |number| [("message_type", "marketing"), ("to_number", number)];
        assert_eq!(client.passes("messaging", &marketing("2061111111"), 9), 5);
        assert_eq!(client.passes("messaging", &marketing("2062222222"), 9), 5);
        assert_eq!(client.passes("messaging", &[("to_number", "2061111111")], 120), 100);
        // Both in one call: the call is denied if one of them is.
        let number = [("to_number", "2062222222")];
        let both: [&[(&str, &str)]; 2] = [&marketing("2062222222"), &number];
        assert_eq!(client.check("messaging", &both), [false, false, true]);
        let both: [&[(&str, &str)]; 2] = [&marketing("3"), &[("to_number", "3")]];
        assert_eq!(client.check("messaging", &both), [true, true, true]);
    }

    #[test]
    fn examples_three_and_four_use_the_best_match_of_the_same_depth() {
        let client = imported(
            "domain: edge_proxy_per_ip\ndescriptors:\n\
             - {key: remote_address, rate_limit: {unit: second, requests_per_unit: 10}}\n\
             - {key: remote_address, value: 50.0.0.5, rate_limit: {unit: second, requests_per_unit: 0}}\n",
        );
        let ip = |ip| [("remote_address", ip)];
        assert_eq!(client.passes("edge_proxy_per_ip", &ip("50.0.0.1"), 20), 10);
        assert_eq!(client.passes("edge_proxy_per_ip", &ip("50.0.0.2"), 20), 10);
        assert_eq!(client.passes("edge_proxy_per_ip", &ip("50.0.0.5"), 20), 0);

        let deep = [("key", "value"), ("subkey", "subvalue")];
        let client = imported(
            "domain: example4\ndescriptors:\n\
             - {key: key, value: value, rate_limit: {unit: second, requests_per_unit: 300}}\n",
        );
        assert_eq!(client.passes("example4", &deep, 320), 320);
        assert_eq!(client.passes("example4", &deep[..1], 320), 300);
        let client = imported(
            "domain: example4\ndescriptors:\n- key: key\n  value: value\n  descriptors:\n\
             \x20 - {key: subkey, rate_limit: {unit: second, requests_per_unit: 300}}\n",
        );
        assert_eq!(client.passes("example4", &deep, 320), 300);
        assert_eq!(client.passes("example4", &deep[..1], 320), 320);
    }

    #[test]
    fn examples_five_and_six_have_unlimited_and_shadow_rules() {
        let client = imported(
            "domain: internal\ndescriptors:\n\
             - {key: ldap, rate_limit: {unlimited: true}}\n\
             - {key: azure, rate_limit: {unit: minute, requests_per_unit: 100}}\n",
        );
        let call = |key| RateLimitRequest {
            domain: "internal".to_owned(),
            descriptors: vec![descriptor(&[(key, "x")])],
            hits_addend: 0,
        };
        let status = client.call(&call("ldap")).statuses.remove(0);
        assert_eq!((status.code, status.limit_remaining), (ResponseCode::Ok as i32, u32::MAX));
        assert_eq!(client.passes("internal", &[("azure", "x")], 120), 100);
        // A key without a rule has no limit to show.
        let status = client.call(&call("nobody")).statuses.remove(0);
        assert_eq!((status.limit_remaining, status.current_limit), (0, None));

        let client = imported(
            "domain: example6\ndescriptors:\n- key: service\n  descriptors:\n\
             \x20 - {key: user, value: user-a, shadow_mode: true, rate_limit: {unit: second, requests_per_unit: 10}}\n\
             \x20 - {key: user, value: user-b, rate_limit: {unit: second, requests_per_unit: 20}}\n",
        );
        let user = |user| [("service", "auth-service"), ("user", user)];
        assert_eq!(client.passes("example6", &user("user-a"), 50), 50);
        assert_eq!(client.passes("example6", &user("user-b"), 50), 20);
    }

    #[test]
    fn examples_seven_to_nine_have_names_values_and_patterns() {
        let yaml = "domain: example7\ndescriptors:\n\
             - key: key_1\n  value: value_1\n  descriptors:\n\
             \x20 - {key: user, value: bkthomps, rate_limit: {name: specific_limit, unit: second, requests_per_unit: 5}}\n\
             - key: key_2\n  value: value_2\n  descriptors:\n\
             \x20 - key: user\n    value: bkthomps\n    rate_limit: {replaces: [{name: specific_limit}], unit: second, requests_per_unit: 10}\n";
        let client = imported(yaml);
        let one = [("key_1", "value_1"), ("user", "bkthomps")];
        let two = [("key_2", "value_2"), ("user", "bkthomps")];
        assert_eq!(client.passes("example7", &one, 20), 5);
        assert_eq!(client.passes("example7", &two, 20), 10);
        // The second rule replaces the first in a call that has both descriptors.
        let call: [&[(&str, &str)]; 2] = [&one, &two];
        assert_eq!(client.check("example7", &call), [false, true, false]);
        let client = imported(yaml);
        for index in 0..11 {
            assert_eq!(client.check("example7", &call)[0], index < 10, "{index}");
        }
        assert_eq!(client.passes("example7", &one, 20), 5);
        assert_eq!(import::envoy(yaml, OverrunMode::Deny).unwrap().diagnostics, []);

        let client = imported(
            "domain: example8\ndescriptors:\n\
             - {key: key1, detailed_metric: true, rate_limit: {unit: minute, requests_per_unit: 10}}\n\
             - {key: key1, value: value1, rate_limit: {unit: minute, requests_per_unit: 20}}\n",
        );
        assert_eq!(client.passes("example8", &[("key1", "unspecified_value")], 30), 10);
        assert_eq!(client.passes("example8", &[("key1", "unspecified_value2")], 30), 10);
        assert_eq!(client.passes("example8", &[("key1", "value1")], 30), 20);

        let mut client = imported(
            "domain: example9\ndescriptors:\n\
             - {key: key1, value: value*, rate_limit: {unit: minute, requests_per_unit: 20}}\n",
        );
        assert_eq!(client.passes("example9", &[("key1", "value_1")], 30), 20);
        assert_eq!(client.passes("example9", &[("key1", "value_2")], 30), 20);
        assert_eq!(client.passes("example9", &[("key1", "other")], 30), 30);
        client.nanos += 60_000_000_000;
        assert_eq!(client.passes("example9", &[("key1", "value_1")], 30), 20);
    }
}

const POLICY: &str = "schema = 1
[api.a]
deny = [{ when = { team = 'banned' }, status = 403, code = 'banned' }]
[api.a.limit]
teams = { per = ['team'], fixed = '5/hour', missing = 'skip' }
users = { per = ['user'], fixed = '3/hour', missing = 'skip' }
";

/// One descriptor of a generated call: team, user, hits.
type TestDescriptor = (Option<u8>, Option<u8>, Option<u64>);

fn any_descriptor() -> impl Strategy<Value = TestDescriptor> {
    (prop::option::of(0_u8..4), prop::option::of(0_u8..3), prop::option::of(0_u64..4))
}

/// The used units of each counter. Only calls that pass are charged.
#[derive(Default)]
struct Model(BTreeMap<(&'static str, u8), u64>);

impl Model {
    /// Whether the whole call passes, and then each descriptor.
    fn call(&mut self, call: &[TestDescriptor]) -> Vec<bool> {
        let mut requested: BTreeMap<(&'static str, u8), u64> = BTreeMap::new();
        let charges_of = |&(team, user, hits): &TestDescriptor| {
            let team = team.map(|team| (("teams", team), hits.unwrap_or(1)));
            let user = user.map(|user| (("users", user), hits.unwrap_or(1)));
            [team, user]
        };
        for (counter, hits) in call.iter().flat_map(charges_of).flatten() {
            *requested.entry(counter).or_default() += hits;
        }
        let quota_of = |counter: &(&str, u8)| if counter.0 == "teams" { 5 } else { 3 };
        let fits = |counter: &(&'static str, u8)| {
            let used = self.0.get(counter).copied().unwrap_or_default();
            used + requested[counter] <= quota_of(counter)
        };
        // A rule bans team 3. Rules come before limits, so a call with this team is denied whatever
        // its counters say.
        let banned = |descriptor: &TestDescriptor| descriptor.0 == Some(3);
        let any_banned = call.iter().any(banned);
        let passes = |descriptor: &TestDescriptor| match any_banned {
            true => !banned(descriptor),
            false => {
                charges_of(descriptor).into_iter().flatten().all(|(counter, _)| fits(&counter))
            }
        };
        let each: Vec<bool> = call.iter().map(passes).collect();
        let all = each.iter().all(|passes| *passes);
        if all {
            for (counter, hits) in requested {
                *self.0.entry(counter).or_default() += hits;
            }
        }
        [all].into_iter().chain(each).collect()
    }
}

fn message(call: &[TestDescriptor]) -> RateLimitRequest {
    let descriptors = call.iter().map(|(team, user, hits)| {
        let teams = ["t0", "t1", "t2", "banned"];
        let users = ["u0", "u1", "u2"];
        let mut entries = vec![("other", "x")];
        entries.extend(team.map(|team| ("team", teams[usize::from(team)])));
        entries.extend(user.map(|user| ("user", users[usize::from(user)])));
        let hits_addend = hits.map(|value| UInt64Value { value });
        RateLimitDescriptor { hits_addend, ..descriptor(&entries) }
    });
    RateLimitRequest { domain: "a".to_owned(), descriptors: descriptors.collect(), hits_addend: 0 }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_effort(128, 60_000)))]

    /// All descriptors of a call pass and are charged, or none is charged.
    #[test]
    fn calls_agree_with_a_simple_model(
        calls in prop::collection::vec(prop::collection::vec(any_descriptor(), 1..5), 1..20),
    ) {
        let (client, mut model) = (TestClient::new(POLICY), Model::default());
        for call in &calls {
            let response = client.call(&message(call));
            let codes = response.statuses.iter().map(|status| status.code);
            let codes = [response.overall_code].into_iter().chain(codes);
            let found: Vec<bool> = codes.map(|code| code == ResponseCode::Ok as i32).collect();
            prop_assert_eq!(&found, &model.call(call), "{:?}", call);
        }
    }
}

/// `google.protobuf.Struct` with text values only.
#[derive(Clone, PartialEq, Message)]
struct Struct {
    #[prost(btree_map = "string, message", tag = "1")]
    fields: BTreeMap<String, Value>,
}

#[derive(Clone, PartialEq, Message)]
struct Value {
    #[prost(string, tag = "3")]
    text: String,
}

fn metadata(response: &RateLimitResponse) -> BTreeMap<String, String> {
    let texts: Struct = decode(response.dynamic_metadata.as_deref().unwrap_or_default()).unwrap();
    texts.fields.into_iter().map(|(name, value)| (name, value.text)).collect()
}

proptest! {
    #[test]
    fn a_text_struct_decodes_to_its_fields(
        texts in prop::collection::btree_map(".{0,9}", ".{0,200}", 0..6),
    ) {
        let mut put = StringStruct::default();
        texts.iter().for_each(|(name, text)| put.put(name, text));
        let dynamic_metadata = Some(put.into_bytes());
        prop_assert_eq!(metadata(&RateLimitResponse { dynamic_metadata, ..Default::default() }), texts);
    }
}

/// A call that uses every field.
fn full_call() -> Vec<u8> {
    let mut call = message(&[(Some(0), Some(1), Some(2)), (Some(2), None, None)]);
    call.hits_addend = 3;
    call.descriptors[0].limit =
        Some(RateLimitOverride { requests_per_unit: 9, unit: 2, unit_multiplier: None });
    call.descriptors[1].is_negative_hits = true;
    call.encode_to_vec()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_effort(512, 60_000)))]

    /// Any bytes get a reply or an error, and the next call works.
    #[test]
    fn any_bytes_get_a_reply_or_an_error(
        random in prop::collection::vec(any::<u8>(), 0..200),
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..6),
        cut in any::<prop::sample::Index>(),
        is_framed in any::<bool>(),
        method in 0_usize..3,
    ) {
        let mut changed = full_call();
        for (position, byte) in &changes {
            let position = position.index(changed.len());
            changed[position] = *byte;
        }
        changed.truncate(cut.index(changed.len() + 1));
        let client = TestClient::new(POLICY);
        let paths = [
            "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit",
            "/grpc.health.v1.Health/Check",
            "/",
        ];
        let access = Access::anonymous(Permissions::ALL);
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        for message in [random, changed, full_call()] {
            let mut body = vec![0];
            if is_framed {
                body.extend_from_slice(&(message.len() as u32).to_be_bytes());
            }
            body.extend_from_slice(&message);
            let body = body.into();
            let (path, from) = (paths[method], Ipv4Addr::LOCALHOST.into());
            let answer = session::dispatch(&client.decider, &access, from, path, &body, None, std::future::pending());
            let answer = runtime.block_on(answer);
            if let Ok(reply) = answer
                && method == 0
            {
                let response: RateLimitResponse = decode(unframe(&reply.body).unwrap()).unwrap();
                prop_assert_ne!(response.overall_code, ResponseCode::Unknown as i32);
                prop_assert_eq!(frame(&response), reply.body);
            }
        }
        let next = client.call(&message(&[(Some(1), None, Some(0))]));
        prop_assert_eq!(next.statuses.len(), 1);
    }
}
