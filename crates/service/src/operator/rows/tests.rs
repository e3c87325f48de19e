//! Tests of planning and applying rows, singly and in bulk.

use std::net::Ipv4Addr;
use std::sync::Arc;

use proptest::prelude::*;
use tollkeeper_engine::key::Seed;
use tollkeeper_engine::time::{Nanos, Now};
use tollkeeper_platform::clock::Clock;
use tollkeeper_policy::maxima::{FORMAT_3_OVERRIDES_MAX, OVERRIDES_MAX};
use tollkeeper_policy::{Action, Call, OperatorRecords, Request, Scratch, Source, Waiting};

use super::*;
use crate::tests::moment;
use crate::{Author, PreparedPolicy, Service};

const POLICY: &str = "schema = 1
[api.a]
tiers = ['free', 'pro']
tier_default = 'free'
subject.account = ['key']
limit.plan = { per = ['account'], fixed.tier = { free = '5/min, 50/day', pro = '10/min, 99/day' } }
[api.b]
tiers = ['free', 'pro']
tier_default = 'free'
subject.account = ['token']
limit.plan = { per = ['token'], fixed.tier = { free = '1/min', pro = '2/min' } }
";

fn compile(text: &str, seed: u8) -> Policy {
    Policy::compile(&[Source { name: "p", text }], &Seed::new([seed; 16])).unwrap()
}

fn service(seed: u8) -> Arc<Service> {
    let loaded = LoadedPolicy::new(compile(POLICY, seed), String::new(), moment().utc);
    let service = Service::new(100, 1, [1; 16], &Seed::new([seed; 16]), Clock::start(), loaded);
    let service = service.unwrap();
    service.clock.sync_to_entry(moment());
    service
}

fn by() -> Author {
    Author { principal: "ada".into(), address: Ipv4Addr::LOCALHOST.into() }
}

fn key(value: &str) -> IdentityName {
    IdentityName { api: None, attribute: "key".into(), value: IdentityValue::Plain(value.into()) }
}

fn put(name: IdentityName, account: &str, tier: Option<&str>) -> Row {
    Row::PutIdentity { name, account: account.into(), tier: tier.map(Into::into), key_tier: None }
}

fn record(limit: &str, account: &str, quota: &str) -> OverrideRecord {
    let (mode, until, author, reason) = Default::default();
    let (key, quota) = (Some(vec![("account".into(), account.into())]), Some(quota.into()));
    let (api, limit, set_at) = ("a".into(), limit.into(), moment().utc);
    OverrideRecord { api, limit, key, quota, mode, until, set_at, author, reason, layer: 0 }
}

fn set(record: OverrideRecord) -> Row {
    Row::SetOverride(record, LayerSelector::Own)
}

fn removal(OverrideRecord { api, limit, key, author, .. }: OverrideRecord) -> Row {
    Row::RemoveOverride(
        OverrideRecord { api, limit, key, author, ..OverrideRecord::default() },
        LayerSelector::Own,
    )
}

/// The effect of each row, or what is wrong with it.
async fn apply(service: &Arc<Service>, rows: Vec<Row>) -> Vec<String> {
    let checked = service.bulk_rows().check(rows.clone()).await.unwrap();
    assert_eq!(
        format!("{:?}", service.bulk_rows().apply(by(), rows).await.unwrap()),
        format!("{checked:?}")
    );
    let word = |row: RowReport| row.effect.name().to_owned();
    checked.rows.into_iter().map(|row| row.map_or_else(|error| error.to_string(), word)).collect()
}

/// The quotas that a request with one attribute gets.
fn quotas(service: &Service, api: &str, name: &str, value: &str) -> Vec<u64> {
    let loaded = service.policy.load();
    let handle = loaded.policy.find_handle(api, None).unwrap();
    let mut values = vec![None; handle.slots().len()];
    for (name, value) in [("method", "GET"), ("path", "/"), (name, value)] {
        values[handle.slot(name).unwrap()] = Some(value.as_bytes());
    }
    let (request, context) = (Request { values: &values, costs: &[] }, loaded.context(moment()));
    let mut charges = Vec::new();
    let call = Call::new(request, Action::Check(Waiting::NONE));
    handle.resolve(call, &context, &mut Scratch::default(), &mut charges, &mut vec![]).unwrap();
    charges.iter().map(|charge| charge.quota.limit()).collect()
}

