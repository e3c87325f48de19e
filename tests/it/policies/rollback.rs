//! Applies generated changes and rolls them back. Afterwards, everything must be as it would have
//! been without the change, except what the preview has named.
//!
//! The policy has two equal APIs, which get the same requests and grants. Only `shop` is changed, so
//! `twin` shows the state without the change.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use tollkeeper::admin::bodies::{TotalList, TotalRow};
use tollkeeper_testkit::{Daemon, Directory, avoid_midnight, command, http, run};

use crate::cluster::chaos::Random;
use crate::frontends::http_and_redis::serve_policy;
use crate::test_effort::tiered;

const API: &str = "log_attrs = ['account']
class.paid = ['/paid']
limit.plan = { on = 'paid', per = ['account'], calendar = '2/month', keep = '400day', split = true, otherwise = 'credits' }
limit.credits = { per = ['account'], prepaid = true, keep = '390day' }
limit.daily = { per = ['account'], calendar = '1000/day', keep = '90day', final_after = '2day' }
limit.tokens = { per = ['region'], calendar = '9000/year', meter = 'tokens' }
";

/// Each edit replaces one text with another. No edit makes the policy deny a request.
const EDITS: [(&str, &str); 24] = [
    ("'400day'", "'40day'"),
    ("'390day'", "'10day'"),
    ("'90day'", "'20day'"),
    ("'90day'", "'900day'"),
    (", keep = '390day'", ""),
    (", keep = '90day', final_after = '2day'", ""),
    ("'2day'", "'1min'"),
    ("'2day'", "'5day'"),
    ("limit.daily", "limit.renamed"),
    ("limit.daily", "# limit.daily"),
    ("daily = { per = ['account']", "daily = { per = ['account', 'region']"),
    ("'1000/day'", "'1000/day', tz = 'Asia/Tokyo'"),
    ("'1000/day'", "'1000/day', meter = 'tokens'"),
    ("'1000/day'", "'1000/day', cost = 3"),
    ("'1000/day'", "'1000/day', mode = 'off'"),
    ("'1000/day'", "'500/day', status = 403"),
    ("'2/month'", "'50/month'"),
    ("'2/month'", "'2/month', anchor = 15"),
    ("'9000/year'", "'9000/year', keep = '30day'"),
    ("'9000/year'", "'9000/quarter'"),
    ("['/paid']", "['/other']"),
    ("log_attrs = ['account']", ""),
    ("class.paid", "bypass = { when = '/paid' }\nclass.paid"),
    (
        "limit.tokens",
        "limit.extra = { on = '/extra', per = ['account'], prepaid = true }\nlimit.tokens",
    ),
];

/// How long the changed policy stays in force. The last duration reaches the end of a grace period.
const DURATIONS: [&str; 4] = ["1s", "1day", "167h", "7day"];

const ACCOUNTS: [&str; 3] = ["ann", "bob", "new"];

fn policy(shop: &str) -> String {
    format!("schema = 1\n[api.shop]\n{shop}\n[api.twin]\n{API}")
}

struct Server(Daemon);

impl Server {
    fn post(&self, path: &str, body: &Value) -> Value {
        let response = http::post(self.0.admin, path, &body.to_string());
        assert_eq!(response.status, 200, "{path} {body}: {response:?}");
        response.json()
    }

    fn advance(&self, by: &str) {
        self.post("/v1/test/advance", &json!({ "by": by }));
    }

    fn grant(&self, api: &str, limit: &str, account: &str) {
        let key = json!({ "account": account });
        let grant = json!({ "api": api, "limit": limit, "key": key, "id": account, "amount": 900 });
        self.post("/v1/credits/grant", &grant);
    }

    /// Sends each account's requests to both APIs. The plan pays for two, and credits for the third.
    fn send_requests(&self, accounts: &[&str]) {
        for (api, account) in accounts.iter().flat_map(|name| [("shop", name), ("twin", name)]) {
            let check = json!({
                "api": api, "method": "GET", "path": "/paid", "cost": { "tokens": 5 },
                "attributes": { "account": account, "region": "eu" },
            });
            for _ in 0..3 {
                assert_ne!(self.post("/v1/check", &check)["decision"], "deny", "{check}");
            }
        }
    }

