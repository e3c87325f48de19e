//! Simulates three months on a standalone node by advancing its clock, with the exports of a
//! billing job. Each row must match the ledger and be exported once.
//!
//! All windows end on the hour or half hour, and all requests are sent at a quarter past. It is
//! therefore unambiguous which window a request falls in, and whether an earlier window is final.

use std::time::Duration;

use jiff::civil::{Date, date};
use jiff::{Timestamp, ToSpan};
use serde_json::{Value, json};
use tollkeeper_testkit::{Daemon, Directory, Output, http, until};

use super::callers::{pick, request, with_id};
use super::model::{CallerOutcome, Entry, Ledger, Span};
use super::totals::{Row, Totals};
use crate::cluster::chaos::Random;
use crate::test_effort::test_effort;

const POLICY: &str = r#"schema = 1
[api.bill]
log_attrs = ["account"]
subject.account = ["api_key"]
attribute.day = { account = true, default = 1 }
attribute.zone = { account = true, default = "UTC" }
[api.bill.limit]
plan     = { on = "/plan", per = ["account"], calendar = "20/month", anchor = "attr.day", tz = "attr.zone", keep = "400day", otherwise = "overage" }
overage  = { per = ["account"], calendar = "10/month", anchor = "attr.day", tz = "attr.zone", keep = "400day" }
monthly  = { on = "/monthly", per = ["account"], calendar = "100000/month", anchor = "attr.day", tz = "attr.zone", keep = "400day" }
reported = { on = "/reported", per = ["account"], calendar = "100000/month", anchor = "attr.day", tz = "attr.zone", keep = "400day", charge = "reported" }
daily    = { on = "/daily", per = ["account"], calendar = "unlimited/day", tz = "attr.zone", keep = "400day" }
"#;

const OVERAGE_MAX: i64 = 10;
const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);
const FINAL_AFTER: Duration = Duration::from_secs(13 * 3600);

#[derive(Clone, Copy)]
struct Customer {
    name: &'static str,
    billing_day: i8,
    zone: &'static str,
}

const CUSTOMERS: [Customer; 5] = [
    Customer { name: "ada", billing_day: 1, zone: "UTC" },
    Customer { name: "bob", billing_day: 15, zone: "Europe/Berlin" },
    Customer { name: "eve", billing_day: 31, zone: "Asia/Kolkata" },
    Customer { name: "joe", billing_day: 1, zone: "America/Los_Angeles" },
    Customer { name: "kim", billing_day: 2, zone: "Pacific/Auckland" },
];

impl Customer {
    fn named(name: &str) -> Self {
        CUSTOMERS.into_iter().find(|customer| customer.name == name).unwrap()
    }

    fn date(self, time: Timestamp) -> Date {
        time.in_tz(self.zone).unwrap().date()
    }

    fn window(self, limit: &str, time: Timestamp) -> Span {
        let is_first =
            |day: &Date| limit == "daily" || day.day() == self.billing_day.min(day.days_in_month());
        let first = self.date(time).series(-1.day()).find(is_first).unwrap();
        let next = self.date(time).series(1.day()).skip(1).find(is_first).unwrap();
        let midnight = |day: Date| day.in_tz(self.zone).unwrap().timestamp();
        Span { from: midnight(first), to: midnight(next) }
    }
}

/// Regression: `off` lost units without a mark, a retry was charged twice, a refund missed its window,
/// and two monthly exports had the same row.
#[test]
fn three_months_are_billed_as_acknowledged_and_each_row_is_exported_once() {
    for seed in 0..test_effort(1, 10) {
        let directory = Directory::new("ledger-months");
        let mut shop = Shop::open(&directory, seed);
        let first_month = CUSTOMERS[0].date(shop.now);
        shop.serve_while_off("ada");

        let end = shop.now + HOUR * 24 * 92;
        while shop.now < end {
            for _ in 0..15 {
                shop.step();
            }
            shop.judge();
            shop.export_ended();
        }
        shop.serve_while_off("kim");
        let early = shop.export_month(CUSTOMERS[0].date(shop.now));
        assert_eq!(early.code, 1, "{early:?}");

        shop.advance_to(shop.now + HOUR * 24 * 75);
        shop.await_final();
        shop.judge();
        shop.export_ended();
        let all = sorted(shop.totals.rows.clone());
        assert_same(&sorted(shop.exported.clone()), &all, "--ended-after");
        assert_same(&sorted(shop.export_months(first_month)), &all, "--month");
        shop.assert_hard_cases_were_met();
    }
}

struct Shop {
    daemon: Daemon,
    random: Random,
    now: Timestamp,
    ledger: Ledger,
    /// Allowed checks that have had no refund.
    refundable: Vec<Entry>,
    /// Checks that passed while their limit was off.
    unbilled: Vec<Entry>,
    /// The rows as they were last judged.
    totals: Totals,
    /// What `--ended-after` has listed so far, and its argument for the next call.
    exported: Vec<Row>,
    ended_after: String,
}