#[tokio::test]
async fn a_tier_is_for_all_keys_of_an_account_and_older_records_count_until_it_is_set() {
    let service = service(7);
    let old = |value: &str, tier: &str| {
        let (account, key_tier) = ("a1".into(), Some(tier.into()));
        Row::PutIdentity { name: key(value), account, tier: None, key_tier }
    };
    assert_eq!(apply(&service, vec![old("k1", "pro"), old("k2", "free")]).await, ["new", "new"]);
    let minutes = || {
        let attributes = [("key", "k1"), ("key", "k2"), ("account", "a1")];
        attributes.map(|(name, value)| quotas(&service, "a", name, value)[0])
    };
    // Regression: a row without a tier took the key's own away.
    assert_eq!(apply(&service, vec![put(key("k1"), "a1", None)]).await, ["same"]);
    assert_eq!(minutes(), [10, 5, 5]);
    assert_eq!(apply(&service, vec![put(key("k3"), "a1", Some("pro"))]).await, ["new"]);
    assert_eq!(minutes(), [10, 10, 10]);
    let rows = vec![put(key("k2"), "a1", None), put(key("k3"), "a1", Some("free"))];
    assert_eq!(apply(&service, rows).await, ["same", "changed"]);
    assert_eq!(minutes(), [5, 5, 5]);
    let forget = Row::RemoveAccount { api: Some("a".into()), account: "a1".into() };
    assert_eq!(apply(&service, vec![forget]).await, ["removed"]);
    assert_eq!(minutes(), [10, 5, 5]);
}

/// Regression: only the changed row was set, and so came to win over the one after it.
#[tokio::test]
async fn the_later_override_of_a_file_still_wins_after_the_earlier_one_was_edited() {
    let service = service(7);
    let rows = |both| {
        let records = [record("plan", "a1", both), record("plan.day", "a1", "7/day")];
        records.map(set).to_vec()
    };
    assert_eq!(apply(&service, rows("6/min, 60/day")).await, ["new", "new"]);
    assert_eq!(apply(&service, rows("6/min, 60/day")).await, ["same", "same"]);
    assert_eq!(apply(&service, rows("3/min, 60/day")).await, ["changed", "changed"]);
    assert_eq!(quotas(&service, "a", "account", "a1"), [3, 7]);
}

#[tokio::test]
async fn a_record_that_stays_as_it_is_need_not_fit_the_policy() {
    let service = service(7);
    apply(&service, vec![put(key("k1"), "a1", Some("pro"))]).await;
    let (policy, records) =
        (compile(&POLICY.replace("pro", "gold"), 7), service.records().current());
    let prepared =
        PreparedPolicy::new(policy, service.policies().ids(), &records.overrides).unwrap();
    service
        .policies()
        .replace(prepared, String::new(), moment().utc, service.policies().ids())
        .unwrap();
    let rows = ["a1", "a2"].map(|account| put(key("k1"), account, Some("pro")));
    let refusal = "API `a` has no tier `pro`; its tiers are free, gold";
    assert_eq!(apply(&service, rows.to_vec()).await, ["same", refusal]);
}

/// Once, such an API refused identities, and such a class ignored them.
#[tokio::test]
async fn a_limit_that_does_not_count_by_account_has_the_tier_of_the_account() {
    let service = service(7);
    let name = IdentityName { attribute: "token".into(), ..key("t1") };
    service.submitter().apply_row(by(), put(name, "a1", Some("pro"))).await.unwrap();
    assert_eq!(["t1", "t2"].map(|token| quotas(&service, "b", "token", token)), [[2], [1]]);
    assert_eq!(quotas(&service, "a", "account", "a1"), [5, 50], "each API has its own accounts");
}

#[tokio::test]
async fn one_wrong_row_changes_nothing_and_an_id_is_only_for_its_own_cluster() {
    let (own, other) = (service(7), service(8));
    let report = own.bulk_rows().check(vec![put(key("k1"), "a1", None)]).await.unwrap();
    let id = IdentityValue::Id(report.rows[0].as_ref().unwrap().id.clone());
    let by_id = put(IdentityName { value: id, ..key("") }, "a1", Some("pro"));
    let rows = vec![put(key("k2"), "a2", None), by_id.clone(), put(key("k3"), "a3", Some("gold"))];
    let found = apply(&other, rows).await;
    assert_eq!(found[0], "new");
    assert!(found[1].contains("is from another cluster"), "{found:?}");
    assert_eq!(found[2], "API `a` has no tier `gold`; its tiers are free, pro");
    assert_eq!((other.loaded().record_bytes(), other.audit().drain()), (0, vec![]));
    assert_eq!(apply(&own, vec![by_id]).await, ["new"]);
    assert_eq!(quotas(&own, "a", "key", "k1"), [10, 99]);
}

