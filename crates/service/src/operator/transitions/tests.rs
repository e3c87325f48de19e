//! Tests, against a simple model, that an account's calendar windows stay contiguous and never
//! overlap when its billing day or time zone changes.

use std::net::Ipv4Addr;
use std::sync::Arc;

use proptest::prelude::*;
use tollkeeper_engine::batch::{Command, CommandDetails, Operands, Outcome};
use tollkeeper_engine::billing::totals::{page_of, to_epoch_secs};
use tollkeeper_engine::charge::Charge;
use tollkeeper_engine::decision::Verdict;
use tollkeeper_engine::key::Seed;
use tollkeeper_engine::quota::Quota;
use tollkeeper_engine::time::{Now, SECOND, Timestamp, UtcTime};
use tollkeeper_platform::clock::Clock;
use tollkeeper_policy::{Action, Call, Policy, Request, Scratch, Source, Waiting, parse_time};

use crate::{Author, IdentityName, IdentityValue, LoadedPolicy, Row, Service};

const POLICY: &str = "schema = 1
[api.a]
subject.account = ['key']
log_attrs = ['account']
attribute.day = { account = true, default = 1 }
attribute.zone = { account = true, default = 'UTC' }
[api.a.limit.plan]
per = ['account']
calendar = '1000/month'
anchor = 'attr.day'
tz = 'attr.zone'
keep = '3000day'
";

const HOUR: u32 = 3600;

/// 2027-03-20T00:30:00Z, which is far from any boundary.
const START: u32 = 1_805_502_600;

/// Zones, and the hours by which they are ahead of UTC. An empty value removes the attribute.
const ZONES: [(&str, i32); 4] = [("", 0), ("Asia/Tokyo", 9), ("Etc/GMT+11", -11), ("Etc/GMT-1", 1)];

struct Shop {
    service: Arc<Service>,
    scratch: Scratch,
}

fn moment(second: u32) -> Now {
    let nanos = u64::from(second) * SECOND;
    let since_start = nanos - u64::from(START - HOUR) * SECOND;
    Now::new(Timestamp::from_nanos(since_start), UtcTime::from_nanos(nanos))
}

fn row(attribute: &str, value: &str) -> Row {
    let value = IdentityValue::Plain(value.into());
    let name = IdentityName { api: None, attribute: attribute.into(), value };
    Row::PutIdentity { name, account: "acme".into(), tier: None, key_tier: None }
}

fn by() -> Author {
    Author { principal: "ada".into(), address: Ipv4Addr::LOCALHOST.into() }
}

impl Shop {
    fn new(text: &str) -> Self {
        let seed = Seed::new([1; 16]);
        let policy = Policy::compile(&[Source { name: "p", text }], &seed).unwrap();
        let loaded = LoadedPolicy::new(policy, String::new(), moment(START).utc);
        let service = Service::new(100, 1, [1; 16], &seed, Clock::start(), loaded).unwrap();
        service.clock().sync_to_entry(moment(START));
        Self { service, scratch: Scratch::default() }
    }

    fn resolve(&mut self, sent: &[(&str, &str)]) -> Charge {
        let loaded = self.service.loaded();
        let handle = loaded.policy.find_handle("a", None).unwrap();
        let mut values = vec![None; handle.slots().len()];
        for (name, value) in
            [("method", "GET"), ("path", "/"), ("account", "acme")].iter().chain(sent)
        {
            values[handle.slot(name).unwrap()] = Some(value.as_bytes());
        }

        let request = Request { values: &values, costs: &[] };
        let context = loaded.context(self.service.now());
        let mut charges = Vec::new();
        let call = Call::new(request, Action::Check(Waiting::NONE));
        handle.resolve(call, &context, &mut self.scratch, &mut charges, &mut Vec::new()).unwrap();
        charges[0]
    }

    fn allows(&mut self, sent: &[(&str, &str)], cost: u64) -> bool {
        let charge = Charge { cost, ..self.resolve(sent) };
        let outcome = self.service.state().apply_at(
            Command::Check { charges: 1, id: None },
            Operands { charges: &[charge], ..Operands::default() },
            self.service.now(),
            &mut CommandDetails::default(),
        );
        let Outcome::Decided(decision) = outcome else { panic!("{outcome:?}") };
        decision.verdict == Verdict::Allow
    }

    /// Imports rows, and returns what the operator is told.
    async fn import(&self, rows: Vec<Row>) -> String {
        let report = self.service.bulk_rows().apply(by(), rows).await.unwrap();
        report.rows.into_iter().filter_map(|row| row.unwrap().warning).collect()
    }
}

#[derive(Clone, Copy, Debug)]
struct Month {
    from: u32,
    to: u32,
    quota: u64,
    used: u64,
}

/// It knows no changes: only the present values, and the windows that were used.
#[derive(Default)]
struct Model {
    /// 0 is the default.
    day: u32,
    zone: usize,
    used: Vec<Month>,
}

