//! Tests of the conversion from descriptors to limits.

use proptest::prelude::*;
use tollkeeper_engine::key::Seed;
use tollkeeper_engine::time::UtcTime;
use tollkeeper_policy::testing::compile_text;
use tollkeeper_policy::{
    Action, AttributeSlot, Call, Context, Policy, Request, Scratch, Source, Waiting,
};

use super::*;

fn envoy(text: &str) -> Result<Imported, Diagnostic> {
    crate::envoy(text, OverrunMode::Deny)
}

fn diagnostics(text: &str) -> String {
    let imported = envoy(text).unwrap();
    compiled(&imported.policy);
    imported.diagnostics.iter().map(|diagnostic| format!("{diagnostic}\n")).collect()
}

fn compiled(text: &str) {
    let compiled = Policy::compile(&[Source { name: "p", text }], &Seed::new([7; 16]));
    if let Err(errors) = compiled {
        panic!("{errors}\n{text}");
    }
}

#[test]
fn an_envoy_rule_becomes_a_limit_for_exactly_its_descriptors() {
    let text = "domain: messaging\ndescriptors:\n\
                - key: message_type\n  value: marketing\n  descriptors:\n\
                \x20 - key: to_number\n    rate_limit: { unit: day, requests_per_unit: 5 }\n\
                - key: to_number\n  rate_limit: { unit: Day, requests_per_unit: 100 }\n";
    let imported = envoy(text).unwrap();
    assert_eq!(imported.diagnostics, []);
    let (_, limits) = imported.policy.split_once("[api.messaging.limit]\n").unwrap();
    assert_eq!(
        limits,
        "message_type_marketing_to_number = { on = { descriptor = \"message_type,to_number\", \
         message_type = \"marketing\" }, per = [\"to_number\"], missing = \"skip\", \
         fixed = \"5/day\" }\n\
         to_number = { on = { descriptor = \"to_number\" }, per = [\"to_number\"], \
         missing = \"skip\", fixed = \"100/day\" }\n"
    );
    compiled(&imported.policy);
}

#[test]
fn the_importer_reports_what_a_policy_cannot_say() {
    let text = "domain: a.b\nunit: day\ndescriptors:\n\
                - key: k\n  detailed_metric: true\n  rate_limit:\n    unit: second\n\
                \x20   requests_per_unit: 1\n    replaces:\n    - name: x\n    - name: y\n\
                - key: limit\n  rate_limit: { unit: hour, requests_per_unit: 1 }\n\
                - key: ip\n  value: 10.0.0.0/8\n  rate_limit: { unlimited: true, name: y }\n\
                - key: ip\n  value: 10.0.0.5/8\n  rate_limit: { unlimited: true }\n";
    let found = diagnostics(text);
    for expected in [
        "2: `unit` is ignored: envoyproxy/ratelimit does not read it at the top level",
        "5: `detailed_metric` is ignored: metrics are per limit",
        "`replaces` is ignored: no rule is named `x`\n",
    ] {
        assert!(found.contains(expected), "{expected}\n{found}");
    }
    assert!(!found.contains("`y`") && !found.contains("`limit`"), "{found}");
}

/// Regression: a rule for a network was imported without a warning, and matched no address.
#[test]
fn a_network_gets_a_warning_unless_envoy_sends_it_as_text() {
    let rule = |key: &str| {
        diagnostics(&format!(
            "domain: d\ndescriptors:\n- key: {key}\n  value: 192.0.2.0/24\n\
             \x20 rate_limit: {{ unit: day, requests_per_unit: 0 }}\n"
        ))
    };
    let found = rule("remote_address");
    assert!(found.contains("3: `192.0.2.0/24` is a network"), "{found}");
    assert!(found.contains("`remote_address = \"192.0.2.*\"`"), "{found}");
    for key in ["masked_remote_address", "generic_key", "header_match", "destination_cluster"] {
        assert_eq!(rule(key), "");
    }
}