#[tokio::test]
async fn many_rows_share_one_audit_line_and_one_count_of_bytes() {
    let service = service(7);
    let numbers = || (0..1500).map(|number| number.to_string());
    let rows: Vec<_> = numbers().map(|number| put(key(&number), &number, Some("pro"))).collect();
    let growth = service.bulk_rows().apply(by(), rows.clone()).await.unwrap().growth;
    assert_eq!((growth.identities, growth.accounts), (1500, 1500));
    assert!((growth.bytes..growth.bytes + 4096).contains(&service.loaded().record_bytes()));
    let lines: Vec<_> = service.audit().drain().into_iter().map(|line| line.after).collect();
    assert_eq!(lines, ["1500 accounts of a set to tier pro, 1500 identities a.key put"]);
    assert!(apply(&service, rows).await.iter().all(|effect| effect == "same"));
    assert_eq!(service.audit().drain(), []);

    let (mut records, restarted) = (OperatorRecords::default(), self::service(7));
    service.records().current().changes().for_each(|change| records.replay(change));
    restarted.records().restore(records);
    assert_eq!(restarted.loaded().record_bytes(), service.loaded().record_bytes());
    assert_eq!(quotas(&restarted, "a", "key", "1499"), [10, 99]);

    let account = |account| Row::RemoveAccount { api: Some("a".into()), account };
    let removals =
        numbers().flat_map(|number| [Row::RemoveIdentity(key(&number)), account(number)]);
    service.bulk_rows().apply(by(), removals.collect()).await.unwrap();
    assert_eq!(service.loaded().record_bytes(), 0);
    let too_many = Growth { overrides: OVERRIDES_MAX as u64 + 1, ..Growth::default() };
    assert!(service.submitter().admit_records(too_many).is_err());
}

/// Nodes of format 3 refuse the single change, so all nodes must.
#[tokio::test]
async fn more_overrides_than_older_nodes_take_come_in_batches_and_end_in_steps() {
    let service = service(7);
    let until = Some(moment().utc.after(Nanos::from_secs(3600)));
    let ending =
        |number: usize| OverrideRecord { until, ..record("plan", &number.to_string(), "7/min") };
    let rows = (0..FORMAT_3_OVERRIDES_MAX).map(|number| set(ending(number)));
    service.bulk_rows().apply(by(), rows.collect()).await.unwrap();
    let lasting = record("plan", "a1", "8/min");
    assert!(service.records().apply_change(OperatorChange::SetOverride(lasting.clone())).is_err());
    service.submitter().apply_row(by(), set(lasting)).await.unwrap();
    assert_eq!(["77", "a1"].map(|account| quotas(&service, "a", "account", account)[0]), [7, 8]);

    let later = Nanos::from_secs(7200);
    service.clock.sync_to_entry(Now::new(moment().time.after(later), moment().utc.after(later)));
    let count = || service.policy.load().overrides().records().count();
    assert!(service.records().remove_some_expired());
    assert_eq!(count(), FORMAT_3_OVERRIDES_MAX + 1 - 256);
    while service.records().remove_some_expired() {}
    assert_eq!(count(), 1);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]
    /// Overrides of a limit and of its windows name the same counters. The latest counts, whatever
    /// was replaced or removed, also while another policy was being prepared.
    #[test]
    fn changes_one_by_one_lead_to_what_a_plain_list_says(
        steps in prop::collection::vec((0..3_usize, 0..2_usize, prop::option::of(100..200_u64)), 0..24),
        prepared_at in 0..24_usize,
    ) {
        let (service, mut list) = (service(7), Vec::new());
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let prepare = || {
            let policy = compile(&POLICY.replace("[api.a]", "[api.a]\nlimit.a.fixed = '1/s'\nlimit.a.mode = 'off'"), 7);
            let records = service.records().current().overrides;
            PreparedPolicy::new(policy, service.policies().ids(), &records).unwrap()
        };
        let mut prepared = prepare();
        for (step, (limit, account, units)) in steps.into_iter().enumerate() {
            if step == prepared_at {
                prepared = prepare();
            }
            let n = units.unwrap_or(1);
            let quota = [format!("{n}/min"), format!("{n}/day"), format!("{n}/min, {n}/day")];
            let name = ["plan.minute", "plan.day", "plan"][limit];
            let record = record(name, &account.to_string(), &quota[limit]);
            let row = if units.is_some() { set(record) } else { removal(record) };
            runtime.block_on(service.submitter().apply_row(by(), row)).unwrap();
            list.retain(|(listed, whose, _)| (*listed, *whose) != (limit, account));
            list.extend(units.map(|units| (limit, account, units)));
        }
        let expected = [0, 1].map(|account| {
            Vec::from([(0, 5), (1, 50)].map(|(window, usual)| {
                let latest = list.iter().rfind(|entry| entry.1 == account && [window, 2].contains(&entry.0));
                latest.map_or(usual, |entry| entry.2)
            }))
        });
        let found = || ["0", "1"].map(|account| quotas(&service, "a", "account", account));
        prop_assert_eq!(&found(), &expected);
        let bytes = service.loaded().record_bytes();
        let policies = service.policies();
        policies.replace(prepared, String::new(), moment().utc, policies.ids()).unwrap();
        prop_assert_eq!((found(), service.loaded().record_bytes()), (expected, bytes));
    }
}
