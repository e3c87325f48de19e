//! Tests of limits on LLM tokens, as Envoy Gateway and Kuadrant use them.

use tollkeeper_service::fuzz::block_on;

use super::super::grpc::{self, CallError};
use super::super::kuadrant;
use super::super::proto::{
    CommitRequest, CommitResponse, Duration, ReserveRequest, ReserveResponse, Unit,
};
use super::*;

const DOMAIN: &str = "default/ai";

const OK: i32 = ResponseCode::Ok as i32;

fn client(settings: &str) -> TestClient {
    TestClient::new(&format!(
        "schema = 1\n[api.default_ai.limit]\n\
         tokens = {{ per = ['user'], fixed = '100/hour', align = 'first'{settings} }}\n"
    ))
}

fn user() -> Vec<RateLimitDescriptor> {
    vec![descriptor(&[("user", "u")])]
}

fn charge(value: u64, limit: Option<(u32, Unit)>) -> RateLimitRequest {
    let mut descriptors = user();
    descriptors[0].hits_addend = Some(UInt64Value { value });
    descriptors[0].limit = limit.map(|(requests_per_unit, unit)| RateLimitOverride {
        requests_per_unit,
        unit: unit as i32,
        unit_multiplier: None,
    });
    RateLimitRequest { domain: DOMAIN.to_owned(), descriptors, hits_addend: 0 }
}

impl TestClient {
    /// Sends a call on real time.
    pub(super) fn send<R: Message + Default>(
        &self,
        (path, permissions, late_at): (&str, Permissions, Option<Timestamp>),
        message: &impl Message,
    ) -> Result<R, CallError> {
        let (access, from) = (Access::anonymous(permissions), Ipv4Addr::LOCALHOST.into());
        let body = frame(message).into();
        let reply = block_on(session::dispatch(
            &self.decider,
            &access,
            from,
            path,
            &body,
            late_at,
            std::future::pending(),
        ))?;
        decode(unframe(&reply.body)?)
    }

    /// The units left after a call, or `None` if it is denied.
    fn left(&self, hits: u64, limit: Option<(u32, Unit)>) -> Option<u32> {
        let how = (session::SHOULD_RATE_LIMIT, Permissions::ALL, None);
        let response: RateLimitResponse = self.send(how, &charge(hits, limit)).unwrap();
        (response.overall_code == OK).then(|| response.statuses[0].limit_remaining)
    }

    fn kuadrant<R: Message + Default>(&self, method: &str, message: &impl Message) -> R {
        self.send((&format!("{}{method}", kuadrant::SERVICE), Permissions::ALL, None), message)
            .unwrap()
    }
}

#[test]
fn a_descriptor_brings_its_own_numbers_and_the_policy_makes_the_debt() {
    let client = client(", charge = 'debt'");
    assert_eq!(client.left(60, None), Some(40));
    // The same window has the same counter. Another window has its own.
    assert_eq!(client.left(60, Some((500, Unit::Hour))), Some(380));
    assert_eq!(client.left(0, None), None);
    assert_eq!(client.left(7, Some((10, Unit::Day))), Some(3));
    assert_eq!(client.left(7, Some((10, Unit::Day))), Some(0));
    assert_eq!(client.left(0, Some((10, Unit::Day))), None);
    assert_eq!(client.left(0, Some((20, Unit::Day))), Some(6));
    assert_eq!(client.left(0, Some((0, Unit::Year))), None);
}

#[test]
fn inline_limits_and_reports_need_their_permissions() {
    let report = format!("{}Report", kuadrant::SERVICE);
    for (path, limit) in [(session::SHOULD_RATE_LIMIT, Some((500, Unit::Hour))), (&report, None)] {
        let refused = client("").send::<()>((path, Permissions::CHECK, None), &charge(1, limit));
        assert_eq!(refused.unwrap_err().code, grpc::Code::PermissionDenied);
    }
}