impl Shop {
    /// Begins in the next February, so that a short month and changes of summer time follow.
    fn open(directory: &Directory, seed: u64) -> Self {
        let policy = directory.write("policy.toml", POLICY);
        let daemon =
            Daemon::start_with(&["--for-tests", "--http=127.0.0.1:0", "--policy", &policy]);
        for customer in CUSTOMERS {
            let account = format!("account={}", customer.name);
            let day = format!("day={}", customer.billing_day);
            let zone = format!("zone={}", customer.zone);
            daemon.admin_command(&["identity", "put", &account, &day, &zone]).assert_success();
        }

        let now = advance(&daemon, 1);
        let mut shop = Self {
            daemon,
            random: Random(seed),
            now,
            ledger: Ledger::default(),
            refundable: Vec::new(),
            unbilled: Vec::new(),
            totals: Totals::default(),
            exported: Vec::new(),
            ended_after: now.to_string(),
        };
        let day = date(CUSTOMERS[0].date(now).year() + 1, 2, 5);
        shop.advance_to(day.at(0, 15, 0, 0).in_tz("UTC").unwrap().timestamp());
        shop
    }

    fn advance_to(&mut self, time: Timestamp) {
        self.now = advance(&self.daemon, time.duration_since(self.now).as_secs());
    }

    /// Sends a few requests, and lets some hours pass while a reservation is open.
    fn step(&mut self) {
        let check = self.draw(&["plan"]);
        self.send("/v1/check", request(&check, "cost"), check);
        let report = self.draw(&["reported"]);
        self.send("/v1/report", request(&report, "cost"), report);
        let adjustment = self.draw(&["daily", "monthly"]);
        self.send("/v1/adjust", request(&adjustment, "by"), adjustment);

        let check = self.draw(&["daily", "monthly"]);
        self.refundable.push(check.clone());
        self.send("/v1/check", request(&check, "cost"), check);
        self.reserve_for_hours();
        if self.random.below(2) == 0 {
            self.refund();
        }

        let idle_hours = self.random.below(24) as u32;
        self.advance_to(self.now + HOUR * (1 + idle_hours));
    }