/// Regression: `--strict` refused a constant that looks like a network, although its rule works.
#[test]
fn a_network_changes_a_rule_only_for_the_remote_address() {
    for (key, expected) in
        [("remote_address", &[true][..]), ("office", &[false]), ("generic_key", &[])]
    {
        let rules = format!(
            "domain: d\ndescriptors:\n- key: {key}\n  value: 10.0.0.0/8\n\
             \x20 rate_limit: {{ unit: day, requests_per_unit: 2 }}\n"
        );
        let diagnostics = envoy(&rules).unwrap().diagnostics;
        let found: Vec<_> = diagnostics.iter().map(|found| found.changes_rule).collect();
        assert_eq!(found, expected, "{diagnostics:?}");
    }
}

#[test]
fn a_domain_that_no_api_can_be_called_gets_another_name() {
    for domain in ["inline", "limit", "headers"] {
        let found = envoy(&format!("domain: {domain}\n")).unwrap().policy;
        compiled(&found);
        assert!(found.contains(&format!("[api.{domain}_]")), "{found}");
    }
}

#[test]
fn import_errors_say_what_is_allowed() {
    for (text, expected) in [
        ("descriptors: []\n", "1: `domain` is missing"),
        ("- a\n", "1: found no rule set"),
        ("domain: a\ndescriptors: 1\n", "2: `descriptors` is not a list"),
        ("domain: a\ndescriptors:\n- value: x\n", "3: a descriptor without `key`"),
        (
            "domain: a\ndescriptors:\n- key: x\n- key: x\n",
            "4: key `x` appears twice with the same value",
        ),
        (
            "domain: a\ndescriptors:\n- key: x\n  rate_limit: { unit: day, replaces: x }\n",
            "4: `replaces` is not a list",
        ),
        (
            "domain: a\ndescriptors:\n- key: x\n  rate_limit: { unit: day, replaces: [{}] }\n",
            "4: an entry of `replaces` without `name`",
        ),
        (
            "domain: a\ndescriptors:\n- key: x\n  rate_limit: { unit: day, name: l, replaces: [{ name: l }] }\n",
            "4: `l` cannot replace itself",
        ),
        (
            "domain: a\ndescriptors:\n- key: x\n  rate_limit: { unit: fortnight }\n",
            "4: unit must be one of second",
        ),
        (
            "domain: a\ndescriptors:\n- key: x\n  rate_limit: { unit: day, requests_per_unit: -1 }\n",
            "4: requests_per_unit must be from 0 to 4294967295, but is `-1`",
        ),
        (
            "domain: a\ndescriptors:\n- key: x\n  shadow_mode: maybe\n",
            "4: shadow_mode must be true or false, but is `maybe`",
        ),
    ] {
        let found = envoy(text).unwrap_err().to_string();
        assert!(found.starts_with(expected), "{found}\nis not\n{expected}");
    }
}

fn key() -> impl Strategy<Value = String> {
    "(generic_key|:path|k\\.1|remote_address|class|[a-c]{1,2})"
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    /// Whatever the keys and values are, the result is a valid policy.
    #[test]
    fn imported_policies_compile(
        rules in prop::collection::vec(
            (prop::collection::vec((key(), "[-a-z\"\\\\*/.]{0,6}"), 1..4), 0_u32..9),
            0..8,
        ),
    ) {
        let mut text = "domain: d\ndescriptors:\n".to_owned();
        if rules.is_empty() {
            text = "domain: d\n".to_owned();
        }
        for (index, (levels, units)) in rules.iter().enumerate() {
            // Each is under a level of its own, so that all of them differ.
            text.push_str(&format!("- key: top\n  value: \"{index}\"\n"));
            for (depth, (key, value)) in levels.iter().enumerate() {
                let pad = "  ".repeat(depth + 1);
                let value = value.replace('\\', "\\\\").replace('"', "\\\"");
                text.push_str(&format!(
                    "{pad}descriptors:\n{pad}- key: '{key}'\n{pad}  value: \"{value}\"\n"
                ));
            }
            let pad = "  ".repeat(levels.len() + 1);
            text.push_str(&format!(
                "{pad}rate_limit: {{ unit: hour, requests_per_unit: {units} }}\n"
            ));
        }
        let imported = envoy(&text).map_err(|error| TestCaseError::fail(format!("{error}\n{text}")))?;
        let source = Source { name: "p", text: &imported.policy };
        let compiled = Policy::compile(&[source], &Seed::new([7; 16]));
        prop_assert!(compiled.is_ok(), "{}\n{}", compiled.unwrap_err(), imported.policy);
    }
}