impl Model {
    fn billing_days(&self) -> impl Iterator<Item = u32> {
        (2027 * 12..).map(|month| {
            let date = |day| parse_time(&format!("{}-{:02}-{day:02}", month / 12, month % 12 + 1));
            let midnight = (1..=self.day.max(1)).rev().find_map(date).unwrap();
            to_epoch_secs(midnight).saturating_add_signed(-ZONES[self.zone].1 * HOUR as i32)
        })
    }

    fn month_at(&self, now: u32) -> Month {
        let used_until = self.used.last().map_or(0, |last| last.to);
        if now < used_until {
            return *self.used.last().unwrap();
        }
        let may_open = |day: u32| day >= used_until + 20 * HOUR;
        let to = self.billing_days().find(|day| *day > now && may_open(*day)).unwrap();
        let before = self.billing_days().take_while(|day| *day < to).last().unwrap();
        let from = if may_open(before) { before } else { used_until };
        let quota = (1000 * u64::from(to - from)).div_ceil((to - before).into());
        Month { from, to, quota, used: 0 }
    }

    fn allows(&mut self, now: u32, cost: u64) -> bool {
        let mut month = self.month_at(now);
        month.used += cost;
        if month.used > month.quota {
            return false;
        }
        self.used.pop_if(|last| last.from == month.from);
        self.used.push(month);
        true
    }
}

#[derive(Clone, Debug)]
enum Step {
    WaitHours(u32),
    WaitForNextWindow,
    Use(u64),
    PutDay(u32),
    Import { day: u32, zone: usize },
}

fn step() -> impl Strategy<Value = Step> {
    let day = || prop_oneof![0..3_u32, 28..32_u32, 0..32_u32];
    prop_oneof![
        1 => (1..30_u32).prop_map(Step::WaitHours),
        2 => (1..900_u32).prop_map(Step::WaitHours),
        1 => Just(Step::WaitForNextWindow),
        4 => prop_oneof![1..40_u64, 1..1100_u64].prop_map(Step::Use),
        2 => day().prop_map(Step::PutDay),
        2 => (day(), 0..ZONES.len()).prop_map(|(day, zone)| Step::Import { day, zone }),
    ]
}

async fn compare_with_model(steps: Vec<Step>) {
    let day_row = |day: u32| row("day", day.to_string().trim_start_matches('0'));
    let mut shop = Shop::new(POLICY);
    let mut model = Model::default();
    let mut now = START;
    for step in steps {
        match step {
            Step::WaitHours(hours) => now += hours * HOUR,
            Step::WaitForNextWindow => now = model.month_at(now).to + HOUR / 2,
            Step::Use(cost) => assert_eq!(shop.allows(&[], cost), model.allows(now, cost)),
            Step::PutDay(day) => {
                model.day = day;
                shop.service.submitter().apply_row(by(), day_row(day)).await.unwrap();
            }
            Step::Import { day, zone } => {
                model = Model { day, zone, ..model };
                shop.import(vec![day_row(day), row("zone", ZONES[zone].0)]).await;
            }
        }
        shop.service.clock().sync_to_entry(moment(now));

        let Quota::Calendar(found) = shop.resolve(&[]).quota else { unreachable!() };
        let at = found.boundaries();
        let month = model.month_at(now);
        assert_eq!((at.opens_at, at.ends_at, found.units()), (month.from, month.to, month.quota));
        assert_eq!(at.next_ends_at, model.month_at(month.to).to);
    }

    let key = shop.resolve(&[]).key;
    let page = shop.service.state().totals().page(page_of(key));
    let totals = page.and_then(|page| Some(page.get(&key)?.totals.clone())).unwrap_or_default();
    assert!(totals.is_sorted_by(|first, next| first.window.ends_at <= next.window.opens_at));
    let rows = totals.iter().map(|total| (total.window.opens_at, total.units as u64));
    assert!(rows.eq(model.used.iter().map(|month| (month.from, month.used))));
}

proptest! {
    #[test]
    fn the_windows_of_an_account_tile_time(steps in prop::collection::vec(step(), 1..40)) {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(compare_with_model(steps));
    }
}

#[tokio::test]
async fn without_totals_a_recorded_day_waits_and_one_from_the_gateway_does_not() {
    let mut shop = Shop::new(&POLICY.replace("keep = '3000day'", ""));
    assert!(shop.allows(&[], 1000));
    assert!(shop.import(vec![row("day", "15")]).await.contains("at 2027-04-01T00:00:00Z"));
    assert!(!shop.allows(&[], 1));
    assert!(shop.allows(&[("day", "15")], 1000));
}

#[tokio::test]
async fn counters_that_cannot_be_found_count_as_used_unless_the_account_is_new() {
    let mut shop = Shop::new(&POLICY.replace("per = ['account']", "per = ['account', 'model']"));
    assert!(shop.allows(&[("account", "other"), ("model", "m")], 1));
    assert_eq!(shop.import(vec![row("key", "k1"), row("day", "5")]).await, "");
    assert!(shop.allows(&[("model", "m")], 1000));

    let warning_text = shop.import(vec![row("key", "k2"), row("day", "15")]).await;
    assert!(warning_text.contains("at 2027-04-05T00:00:00Z"), "{warning_text}");
    assert!(!shop.allows(&[("model", "m")], 1));
}
