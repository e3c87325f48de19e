//! Derives plausible requests from a policy's tests and routes.
//!
//! The requests are guesses: a rule may deny one, or a limit may need a value that no test
//! provides.

use std::collections::BTreeMap;

use crate::compiled::Policy;
use crate::compiled_test::{StepAction, TestStep};
use crate::runtime::handle::Handle;
use crate::runtime::identities::ACCOUNT;
use crate::runtime::router::ExampleRoute;
use crate::runtime::slots::{AttributeSlot, Requirement, SlotUse};
use crate::text::document::REQUESTS;

/// Applies separately to requests from tests and requests from routes.
const EXAMPLES_MAX: usize = 64;

/// A request that can be sent on behalf of any customer.
#[derive(Clone, Debug)]
pub struct ExampleRequest {
    pub api: String,
    pub method: String,
    pub path: String,
    /// The cost on each meter other than `requests`.
    pub costs: BTreeMap<String, u64>,
    attributes: Vec<(String, ExampleValue)>,
}

/// The values that distinguish one customer's requests from another's.
#[derive(Clone, Copy, Debug)]
pub struct ExampleCustomer<'a> {
    /// The value of the user, team, API key and any other identifying attribute.
    pub name: &'a str,
    pub ip: &'a str,
}

#[derive(Clone, Debug)]
enum ExampleValue {
    PerCustomer,
    Fixed(String),
}

impl Policy {
    /// Returns the requests in the policy's tests, followed by one request per route.
    pub fn example_requests(&self) -> Vec<ExampleRequest> {
        let tests = self
            .tests()
            .iter()
            .filter_map(|test| Some((self.find_handle(test.api(), None)?, test)));
        let of_tests = tests.flat_map(|(api, test)| {
            let sends =
                test.steps.iter().filter(|step| matches!(step.action, StepAction::Send { .. }));
            sends.map(move |step| ExampleRequest::from_step(api, step))
        });

        let apis = self.apis().filter_map(|api| self.find_handle(api, None));
        let of_routes = apis.flat_map(|api| {
            let routes = api.routing.router.iter().flat_map(|router| router.example_routes());
            let routes = routes.chain([ExampleRoute::default()]);
            routes.map(move |route| ExampleRequest::from_route(api, route))
        });

        of_tests.take(EXAMPLES_MAX).chain(of_routes.take(EXAMPLES_MAX)).collect()
    }
}

impl ExampleRequest {
    pub fn attributes<'a>(&'a self, customer: ExampleCustomer<'a>) -> BTreeMap<&'a str, &'a str> {
        let pairs = self.attributes.iter().map(|(name, value)| match value {
            ExampleValue::PerCustomer => (name.as_str(), customer.value_of(name)),
            ExampleValue::Fixed(value) => (name.as_str(), value.as_str()),
        });
        pairs.collect()
    }

    fn from_route(api: &Handle, route: ExampleRoute) -> Self {
        let attributes = api
            .slots()
            .iter()
            .filter_map(|slot| Some((slot.name.to_string(), synthetic_value(api, slot)?)));
        let meters = api.meters().iter().filter(|meter| ***meter != *REQUESTS);

        Self {
            api: api.api().to_owned(),
            method: route.method,
            path: route.path,
            costs: meters.map(|meter| (meter.to_string(), 1)).collect(),
            attributes: attributes.collect(),
        }
    }

    /// Copies a test's request, but leaves the attributes that identify the customer open.
    fn from_step(api: &Handle, step: &TestStep) -> Self {
        let mut route = ExampleRoute::default();
        let mut attributes = Vec::new();
        for (slot, value) in api.slots().iter().zip(&step.values) {
            let Some(value) = value else { continue };
            let name = slot.name.to_string();
            let value = String::from_utf8_lossy(value).into_owned();
            match name.as_str() {
                "method" => route.method = value,
                "path" => route.path = value,
                _ if slot.is_carrier() => {}
                _ if identifies_customer(api, slot) => {
                    attributes.push((name, ExampleValue::PerCustomer))
                }
                _ => attributes.push((name, ExampleValue::Fixed(value))),
            }
        }

        let costs = api.meters().iter().map(ToString::to_string).zip(step.costs.iter().copied());
        let costs = costs.filter(|(meter, units)| meter != REQUESTS && *units > 0).collect();
        Self {
            api: api.api().to_owned(),
            method: route.method,
            path: route.path,
            costs,
            attributes,
        }
    }
}

impl<'a> ExampleCustomer<'a> {
    pub fn value_of(self, attribute: &str) -> &'a str {
        if attribute == "ip" { self.ip } else { self.name }
    }
}

/// Returns whether the attribute only selects a customer's counter. An attribute that also selects
/// a quota, such as `model`, must keep its value.
fn identifies_customer(api: &Handle, slot: &AttributeSlot) -> bool {
    let name = &*slot.name;
    let mut choosers = api.limits().iter().flat_map(|limit| api.slots().quota_attributes(limit));
    let chooses_quota = name == "tier" || choosers.any(|chooser| chooser == name);
    let is_identity = api.identities().any(|identity| identity == name);
    is_identity || (slot.slot_use == SlotUse::Key && !chooses_quota)
}

/// Returns a value for an attribute that no test provides, or `None` to omit the attribute.
fn synthetic_value(api: &Handle, slot: &AttributeSlot) -> Option<ExampleValue> {
    let first_identity = api.identities().next();
    match &*slot.name {
        "method" | "path" => None,
        _ if slot.is_carrier() => None,
        // The identity's record supplies the account and the tier.
        ACCOUNT | "tier" if first_identity.is_some() => None,
        "tier" => api.tiers().next().map(|tier| ExampleValue::Fixed(tier.to_owned())),
        name if first_identity == Some(name) || slot.slot_use == SlotUse::Key => {
            Some(ExampleValue::PerCustomer)
        }
        // The value may have to be numeric, such as a number of seats.
        _ if slot.requirement != Requirement::Optional => Some(ExampleValue::Fixed("1".to_owned())),
        _ => None,
    }
}
