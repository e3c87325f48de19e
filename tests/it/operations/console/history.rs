//! Tests the console's history of usage and denials, on a node with several days of data.

use tollkeeper_testkit::{
    Daemon, Directory, FAKETIME, StartingDaemon, avoid_midnight, command, lock_exclusive,
    report_skipped,
};

use crate::support::browser::Browser;

use super::{PICTURES, check_page};

const POLICY: &str = "schema = 1
[api.shop]
log_attrs = ['account']
limit.plan = { per = ['account'], calendar = '20000/month', keep = '400day' }
limit.days = { per = ['account'], calendar = '400/day', keep = '35day' }
limit.lower = { per = ['account'], calendar = '300/day', mode = 'shadow' }
";

fn serve(directory: &Directory, days_ago: u64) -> Daemon {
    let mut serve = command(["serve", "--listen", "127.0.0.1:0", "--policy", "policy.toml"]);
    serve.args(["--data", "data"]).current_dir(&directory.0).env("LD_PRELOAD", FAKETIME);
    serve.env("FAKETIME", format!("-{days_ago}d")).env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
    StartingDaemon::spawn(&mut serve).wait_ready()
}

#[test]
#[ignore = "needs a browser; .ci/run runs it"]
fn operators_see_what_a_customer_has_used_and_when_they_were_denied() {
    let _exclusive = lock_exclusive();
    avoid_midnight();
    if !std::path::Path::new(FAKETIME).exists() {
        return report_skipped("libfaketime is not installed");
    }
    let Some(browser) = Browser::start() else { return };
    let directory = Directory::new("console-history");
    directory.write("policy.toml", POLICY);
    let days = if std::env::var_os(PICTURES).is_some() { 130 } else { 2 };
    let (mut daemon, mut used, mut denied) = (None::<Daemon>, 0, 0);
    for days_ago in (0..=days).rev() {
        if let Some(daemon) = daemon.take() {
            daemon.terminate();
            daemon.wait();
        }
        let count: u64 = [430, 350, 460, 280, 310, 90, 60][days_ago as usize % 7] - days_ago / 3;
        let check = ["check", "shop", "/", "account=acme", "--count", &count.to_string()];
        daemon.insert(serve(&directory, days_ago)).client_command(&check);
        used += if days_ago < 35 { count.min(400) } else { 0 };
        denied += if days_ago < 14 { count.saturating_sub(400) } else { 0 };
    }
    browser.go(&format!("http://{}", daemon.as_ref().unwrap().admin));
    browser.click("[name=period][value=weeks]");
    browser.see(".figures", &denied.to_string());
    assert!(browser.see("#causes", "shop.lower.day").contains("shadow"));
    check_page(&browser, "weeks");
    browser.click("#search");
    browser.press("#search", "acme\n");
    browser.see("[id^='totals/days']", &format!("{},{:03} requests", used / 1000, used % 1000));
    browser.see("#episodes tbody", "days.day");
    check_page(&browser, "history");
}
