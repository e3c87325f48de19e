//! Tests common operator tasks in the web console, using a real browser and a three-node cluster
//! under load.
//!
//! With `TOLLKEEPER_TEST_PICTURES=DIR`, the `operators_*` tests also take the screenshots for
//! `docs/operating/console.md`.

mod demo;
mod history;
mod names;
mod nodes;
mod stats;

use std::path::Path;
use std::time::Duration;

use tokio::runtime::Runtime;
use tollkeeper_protocol::client::CheckArgs;
use tollkeeper_testkit::{Daemon, Directory, Fleet, eventually, lock_exclusive};

use crate::support::browser::Browser;

const POLICY: &str = include_str!("../../fixtures/console.toml");

const PICTURES: &str = "TOLLKEEPER_TEST_PICTURES";

/// Teams, their requests, and about how many milliseconds they wait between requests.
const CUSTOMERS: [(&str, &str, u64); 12] = [
    ("pricebot", "GET /search", 12),
    ("pricebot", "POST /orders", 240),
    ("northwind-traders-international-holdings-europe-staging-2", "GET /search", 60),
    ("globex", "GET /search", 75),
    ("initech", "GET /search", 88),
    ("umbrella", "GET /search", 110),
    ("hooli", "GET /search", 120),
    ("acme", "GET /search", 150),
    ("acme", "POST /orders", 190),
    ("globex", "POST /orders", 220),
    ("hooli", "POST /reviews", 3000),
    ("", "POST /login", 500),
];

/// Sends customer traffic to all nodes round-robin until the returned runtime is dropped.
fn load(fleet: &Fleet) -> Runtime {
    let runtime = Runtime::new().unwrap();
    for node in 0..3 {
        let client = runtime.block_on(fleet.client(node));
        let shop = runtime.block_on(client.prepare("shop", None)).unwrap();
        for (team, request, pause) in CUSTOMERS {
            let (client, shop) = (client.clone(), shop.clone());
            let (method, path) = request.split_once(' ').unwrap();
            let args = CheckArgs::new().value("method", method).value("path", path);
            let args = args.value("team", team).value("tier", "pro").value("ip", "203.0.113.9");
            runtime.spawn(async move {
                for sent in 0..u64::MAX {
                    let (client, shop, args) = (client.clone(), shop.clone(), args.clone());
                    tokio::spawn(async move { client.check(&shop, &args).await.is_ok() });
                    let wave = 1.0 + ((sent * pause) as f64 / 2500.0).sin() / 3.0;
                    tokio::time::sleep(Duration::from_millis(3 * pause).mul_f64(wave)).await;
                }
            });
        }
    }
    runtime
}

/// Checks that the page fits a phone and a desktop.
fn fits(browser: &Browser, page: &str) {
    for width in [390, 1280] {
        browser.resize(width, 800);
        assert_eq!(browser.value("document.documentElement.scrollWidth"), width, "{page}");
    }
}

/// Checks that the page fits, and takes its pictures if they are wanted.
fn check_page(browser: &Browser, page: &str) {
    fits(browser, page);
    let Some(directory) = std::env::var_os(PICTURES) else { return };
    for width in [390, 1280] {
        browser.resize(width, 800);
        for scheme in ["dark", "light"] {
            let file = Path::new(&directory).join(format!("{page}-{width}-{scheme}.png"));
            browser.photograph(width, scheme, &file);
        }
    }
}

#[test]
#[ignore = "needs a browser; .ci/run runs it"]
fn operators_do_their_tasks_in_a_few_clicks() {
    let _exclusive = lock_exclusive();
    let Some(browser) = Browser::start() else { return };
    let mut fleet = Fleet::plan("console", POLICY, 3).started(3);
    let export = ["check", "shop", "POST /exports", "team=acme", "tier=pro", "--count", "23"];
    eventually(|| {
        Some(fleet.node(1).client_command(&export).code)
            .filter(|code| *code == 1)
            .ok_or("no denial")
    });
    let _load = load(&fleet);
    if std::env::var_os(PICTURES).is_some() {
        // Lets the customers use their quotas.
        std::thread::sleep(Duration::from_secs(83));
    }
    browser.go(&format!("http://{}", fleet.node_addresses[0].admin));
    browser.see("#denied li", "team=pricebot");
    fits(&browser, "overview");
    visit_the_other_pages(&browser);
    answer_a_complaint(&browser);
    slow_down_the_worst_offender(&browser, &fleet);
    let hosts = "performance.getEntriesByType('resource').every(it => it.name.startsWith(origin))";
    assert_eq!(browser.value(hosts), true);

    browser.click("nav [href='#cluster']");
    fleet.kill(2);
    browser.see("main", "3 is not responding");
    fleet.kill(0);
    browser.see("#failure", "The data below is stale");
}

fn visit_the_other_pages(browser: &Browser) {
    browser.click("nav [href='#limits']");
    browser.see("tbody", "bucket 5/s burst 50 to 10/s burst 100");
    check_page(browser, "limits");
    browser.click("#filter");
    browser.press("#filter", "sear");
    browser.click("tbody tr:only-child [href$='shop.search']");
    browser.see(".settings", "10/s burst 100 for pro");
    check_page(browser, "limit");

    browser.click("nav [href='#policy']");
    browser.click("[name=request]");
    browser.press("[name=request]", "POST /exports\tteam=acme tier=pro\n");
    browser.see("#explain output", "Denied by exports");
    browser.click("textarea");
    browser.paste(&POLICY.replace("600/hour", "900/hour"));
    browser.click("#compare button");
    assert!(browser.see("#compare output", "900/hour").contains("usage is kept"));
    check_page(browser, "policy");

    browser.click("nav [href='#cluster']");
    browser.see("tbody", "leader");
    fits(browser, "cluster");
}