    fn totals(&self, api: &str) -> Vec<TotalRow> {
        let list = self.post("/v1/history/totals", &json!({ "api": api }));
        serde_json::from_value::<TotalList>(list).unwrap().totals
    }

    fn balances(&self, api: &str) -> [Value; 3] {
        ACCOUNTS.map(|account| {
            let query = json!({ "api": api, "limit": "credits", "key": { "account": account } });
            self.post("/v1/credits/show", &query)["balance"].take()
        })
    }

    /// Returns each account's remaining quota, by limit.
    fn remaining(&self, api: &str) -> BTreeMap<String, Vec<u64>> {
        let mut by_limit = BTreeMap::<_, Vec<_>>::new();
        for account in ACCOUNTS {
            let attributes = json!({ "account": account, "region": "eu" });
            let peek =
                json!({ "api": api, "method": "GET", "path": "/paid", "attributes": attributes });
            for limit in self.post("/v1/peek", &peek)["limits"].as_array().unwrap() {
                let name = limit_name(limit["name"].as_str().unwrap()).to_owned();
                by_limit.entry(name).or_default().push(limit["remaining"].as_u64().unwrap());
            }
        }
        by_limit
    }
}

fn limit_name(with_window: &str) -> &str {
    with_window.split('.').next().unwrap()
}

/// The output of `policy apply --json`.
struct Preview(Value);

impl Preview {
    /// Returns whether the preview names one of `kinds` for `limit`, its chain or the whole API.
    fn names(&self, limit: &str, kinds: &[&str]) -> bool {
        let is_link = |name: &str| ["plan", "credits"].contains(&name);
        let mut changes = self.0["changes"].as_array().unwrap().iter();
        changes.any(|change| {
            let name = change["name"].as_str().unwrap();
            let mut effects = change["irreversible"].as_array().unwrap().iter();
            (change["what"] != "limit" || name == limit || is_link(name) && is_link(limit))
                && effects.any(|effect| kinds.iter().any(|kind| effect["kind"] == *kind))
        })
    }

    fn deleted_totals(&self, limit: &str) -> u64 {
        let deletions = self.0["deletions"].as_array().unwrap().iter();
        let deletions =
            deletions.filter(|deletion| limit_name(deletion["limit"].as_str().unwrap()) == limit);
        deletions.map(|deletion| deletion["totals"].as_u64().unwrap()).sum()
    }
}

/// Returns one property of each total of `limit`, sorted.
fn project<T: Ord>(rows: &[TotalRow], limit: &str, property: impl Fn(&TotalRow) -> T) -> Vec<T> {
    let rows = rows.iter().filter(|row| limit_name(&row.limit) == limit);
    let mut properties: Vec<T> = rows.map(property).collect();
    properties.sort();
    properties
}

/// Compares the totals of `shop` with those `before` the change, and with those of `twin`.
fn check_totals(server: &Server, preview: &Preview, before: &[TotalRow], is_past_deadline: bool) {
    let [shop, twin] = ["shop", "twin"].map(|api| server.totals(api));
    let limits: BTreeSet<_> = shop.iter().chain(&twin).map(|row| limit_name(&row.limit)).collect();
    for limit in limits {
        let ids = project(&shop, limit, |row| row.id.clone());
        let is_lost = project(before, limit, |row| !ids.contains(&row.id));
        let lost = is_lost.into_iter().filter(|is_lost| *is_lost).count() as u64;
        assert_eq!(
            lost,
            if is_past_deadline { preview.deleted_totals(limit) } else { 0 },
            "{limit}"
        );

        let final_rows =
            project(before, limit, |row| row.is_final.then(|| (row.id.clone(), row.units)));
        let units = project(&shop, limit, |row| (row.id.clone(), row.units));
        for row in final_rows.into_iter().flatten().filter(|(id, _)| ids.contains(id)) {
            assert!(units.contains(&row), "{limit}: a final total has changed");
        }

        let differs = |property: &dyn Fn(&TotalRow) -> String| {
            let property = |row: &TotalRow| (row.from.clone(), row.to.clone(), property(row));
            project(&shop, limit, property) != project(&twin, limit, property)
        };
        let has_gap = project(&shop, limit, |row| row.is_complete).contains(&false);
        assert!(!has_gap || preview.names(limit, &["gap", "new_totals"]), "{limit}: a gap");
        if differs(&|row| row.units.to_string()) {
            let is_named = preview.names(limit, &["charges", "gap", "new_totals"]);
            assert!(is_named || lost > 0, "{limit}: other units");
            continue;
        }
        for (kind, is_different) in [
            ("earlier_finality", differs(&|row| row.is_final.to_string())),
            ("logged_attributes", differs(&|row| json!(row.key).to_string())),
            ("gap", differs(&|row| row.meter.clone())),
        ] {
            assert!(!is_different || preview.names(limit, &[kind]), "{limit}: {kind}");
        }
    }
}