/// Whether a text matches a pattern in which `*` stands for any text.
fn matches(pattern: &[u8], text: &[u8]) -> bool {
    match pattern.split_first() {
        None => text.is_empty(),
        Some((b'*', rest)) => (0..=text.len()).any(|skipped| matches(rest, &text[skipped..])),
        Some((byte, rest)) => text.first() == Some(byte) && matches(rest, &text[1..]),
    }
}

proptest! {
    /// A request is charged by the best entry alone: one with the same value, then the first one
    /// whose pattern fits, then the one without a value.
    #[test]
    fn only_the_best_entry_counts(
        entries in prop::collection::vec("[ab*]{0,3}", 1..9), value in "[ab]{1,4}",
    ) {
        let mut distinct: Vec<&String> = Vec::new();
        for entry in &entries {
            if !distinct.contains(&entry) {
                distinct.push(entry);
            }
        }
        let rule = |(units, value): (usize, &&String)| {
            let rate = format!("{{unit: day, requests_per_unit: {}}}", units + 1);
            format!("- {{key: k, value: '{value}', rate_limit: {rate}}}\n")
        };
        let rules: String = distinct.iter().enumerate().map(rule).collect();
        let text = envoy(&format!("domain: d\ndescriptors:\n{rules}")).unwrap().policy;
        let policy = compile_text(&text);
        let handle = policy.find_handle("d", None).unwrap();
        let of_slot = |slot: &AttributeSlot| match &*slot.name {
            "method" => "GET",
            "path" => "/",
            "descriptor" => "k",
            _ => &value,
        };
        let values: Vec<Option<&[u8]>> = handle.slots().iter().map(|slot| Some(of_slot(slot).as_bytes())).collect();
        let request = Request { values: &values, costs: &[] };
        let (mut charges, context) = (Vec::new(), Context::at(UtcTime::from_nanos(0)));
        let call = Call::new(request, Action::Check(Waiting::NONE));
        handle
            .resolve(call, &context, &mut Scratch::default(), &mut charges, &mut Vec::new())
            .unwrap();
        let charged: Vec<u64> = charges.iter().map(|charge| charge.quota.limit()).collect();
        let best = distinct
            .iter()
            .position(|entry| **entry == value)
            .or_else(|| {
                let fits = |entry: &&String| {
                    entry.contains('*') && matches(entry.as_bytes(), value.as_bytes())
                };
                distinct.iter().position(fits)
            })
            .or_else(|| distinct.iter().position(|entry| entry.is_empty()));
        let expected: Vec<u64> = best.iter().map(|best| *best as u64 + 1).collect();
        prop_assert_eq!(charged, expected, "{}", text);
    }
}

/// Descriptors with a rate, one for each value.
fn descriptors(values: impl Iterator<Item = String>, units: u32) -> String {
    let rule = |value| {
        format!(
            "- {{key: k, value: \"{value}\", rate_limit: {{unit: day, requests_per_unit: {units}}}}}\n"
        )
    };
    format!("domain: d\ndescriptors:\n{}", values.map(rule).collect::<String>())
}

