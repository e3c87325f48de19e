//! The state that data format 4 adds to [`super::scenario`], and its expected values after loading.
//!
//! Most steps are in `format_4.txt`. This file has the steps that no command can express.

use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tollkeeper_protocol::client::{CheckArgs, Client};
use tollkeeper_protocol::request::{Form, InlineLimit, InlineQuota, RequestId};
use tollkeeper_protocol::status::Align;
use tollkeeper_testkit::{Daemon, WAIT_TIMEOUT, binary, connect, eventually};

use super::scenario::ROUNDS;
use super::steps::Steps;

/// What follows the policy of the earlier releases.
pub(super) const POLICY: &str = include_str!("../../../fixtures/releases/policy-4.toml");

/// The limits that answer from memory, their quota, and a holder's share of it.
pub(super) const FAST_LIMITS: [&str; 4] = ["sliding", "bucket", "fixed", "calendar"];
const FAST_QUOTA: u64 = 25_600;
pub(super) const SHARE: u64 = 100;

const LONG: u64 = 300 * 86_400 * 1_000_000_000;

const INLINE_QUOTAS: [InlineQuota; 6] = [
    InlineQuota::Bucket { units: 100, window_nanos: LONG, burst: 100 },
    InlineQuota::Fixed { units: 100, window_nanos: LONG, align: Align::Clock },
    InlineQuota::Fixed { units: 100, window_nanos: LONG, align: Align::First },
    InlineQuota::Sliding { units: 100, window_nanos: LONG },
    InlineQuota::Concurrent { units: 100, lease_nanos: LONG },
    InlineQuota::Level { units: 100 },
];

pub(super) fn request(path: &str, user: &str, cost: u64) -> CheckArgs {
    let args = CheckArgs::new().value("method", "GET").value("path", format!("/{path}"));
    args.value("user", user).cost("requests", cost).form(Form::NUMBERS)
}

pub(super) fn with_client<T>(daemon: &Daemon, work: impl AsyncFnOnce(&Client) -> T) -> T {
    Runtime::new()
        .unwrap()
        .block_on(async { work(&connect(daemon.address, WAIT_TIMEOUT).await).await })
}

/// Stores a round with the binary `client`, and returns the ids that the server issued. `session`
/// has two requests so far.
pub(super) fn store_round(client: &str, daemon: &Daemon, round: &str, session: u64) -> Value {
    with_client(daemon, async |client| {
        let key = format!("inline-{round}");
        let inline = INLINE_QUOTAS.map(|quota| InlineLimit { cost: 6, quota, key: key.as_bytes() });
        assert!(client.check_inline(&inline, Form::TERSE).await.unwrap().is_allowed());

        let more = client.prepare("more", None).await.unwrap();
        let args = request("first", &format!("refunded-{round}"), 30);
        let charged_at = client.check(&more, &args).await.unwrap().provenance.cluster_nanos;
        client.adjust(&more, &args.charged_at(charged_at), None, -7, None).await.unwrap();

        // This permit ends with the connection.
        let tied = request("slots", &format!("tied-{round}"), 1).tied();
        let tied = client.check(&more, &tied.once(RequestId { session, sequence: 3 })).await;
        assert!(tied.unwrap().permit.is_some());
    });
    // A cluster answers the first cost from memory. The second needs the log, so the node reports.
    charge_fast_limits(daemon, round, 30);
    charge_fast_limits(daemon, round, SHARE + 1);
    Steps { format: 4, client, daemon, round }.run("store", &json!({}))
}

pub(super) fn charge_fast_limits(daemon: &Daemon, user: &str, cost: u64) {
    with_client(daemon, async |client| {
        let fast = client.prepare("fast", None).await.unwrap();
        for limit in FAST_LIMITS {
            let answer = client.check(&fast, &request(limit, user, cost)).await.unwrap();
            assert!(answer.is_allowed() && !answer.failed_open, "{answer:?}");
        }
    });
}

/// What is left of the only limit of a path.
fn left(daemon: &Daemon, api: &str, path: &str, user: &str) -> u64 {
    with_client(daemon, async |client| {
        let handle = client.prepare(api, None).await.unwrap();
        let answer = client.peek(&handle, &request(path, user, 1)).await.unwrap();
        answer.numbers.unwrap().limits[0].remaining
    })
}

/// Compares all values, and changes none. `given` has the rounds of a place.
pub(super) fn assert_values(daemon: &Daemon, recorded: &Value) {
    for round in ROUNDS {
        Steps { format: 4, client: binary(), daemon, round }
            .run("values", &recorded[round]["more"]);
        let key = format!("inline-{round}");
        let inline = INLINE_QUOTAS.map(|quota| InlineLimit { cost: 1, quota, key: key.as_bytes() });
        let peeked =
            with_client(daemon, async |client| client.peek_inline(&inline, Form::NUMBERS).await);
        let limits = peeked.unwrap().numbers.unwrap().limits;
        assert_eq!(limits.iter().map(|limit| limit.remaining).collect::<Vec<_>>(), [94; 6]);
    }
    assert!(
        left(daemon, "more", "busy", "busy") <= 1_000_000_000 - recorded["busy"].as_u64().unwrap()
    );

    // Each holder that was written off, before the data was stored or by this start, costs one share.
    let quota = FAST_QUOTA - SHARE * recorded["lost_shares"].as_u64().unwrap();
    let spent = [("new", 0), ("last", SHARE + 1), (ROUNDS[0], SHARE + 31), (ROUNDS[1], SHARE + 31)];
    for (user, spent) in spent {
        eventually(|| {
            let found = FAST_LIMITS.map(|limit| left(daemon, "fast", limit, user));
            (found == [quota - spent; 4]).then_some(()).ok_or((user, found, quota - spent))
        });
    }
}

/// Compares what a single node has only in its file of changes.
pub(super) fn assert_late_values(daemon: &Daemon) {
    Steps { format: 4, client: binary(), daemon, round: "" }.run("values late", &json!({}));
}

/// Ends the permits and the reservations, and compares what they give back.
pub(super) fn assert_ends(daemon: &Daemon, recorded: &Value) {
    for round in ROUNDS {
        Steps { format: 4, client: binary(), daemon, round }.run("end", &recorded[round]["more"]);
    }
}