/// Applies `edits`, and rolls back after `duration`. Returns false if the edits conflict.
#[expect(clippy::print_stdout, reason = "a failure must show its change and the preview")]
fn apply_and_roll_back(edits: &[(&str, &str)], duration: &str) -> bool {
    let directory = Directory::new("rollback");
    let edited = edits.iter().fold(API.to_owned(), |api, (from, to)| api.replace(from, to));
    let edited = directory.write("edited.toml", &policy(&edited));
    if run(&mut command(["policy", "check", &edited])).code != 0 {
        return false;
    }
    println!("{edits:?} for {duration}");

    avoid_midnight();
    let server = Server(serve_policy(&directory.write("p.toml", &policy(API)), &["--for-tests"]));
    for account in ACCOUNTS {
        server.grant("shop", "credits", account);
        server.grant("twin", "credits", account);
    }
    for pause in ["31day", "31day", "31day", "1day"] {
        server.send_requests(&ACCOUNTS[..2]);
        server.advance(pause);
    }
    let before = server.totals("shop");

    let applied = server.0.admin_command(&["policy", "apply", &edited, "--json"]).assert_success();
    let preview = Preview(applied.json().remove(0));
    println!("{}", preview.0);
    server.send_requests(&ACCOUNTS[1..]);
    server.advance(duration);
    if edits.iter().any(|(_, to)| to.contains("limit.extra")) {
        server.grant("shop", "extra", "ann");
        assert_eq!(server.0.admin_command(&["policy", "rollback"]).code, 2);
        assert!(preview.names("extra", &["new_balances"]));
        server.post("/v1/credits/give-up", &json!({ "api": "shop", "limit": "extra" }));
    }
    let rolled_back = server.0.admin_command(&["policy", "rollback"]).assert_success();
    assert!(!rolled_back.stdout.contains("every key starts with a full quota"));

    check_totals(&server, &preview, &before, duration == "7day");
    let are_balances_equal = server.balances("shop") == server.balances("twin");
    assert!(are_balances_equal || preview.names("credits", &["charges"]), "other balances");
    let shop = server.remaining("shop");
    for (limit, remaining) in server.remaining("twin") {
        let is_named = preview.names(&limit, &["charges", "uncounted_usage"]);
        assert!(shop.get(&limit) == Some(&remaining) || is_named, "{limit}: other counters");
    }
    true
}

#[test]
fn a_rollback_restores_everything_that_the_preview_has_not_named() {
    let mut valid = 0;
    // Each edit occurs at least once, in the first cases.
    let cases = tiered(EDITS.len() / 2, 5 * EDITS.len(), 50 * EDITS.len());
    for seed in 0..cases {
        let mut random = Random(seed as u64);
        let mut pick = |count: usize| random.below(count as u64) as usize;
        let edits = if seed < EDITS.len() / 2 {
            vec![EDITS[seed], EDITS[EDITS.len() - 1 - seed]]
        } else {
            (0..=pick(3)).map(|_| EDITS[pick(EDITS.len())]).collect()
        };
        let duration = DURATIONS[DURATIONS.len() - 1 - seed % DURATIONS.len()];
        valid += usize::from(apply_and_roll_back(&edits, duration));
    }
    assert!(valid * 4 >= cases * 3, "only {valid} of {cases} changes are valid");
}