    fn draw(&mut self, limits: &[&'static str]) -> Entry {
        let customer = pick(&mut self.random, &CUSTOMERS).name;
        let limit = pick(&mut self.random, limits);
        Entry::new(customer, limit, 1 + self.random.below(9) as i64, self.moment())
    }

    /// The time until the clock is moved again.
    fn moment(&self) -> Span {
        Span { from: self.now, to: self.now + 60 * SECOND }
    }

    fn post(&self, route: &str, body: &Value) -> Value {
        let response = http::post(self.daemon.address_for("http"), route, &body.to_string());
        assert_eq!(response.status, 200, "{route} {body}: {}", response.body);
        response.json()
    }

    /// Sends a request, sometimes twice with an idempotency key, and records the response.
    fn send(&mut self, route: &str, body: Value, mut entry: Entry) -> Value {
        let is_repeated = self.random.below(3) == 0;
        let body = if is_repeated { with_id(body) } else { body };
        let answer = self.post(route, &body);
        if answer["decision"] == "deny" {
            entry.outcome = CallerOutcome::No;
        }

        if is_repeated {
            let again = self.post(route, &body);
            assert_eq!(
                again["repeated"] == true,
                entry.outcome == CallerOutcome::Yes,
                "{body}: {again}"
            );
            assert_eq!(again["decision"], answer["decision"], "{body}");
            assert_eq!(again["reservation"]["id"], answer["reservation"]["id"], "{body}");
        }
        self.ledger.entries.push(entry);
        answer
    }

    fn reserve_for_hours(&mut self) {
        let estimate = self.draw(&["daily", "monthly"]);
        let mut body = request(&estimate, "cost");
        body["lease_ms"] = json!(12 * 3_600_000);
        let answer = self.send("/v1/reserve", body, estimate.clone());

        let hours = 7 + self.random.below(5) as u32;
        self.advance_to(self.now + HOUR * hours);
        let used = self.random.below(12) as i64;
        let body = json!({ "reservation": answer["reservation"]["id"], "cost": used });
        assert_eq!(self.post("/v1/settle", &body)["state"], "closed");

        let settlement = Entry { units: used - estimate.units, sent: self.moment(), ..estimate };
        self.ledger.entries.push(settlement);
    }

    /// Refunds the latest check, or any earlier one.
    fn refund(&mut self) {
        let count = self.refundable.len();
        let any = self.random.below(count as u64) as usize;
        let charge = self.refundable.remove(pick(&mut self.random, &[any, count - 1]));
        let charged_at = charge.sent.from;

        let mut refund = Entry { units: -charge.units, sent: self.moment(), ..charge };
        if window_of(&refund).to + FINAL_AFTER < self.now {
            refund.is_late = true;
            refund.posted = refund.sent;
        }
        let mut body = request(&refund, "by");
        body["charged_at"] = json!(charged_at.to_string());
        let answer = self.send("/v1/adjust", body, refund.clone());

        let total = &answer["changes"][0]["total"];
        assert_eq!(total["from"], window_of(&refund).from.to_string(), "{refund:?}: {answer}");
    }

    /// Sends a check before, during and after an override that disables its limit.
    fn serve_while_off(&mut self, customer: &'static str) {
        let account = format!("account={customer}");
        self.check_between_pauses(customer);
        self.daemon
            .admin_command(&["override", "set", "bill.monthly", &account, "off"])
            .assert_success();
        let unbilled = self.check_between_pauses(customer);
        self.unbilled.push(unbilled);
        self.daemon
            .admin_command(&["override", "remove", "bill.monthly", &account])
            .assert_success();
        self.check_between_pauses(customer);
        self.judge();
    }

    fn check_between_pauses(&mut self, customer: &'static str) -> Entry {
        self.advance_to(self.now + HOUR);
        let entry = Entry::new(customer, "monthly", 5, self.moment());
        assert_eq!(self.post("/v1/check", &request(&entry, "cost"))["decision"], "allow");
        self.ledger.entries.push(entry.clone());
        self.advance_to(self.now + HOUR);
        entry
    }

    fn await_final(&self) {
        until("all rows are final", || {
            Totals::read(self.daemon.admin).rows.iter().all(|row| row.is_final)
        });
    }

    /// Compares all rows with the ledger, including open rows, because a standalone node has no
    /// deferred writes.
    fn judge(&mut self) {
        let totals = Totals::read(self.daemon.admin);
        let differences = self.ledger.differences(&totals);
        assert!(differences.is_empty(), "{}", differences.join("\n"));
        totals.assert_well_formed(OVERAGE_MAX);
        totals.assert_keeps(&self.totals);
        assert!(totals.gaps.is_empty(), "{:?}", totals.gaps);

        for row in &totals.rows {
            let customer = Customer::named(row.customer());
            assert_eq!(row.window, customer.window(row.chain(), row.window.from), "{row:?}");
            assert!(!row.is_final || row.window.to + FINAL_AFTER < self.now, "{row:?}");
            for gap in &row.gaps {
                let explains = |entry: &Entry| {
                    let off = Span {
                        from: entry.sent.from - HOUR * 5 / 4,
                        to: entry.sent.to + HOUR * 5 / 4,
                    };
                    entry.customer == customer.name
                        && entry.limit == row.chain()
                        && off.contains(gap.span)
                };
                assert!(gap.cause == "off" && self.unbilled.iter().any(explains), "{row:?}");
            }
        }
        self.totals = totals;
    }

    fn export(&self, flag: &str, value: &str) -> Output {
        self.daemon.admin_command(&["history", "totals", "bill", "--json", flag, value])
    }

    fn export_ended(&mut self) {
        let output = self.export("--ended-after", &self.ended_after).assert_success();
        let next =
            output.stderr.lines().find_map(|line| line.strip_prefix("next time: --ended-after "));
        self.ended_after = next.unwrap_or_else(|| panic!("{output:?}")).to_owned();
        self.exported.extend(rows(&output));
    }

    fn export_month(&self, month: Date) -> Output {
        self.export("--month", &month.strftime("%Y-%m").to_string())
    }

    /// Exports February to June, in which the last window ends.
    fn export_months(&self, first: Date) -> Vec<Row> {
        let mut all = Vec::new();
        for month in first.first_of_month().series(1.month()).take(5) {
            for row in rows(&self.export_month(month).assert_success()) {
                let last_day = Customer::named(row.customer()).date(row.window.to - SECOND);
                assert_eq!(last_day.first_of_month(), month, "{row:?}");
                all.push(row);
            }
        }
        all
    }

    fn assert_hard_cases_were_met(&self) {
        assert!(self.ledger.count(|entry| entry.outcome == CallerOutcome::No) > 0);
        assert!(self.ledger.count(|entry| entry.is_late) > 0);
        assert!(self.ledger.count(|entry| !window_of(entry).contains(entry.sent)) > 0);
        assert!(self.totals.rows.iter().any(|row| row.units < 0));
    }
}

/// Moves the server's clock, and returns its new time.
fn advance(daemon: &Daemon, seconds: i64) -> Timestamp {
    let body = json!({ "by": format!("{seconds}s") });
    let answer = http::post(daemon.admin, "/v1/test/advance", &body.to_string()).json();
    answer["now"].as_str().unwrap_or_else(|| panic!("{answer}")).parse().unwrap()
}

fn window_of(entry: &Entry) -> Span {
    Customer::named(entry.customer).window(entry.limit, entry.posted.from)
}

fn rows(output: &Output) -> Vec<Row> {
    serde_json::from_value(output.json().into()).unwrap()
}

fn sorted(mut rows: Vec<Row>) -> Vec<Row> {
    rows.sort_by(|one, other| one.id.cmp(&other.id));
    rows
}

fn assert_same(exported: &[Row], all: &[Row], flag: &str) {
    for index in 0..exported.len().max(all.len()) {
        assert_eq!(exported.get(index), all.get(index), "{flag}");
    }
}
