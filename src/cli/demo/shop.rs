//! The demo's default policy, and the check that the cluster enforces it exactly.

use crate::cli::text::pluralize;
use crate::policy::{ExampleRequest, Policy, Source};

use super::tally::{LimitNumbers, PEAK_WINDOW, Tally};

pub(super) const POLICY: Source<'static> =
    Source { name: "shop.toml", text: include_str!("shop.toml") };

/// The path that the simulated customers request.
pub(super) const SEARCH: &str = "/search";

/// The path in the commands that the user pastes.
pub(super) const ORDERS: &str = "/orders";

/// The quota of the limit `rate`. Must match `shop.toml`.
const SEARCH_QUOTA: u64 = 50;

pub(super) const PASTE_HINT: &str =
    "You may order twice a minute. Paste these into another terminal to use that up:";

pub(super) fn request(policy: &Policy, path: &str) -> Option<ExampleRequest> {
    policy.example_requests().into_iter().find(|request| request.path == path)
}

/// Reports whether the limit `rate` held, and whether the customers' counts equal the cluster's
/// counts for `plan`.
pub(super) fn verdict(tallies: &[Tally]) -> String {
    let peak_allowed = tallies.iter().map(|tally| tally.peak_allowed).max().unwrap_or(0);
    let state = if peak_allowed <= SEARCH_QUOTA { "holds" } else { "WAS EXCEEDED" };
    let limit = format!("The limit of {SEARCH_QUOTA} in {} s {state}.", PEAK_WINDOW.as_secs());

    let requests = pluralize(tallies.iter().map(|tally| tally.allowed).sum(), "request");
    match tallies.iter().find(|tally| counted_units(tally) != tally.allowed) {
        None => format!("{limit} Callers and cluster both count {requests}."),
        Some(tally) => format!(
            "{limit} THE COUNTS DIFFER: {} counts {}, the cluster {}.\n\
             This is expected if you sent requests as that customer or changed its limits.",
            tally.customer,
            tally.allowed,
            counted_units(tally),
        ),
    }
}

/// Returns the customer's usage according to the cluster.
fn counted_units(tally: &Tally) -> u64 {
    tally.limit("plan").and_then(LimitNumbers::used).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use serde_json::json;

    use super::*;

    fn verdict_after(allowed: u64, counted: u64) -> String {
        let plan = json!({ "name": "plan", "limit": 1000, "remaining": 1000 - counted });
        let answer = json!({ "decision": "allow", "limits": [plan] });
        let mut tally = Tally::new("ada");
        let now = Instant::now();
        for _ in 0..allowed {
            tally.add(serde_json::from_value(answer.clone()).unwrap(), now, Duration::ZERO);
        }
        verdict(&[Tally::new("bob"), tally])
    }

    #[test]
    fn the_verdict_shows_one_request_too_many_and_one_lost_or_double_charge() {
        assert!(POLICY.text.contains(&format!("\"{SEARCH_QUOTA}/{}s\"", PEAK_WINDOW.as_secs())));
        assert!(
            verdict_after(50, 50).ends_with("holds. Callers and cluster both count 50 requests.")
        );
        assert!(verdict_after(51, 51).contains("WAS EXCEEDED"));
        assert!(verdict_after(50, 49).contains("DIFFER: ada counts 50, the cluster 49"));
        assert!(verdict_after(49, 50).contains("DIFFER: ada counts 49, the cluster 50"));
    }
}
