//! The demo's simulated customers, and the requests that they send.

use std::net::SocketAddr;
use std::time::Duration;

use serde_json::{Value, json};

use crate::policy::{ExampleCustomer, ExampleRequest, Policy};

use super::error::DemoError;
use super::http_client::HttpClient;
use super::tally::CheckResponse;

pub(super) struct SimulatedCustomer {
    pub(super) customer: ExampleCustomer<'static>,
    /// The pause between a response and the next request.
    pub(super) think_time: Duration,
}

pub(super) const CUSTOMERS: [SimulatedCustomer; 3] = [
    SimulatedCustomer {
        customer: ExampleCustomer { name: "ada", ip: "192.0.2.1" },
        think_time: Duration::from_millis(1000),
    },
    SimulatedCustomer {
        customer: ExampleCustomer { name: "bob", ip: "192.0.2.2" },
        think_time: Duration::from_millis(250),
    },
    SimulatedCustomer {
        customer: ExampleCustomer { name: "greedy", ip: "192.0.2.3" },
        think_time: Duration::from_millis(50),
    },
];

/// The customer in the commands that the user pastes.
pub(super) const USER: ExampleCustomer<'static> = ExampleCustomer { name: "you", ip: "192.0.2.4" };

const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the JSON body for `/v1/check` or `/v1/peek`.
pub(super) fn check_body(request: &ExampleRequest, customer: ExampleCustomer<'_>) -> Value {
    let mut body = json!({
        "api": request.api,
        "method": request.method,
        "path": request.path,
        "attributes": request.attributes(customer),
    });
    if !request.costs.is_empty() {
        body["cost"] = json!(request.costs);
    }
    body
}

/// Records an identity for each customer in every API that uses identities, with the API's first
/// tier.
pub(super) fn record_identities(policy: &Policy, admin: SocketAddr) -> Result<(), DemoError> {
    let client = HttpClient::new(CALL_TIMEOUT);
    for api in policy.apis().filter_map(|api| policy.find_handle(api, None)) {
        let Some(attribute) = api.identities().next() else { continue };

        for customer in CUSTOMERS.iter().map(|sender| sender.customer).chain([USER]) {
            let body = json!({
                "api": api.api(),
                "attribute": attribute,
                "value": customer.value_of(attribute),
                "account": customer.name,
                "tier": api.tiers().next(),
            });
            client.post::<Value>(admin, "/v1/identities", &body).map_err(DemoError::Identities)?;
        }
    }
    Ok(())
}

/// Returns the policy's first example request that is allowed and subject to a limit.
pub(super) fn first_limited_example(policy: &Policy, admin: SocketAddr) -> Option<ExampleRequest> {
    let client = HttpClient::new(CALL_TIMEOUT);
    policy.example_requests().into_iter().find(|request| {
        let answer = client.post::<CheckResponse>(admin, "/v1/peek", &check_body(request, USER));
        answer.is_ok_and(|answer| answer.allows() && !answer.limits.is_empty())
    })
}