#[test]
fn tokens_that_were_used_are_charged_after_the_deadline() {
    let late = (session::SHOULD_RATE_LIMIT, Permissions::CHECK, Some(Timestamp::from_nanos(0)));
    for (settings, left) in [(", charge = 'debt'", 70), ("", 100)] {
        let client = client(settings);
        let _ = client.send::<()>(late, &charge(30, None));
        assert_eq!(client.left(0, None), Some(left));
    }
}

/// Envoy Gateway sends the network of a rule with `sourceCIDR`, and not an address in it.
#[test]
fn an_imported_rule_for_a_masked_address_limits_it() {
    let client = imported(
        "domain: a\ndescriptors:\n- {key: masked_remote_address, value: 10.1.0.0/16, \
         rate_limit: {unit: hour, requests_per_unit: 2}}\n",
    );
    assert_eq!(client.passes("a", &[("masked_remote_address", "10.1.0.0/16")], 5), 2);
    assert_eq!(client.passes("a", &[("masked_remote_address", "10.2.0.0/16")], 5), 5);
}

#[test]
fn kuadrant_checks_for_free_and_reports_into_debt() {
    let client = client("");
    let call = |method, hits_addend| {
        let descriptors = [user(), vec![descriptor(&[("model", "a label")])]].concat();
        let message = RateLimitRequest { domain: DOMAIN.to_owned(), descriptors, hits_addend };
        client.kuadrant::<RateLimitResponse>(method, &message).overall_code == OK
    };
    assert!(call("Report", 99) && call("CheckRateLimit", 0) && call("CheckRateLimit", 0));
    assert!(call("Report", 50) && !call("CheckRateLimit", 0));
}

#[test]
fn kuadrant_reserves_and_commits() {
    let client = client("");
    let reserve = |amount, seconds| -> ReserveResponse {
        let (domain, ttl) = (DOMAIN.to_owned(), Some(Duration { seconds }));
        client.kuadrant("Reserve", &ReserveRequest { domain, descriptors: user(), amount, ttl })
    };
    let commit = |reservation_id, actual_amount| {
        let (domain, descriptors) = (DOMAIN.to_owned(), user());
        let message = CommitRequest { domain, descriptors, reservation_id, actual_amount };
        client.kuadrant::<CommitResponse>("Commit", &message).reservation_released
    };
    let (first, second) = (reserve(60, i64::MAX), reserve(60, -1));
    assert_eq!(
        (first.code, second.code, second.reservation_id),
        (OK, ResponseCode::OverLimit as i32, None)
    );
    assert_eq!(commit(first.reservation_id.unwrap(), 25), Some(true));
    assert_eq!(client.left(0, None), Some(75));
    // Without a reservation, the amount is charged all the same.
    assert_eq!([String::new(), "0".repeat(32)].map(|id| commit(id, 5)), [Some(false); 2]);
    assert_eq!(client.left(0, None), Some(65));
}

/// How many of 30 requests pass, if each is checked at `opening_cost` and then takes 60 tokens.
fn passes_with_tokens_afterwards(client: &TestClient, opening_cost: u64) -> usize {
    let mut passed = 0;
    for _ in 0..30 {
        if client.left(opening_cost, None).is_some() {
            client.left(60, None);
            passed += 1;
        }
    }
    passed
}

fn due_warnings(client: &TestClient) -> Vec<String> {
    client.decider.with(|decider| decider.service.monitor().check_api_alarms())
}

#[test]
fn a_limit_that_drops_tokens_is_named_once_with_its_remedy() {
    for opening_cost in [0, 1] {
        let client = client("");
        assert_eq!(passes_with_tokens_afterwards(&client, opening_cost), 30);

        let warnings = due_warnings(&client);
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        assert!(warnings[0].contains("`default_ai.tokens`"), "{warnings:?}");
        assert!(warnings[0].contains("`charge = \"debt\"`"), "{warnings:?}");
        assert!(due_warnings(&client).is_empty());
    }
}

#[test]
fn a_limit_with_debt_holds_and_raises_no_alarm() {
    for opening_cost in [0, 1] {
        let client = client(", charge = 'debt'");
        assert_eq!(passes_with_tokens_afterwards(&client, opening_cost), 2);
        assert!(due_warnings(&client).is_empty());
    }
}