/// "A customer complains about 429s: why, and until when?" The operator knows only their name.
fn answer_a_complaint(browser: &Browser) {
    browser.clicks.set(0);
    browser.press("main", "/");
    browser.press("#search", "acme\n");
    let verdict =
        browser.see("#verdict", "The limit allows 20/hour. The next request will be allowed in");
    assert!(verdict.starts_with("Denied by exports"), "{verdict}");
    assert_eq!(browser.clicks.get(), 0);
    browser.see(".counter[id^=orders]", "At this rate");
    check_page(browser, "subject");

    browser.click(".counter[id^=exports] details:last-child summary");
    browser.press("[name=reason]", "our own bug\n");
    browser.see(".counter[id^=exports] .facts", "Remaining\n20");
}

/// "Find who hammers us, and give them a lower limit for an hour."
fn slow_down_the_worst_offender(browser: &Browser, fleet: &Fleet) {
    browser.click("nav [href='#overview']");
    browser.clicks.set(0);
    browser.click("#denied a[title='team=pricebot']");
    browser.click(".counter[id^=search] summary");
    browser.press("[name=quota]", "1/s burst 5\tscrapes our prices\n");
    browser.see(".overrides", "scrapes our prices");
    assert_eq!(browser.clicks.get(), 2);
    eventually(|| {
        let usage =
            fleet.admin_command(2, &["usage", "shop", "team=pricebot"]).assert_success().stdout;
        usage.contains("burst 5 until").then_some(()).ok_or(usage)
    });
    browser.click(".overrides button");
    browser.see("#toast", "Override removed");
}

#[test]
#[ignore = "needs a browser; .ci/run runs it"]
fn looking_needs_one_principal_and_changing_another() {
    let _exclusive = lock_exclusive();
    let Some(browser) = Browser::start() else { return };
    let directory = Directory::new("console-rights");
    let (policy, admin) = (directory.write("policy.toml", POLICY), "the-token-of-the-admin");
    let file = directory.write("token", admin);
    let daemon = Daemon::start_with(&["--policy", &policy, "--admin-token-file", &file]);
    // Customers choose their names.
    let team = "team=<img src=x><b>";
    daemon.client_command(&["check", "shop", "POST /exports", team, "--count", "9"]);
    let add = ["principal", "add", "support", "--rights", "peek", "--token-file", &file, "--json"];
    daemon
        .admin_command(&["principal", "add", "ops", "--rights", "all", "--token-file", &file])
        .assert_success();
    let support = daemon.admin_command(&add).assert_success().json().remove(0);

    browser.go(&format!("http://{}/#overview?span=hour", daemon.admin));
    browser.press("[name=token]", "a guess\n");
    browser.see("#failure", "The token is not valid");
    browser.press("[name=token]", &format!("{}\n", support["token"].as_str().unwrap()));
    browser.click("#denied a");
    assert!(!browser.see("main", "Denied by exports").contains("img"));
    assert_eq!(browser.value("document.querySelectorAll('main form').length"), 0);

    browser.click("#account");
    browser.press("[name=token]", &format!("{admin}\n"));
    browser.see("h1", team);
    browser.see(".counter summary", "Override");
}

/// "This customer has paid for the larger plan." The operator knows only the account's name.
#[test]
#[ignore = "needs a browser; .ci/run runs it"]
fn operators_see_the_keys_of_an_account_and_change_its_tier() {
    let _exclusive = lock_exclusive();
    let Some(browser) = Browser::start() else { return };
    let directory = Directory::new("console-account");
    let policy = "schema = 1
[api.blog]
limit.posts = { per = ['user'], sliding = '100/hour' }
[api.shop]
tiers = ['free', 'pro']
tier_default = 'free'
subject.account = ['api_key', 'session']
deny = [{ when = '/internal/*', code = 'internal' }]
limit.orders = { per = ['account'], sliding.tier = { free = '20/hour, 200/day', pro = '100/hour, 2000/day' } }
";
    let daemon = Daemon::start_with(&["--policy", &directory.write("policy.toml", policy)]);
    for key in ["api_key=k1", "api_key=k2", "session=s1"] {
        daemon
            .admin_command(&["identity", "put", key, "account=acme", "tier=free"])
            .assert_success();
    }
    daemon.client_command(&["check", "shop", "/", "api_key=k1", "--count", "520"]);
    browser.go(&format!("http://{}", daemon.admin));
    browser.press("main", "/");
    browser.press("#search", "acme\n");
    browser.see("#verdict", "Denied by orders.hour");
    browser.see(".counter", "500");
    assert!(browser.see(".account", "3 keys").contains("tier free"));
    browser.click(".account summary");
    check_page(&browser, "account");
    browser.press(".account select", "p\t\n");
    browser.see(".account .tag", "tier pro");
    browser.see(".counter[id^='orders.hour'] .facts", "Remaining\n80");
    assert!(daemon.wait_for_log("tier pro").contains("acme"));
}