/// Regression: rules whose names are cut to the same bytes get numbers. The time for that grew with
/// the third power of their number, and 4,000 rules took 25 seconds.
#[test]
fn rules_beyond_what_an_api_may_have_are_refused_at_once() {
    let values = |count| (0..count).map(|number| format!("{}{number}", "a".repeat(60)));
    let policy = envoy(&descriptors(values(HANDLE_LIMITS_MAX), 5)).unwrap().policy;
    assert!(policy.contains("_2 = {") && policy.contains("_512 = {"));
    compiled(&policy);
    for (units, expected) in [
        (5, "515: more than 512 rules with a rate, which is the maximum"),
        (0, "1027: more than 1024 rules with a rate of 0, which is the maximum"),
    ] {
        let found = envoy(&descriptors(values(9_000), units)).unwrap_err().to_string();
        assert!(found.starts_with(expected), "{found}");
    }
}

/// Regression: each pattern left out all patterns above it, so that 4,000 of them became a policy
/// of 68 MB.
#[test]
fn a_pattern_leaves_out_only_what_it_may_match() {
    let policy =
        envoy(&descriptors((0..500).map(|number| format!("{number}*")), 5)).unwrap().policy;
    assert!(policy.contains("k = \"123*\" }, except = [{ k = [\"1*\", \"12*\"] }],"), "{policy}");
    assert!(policy.len() < 100_000, "{}", policy.len());
    compiled(&policy);
    let all_meet = (0..500).map(|number| format!("*{}{number}*", "a".repeat(100)));
    let found = envoy(&descriptors(all_meet, 5)).unwrap_err().to_string();
    assert!(found.contains("the policy has more than 1048576 bytes"), "{found}");
}

/// A rule set in which `QUOTA` stands for a rate with `quota_mode`.
fn with_quotas(descriptors: &str) -> String {
    let quota = "quota_mode: true, rate_limit: {unit: day, requests_per_unit: 2}";
    format!("domain: d\ndescriptors: [{}]\n", descriptors.replace("QUOTA", quota))
}

#[test]
fn quota_mode_is_imported_where_a_call_has_one_group() {
    for descriptors in [
        "{key: a, QUOTA}, {key: b, rate_limit: {unit: day, requests_per_unit: 1}}",
        "{key: a, QUOTA}, {key: b, quota_mode: true, rate_limit: {unlimited: true}}",
        "{key: a, QUOTA}, {key: a, value: vip, QUOTA}",
        "{key: backend_name, value: x, descriptors: [{key: a, QUOTA}, {key: b, QUOTA}]}",
    ] {
        let imported = envoy(&with_quotas(descriptors)).unwrap();
        compiled(&imported.policy);
        assert_eq!(imported.diagnostics.len(), 1, "{descriptors}");
        assert!(!imported.diagnostics[0].changes_rule, "{descriptors}");
    }
}

#[test]
fn quota_mode_is_refused_where_either_quota_lets_a_call_pass() {
    for (descriptors, fallback) in [
        ("{key: tenant, QUOTA}, {key: pool, QUOTA}", "pool"),
        ("{key: a, QUOTA, descriptors: [{key: b, QUOTA}]}", "a_b"),
        ("{key: generic_key, QUOTA}, {key: generic_key, value: b, QUOTA}", "generic_key_b"),
    ] {
        let error = envoy(&with_quotas(descriptors)).unwrap_err();
        assert!(error.message.contains(&format!("`otherwise = \"{fallback}\"`")), "{error}");
    }
}

#[test]
fn quota_mode_for_several_backends_warns_of_failover() {
    let descriptors = "{key: backend_name, value: a, QUOTA}, {key: backend_name, value: b, QUOTA}";
    let imported = envoy(&with_quotas(descriptors)).unwrap();
    assert!(imported.diagnostics[0].changes_rule);
    assert!(imported.diagnostics[0].message.contains("does not fail over"));
}

#[test]
fn the_quotas_of_envoy_ai_gateway_always_make_debt() {
    let rules = with_quotas("{key: backend_name, QUOTA}");
    assert!(envoy(&rules).unwrap().drops_costs);

    let imported = envoy(&rules.replace("domain: d", "domain: ai-gateway-quota")).unwrap();
    assert!(imported.policy.contains("fixed = \"2/day\", charge = \"debt\""));
    assert!(!imported.drops_costs);
}
