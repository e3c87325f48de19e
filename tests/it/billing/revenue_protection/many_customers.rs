//! Tests deleting and searching prepaid balances when there are many customers.

use super::*;

#[test]
fn balances_that_are_given_up_in_steps_stay_so_after_a_crash() {
    let directory = Directory::new("many-give-up");
    let policy =
        format!("{POLICY}[api.other]\nlimit.credits = {{ per = ['account'], prepaid = true }}");
    let policy = directory.write("policy.toml", &policy);
    let data = format!("--data={}/data", directory.0.display());
    let daemon = serve_policy(&policy, &[&data]);
    let grant = |number: usize| {
        let name = number.to_string();
        let api = if number < 3 { "other" } else { "shop" };
        json!({ "api": api, "limit": "credits", "key": { "account": name }, "id": name, "amount": 5 })
    };
    let rows = json!({ "rows": Vec::from_iter((0..1203).map(grant)) });
    assert_eq!(http::post(daemon.admin, "/v1/credits/batch", &rows.to_string()).status, 200);

    let give_up = |daemon: &Daemon, api: &str| {
        let body = json!({ "api": api, "limit": "credits" }).to_string();
        http::post(daemon.admin, "/v1/credits/give-up", &body).json()["customers"].take()
    };
    assert_eq!(give_up(&daemon, "shop"), 1200);
    let again = http::post(daemon.admin, "/v1/credits/grant", &grant(7).to_string()).json();
    assert_eq!(again["outcome"], "granted");
    drop(daemon);

    let daemon = serve_policy(&policy, &[&data]);
    assert_eq!([give_up(&daemon, "shop"), give_up(&daemon, "other")], [1, 3]);
}

#[test]
fn a_customer_is_found_by_a_whole_key_by_a_part_and_by_an_api_key() {
    let directory = Directory::new("many-totals");
    let policy = "schema = 1
[api.shop]
subject.account = ['api_key']
log_attrs = ['account', 'user']
limit.plan = { per = ['account'], calendar = '99/year', keep = '400day' }
limit.seat = { per = ['account', 'user'], calendar = '99/year', keep = '400day' }";
    let daemon = serve_policy(&directory.write("policy.toml", policy), &[]);
    operate(&daemon, "identity put api_key=k account=a").assert_success();
    for (account, user, cost) in [("a", "x", "1"), ("a", "y", "2"), ("b", "x", "4")] {
        let attributes = [format!("account={account}"), format!("user={user}")];
        daemon
            .client_command(&["check", "shop", "/", &attributes[0], &attributes[1], "--cost", cost])
            .assert_success();
    }

    for (query, expected) in [
        ("account=a --limit plan", &[3][..]),
        ("api_key=k --limit plan", &[3]),
        ("account=a user=y", &[2, 3]),
        ("account=a", &[1, 2, 3]),
        ("api_key=k", &[1, 2, 3]),
        ("user=x", &[1, 4]),
    ] {
        let rows = operate(&daemon, &format!("history totals shop {query} --json"))
            .assert_success()
            .json();
        let mut units = Vec::from_iter(rows.iter().map(|row| row["units"].as_i64().unwrap()));
        units.sort_unstable();
        assert_eq!(units, expected, "{query}");
    }
}
