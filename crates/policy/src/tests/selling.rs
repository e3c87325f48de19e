//! Tests of split chains (spillover billing) and prepaid balances.

use crate::describe::diff::{diff, render_changes};
use crate::testing::{OverrideText, compile_text, errors_of};
use crate::{Overrides, render_report};

const PLAN: &str =
    "plan = { per = ['u'], calendar = '10/month', split = true, otherwise = 'more' }";
const BALANCE: &str = "more = { per = ['u'], prepaid = true }";
const LATER_LINKS: &str = "more = { per = ['u'], prepaid = true, otherwise = 'overage' }
overage = { per = ['u'], calendar = '10/month' }";

fn policy_text(limits: &str) -> String {
    format!("schema = 1\n[api.shop.limit]\n{limits}\n")
}

#[track_caller]
fn assert_refused(limits: &str, expected: &str) {
    let errors = errors_of(&policy_text(limits));
    assert!(errors.iter().any(|error| error.contains(expected)), "{limits}: {errors:?}");
}

#[track_caller]
fn assert_passes(limits: &str, steps: &str) {
    let text = format!("{}[[test]]\napi = 'shop'\nsteps = [{steps}]", policy_text(limits));
    let policy = compile_text(&text);
    let report = policy.run_tests();
    assert!(report.failed() == 0 && report.passed() > 0, "{}", render_report(&report));
    assert!(policy.warnings().is_empty(), "{:?}", policy.warnings());
}

#[test]
fn a_split_chain_warns_of_each_limit_without_keep_if_another_has_it() {
    let warnings = |limits: &str| -> Vec<String> {
        let text = policy_text(limits)
            .replace("[api.shop.limit]", "[api.shop]\nlog_attrs = ['u']\n[api.shop.limit]");
        let policy = compile_text(&text);
        policy.warnings().iter().map(|warning| warning.message.clone()).collect()
    };
    let missing = |name: &str, other: &str| {
        format!("limit `{name}` has no `keep`, although `{other}` in the same split chain does")
    };

    let chain = format!("{PLAN}\n{LATER_LINKS}");
    let first = chain.replace("split", "keep = '9day', split");
    assert_eq!(warnings(&first), [missing("more", "plan"), missing("overage", "plan")]);
    let last = chain.replace("'10/month' }", "'10/month', keep = '9day' }");
    assert_eq!(warnings(&last), [missing("plan", "overage"), missing("more", "overage")]);

    let all = chain.replace(" }", ", keep = '9day' }");
    for limits in [chain, all, first.replace("split = true, ", "")] {
        assert!(warnings(&limits).is_empty(), "{limits}");
    }
}

#[test]
fn links_of_a_split_chain_must_be_alike() {
    for (settings, expected) in [
        ("level = 5", "neither `calendar` nor `prepaid`"),
        ("calendar = '1/day, 5/month'", "exactly one window"),
        ("calendar = '5/day'", "a different window"),
        ("calendar = '5/month', tz = 'Europe/Berlin'", "a different window"),
        ("calendar = '5/month', anchor = 15", "a different window"),
        ("calendar = '5/month', clear = { status = '200' }", "it has `clear`"),
        ("calendar = '5/month', low = 1", "`low` is only for"),
        ("calendar = '5/month', was = 'old'", "`was` is only for"),
        ("prepaid = true, cost = 2", "a different `cost`"),
        ("prepaid = true, meter = 'tokens'", "but falls back to"),
        ("prepaid = true, charge = 'debt'", "the first limit does not"),
        ("prepaid = true, split = true", "only for the first limit"),
        ("prepaid = true, was = 'plan'", "both derive their keys"),
    ] {
        assert_refused(&format!("{PLAN}\nmore = {{ per = ['u'], {settings} }}"), expected);
    }
    assert_refused(&format!("{PLAN}\nmore = {{ prepaid = true }}"), "a different `per`");
    assert_refused("plan = { calendar = '5/day', split = true }", "needs `otherwise`");

    let chain = format!("{PLAN}\n{BALANCE}").replace("split", "unsettled = 'kept', split");
    assert_refused(&chain.replace("prepaid", "unsettled = 'returned', prepaid"), "`unsettled`");
}

#[test]
fn chains_that_share_a_link_must_be_alike() {
    for other in [PLAN.replace("true", "false"), PLAN.replace("month", "day")] {
        assert_refused(
            &format!("{PLAN}\nother_{other}\n{BALANCE}"),
            "two chains with different settings",
        );
    }
}

#[test]
fn a_balance_refuses_the_settings_of_a_quota() {
    for (setting, expected) in [
        ("answer = 'memory'", "cannot answer from memory"),
        ("mode = 'shadow'", "shadow mode"),
        ("charge = 'always'", "this `charge`"),
        ("notify = 80", "`notify`"),
        ("warn = '80%'", "`warn`"),
        ("clear = { status = '200' }", "`clear`"),
        ("max_keys = 5", "`max_keys`"),
        ("per = ['path']", "cannot be per `path`"),
    ] {
        assert_refused(&format!("more = {{ prepaid = true, {setting} }}"), expected);
    }
    assert_refused("more = { prepaid = 100 }", "has no quota");
}

#[test]
fn an_override_can_block_a_balance_but_not_fill_it() {
    let policy = compile_text(&policy_text(&format!("{PLAN}\n{BALANCE}")));
    let mut overrides = Overrides::default();
    let block = OverrideText {
        api: "shop",
        limit: "more",
        key: None,
        quota: Some("block"),
        mode: None,
        until: None,
    };
    assert_eq!(overrides.add(&policy, &block), Ok(1));

    for quota in ["0", "5", "unlimited"] {
        let refused = overrides.add(&policy, &OverrideText { quota: Some(quota), ..block });
        assert!(refused.unwrap_err().to_string().contains("tollkeeper credits grant"));
    }
    let all = OverrideText { limit: "*", quota: Some("unlimited"), ..block };
    assert_eq!(overrides.add(&policy, &all), Ok(1));
}

#[test]
fn only_name_per_and_meter_orphan_balances() {
    let old = compile_text(&policy_text(BALANCE));
    let series = old.api_limits().next().unwrap().1.series();
    for (limits, is_kept) in [
        (format!("{}\n{BALANCE}", PLAN.replace("month", "day")), true),
        (BALANCE.replace("more = {", "credits = { was = 'more',"), true),
        (BALANCE.replace("more", "credits"), false),
        (BALANCE.replace("'u'", "'team'"), false),
        (BALANCE.replace("true", "true, meter = 'tokens'"), false),
        (format!("{BALANCE}\n[api.shop.attribute]\nu = {{ ignore_case = true }}"), false),
    ] {
        let new = compile_text(&policy_text(&limits));
        assert_eq!(new.api_limits().any(|(_, limit)| limit.series() == series), is_kept);
        assert_eq!(render_changes(&diff(&old, &new)).contains("orphans"), !is_kept, "{limits}");
    }
}

#[test]
fn each_link_pays_what_it_has_and_a_refund_comes_off_the_last() {
    assert_passes(
        &format!("{PLAN}\n{LATER_LINKS}"),
        "{ grant = 'more', send = 'GET / u=a', amount = 5 },
         { send = 'GET / u=a', cost = 26, expect = 'deny' },
         { send = 'GET / u=a', cost = 18, reserve = 'r', expect = 'allow overage' },
         { settle = 'r', cost = 12 },
         { send = 'GET / u=a', expect = 'allow more', remaining = { more = 2, overage = 10 } },
         { send = 'GET / u=a', adjust = 'plan', by = -5 },
         { send = 'GET / u=a', expect = 'allow plan', remaining = { plan = 1, more = 5 } }",
    );
}

#[test]
fn debt_on_the_first_link_holds_for_the_chain() {
    assert_passes(
        &format!("{}\n{LATER_LINKS}", PLAN.replace("split", "charge = 'debt', split")),
        "{ send = 'GET / u=a', cost = 25, reserve = 'r', expect = 'deny' },
         { send = 'GET / u=a', cost = 25, expect = 'allow overage' },
         { send = 'GET / u=a', expect = 'deny' }",
    );
}

#[test]
fn a_grant_pays_for_its_customer_until_it_expires() {
    assert_passes(
        BALANCE,
        "{ grant = 'more', send = 'GET / u=a', amount = 5, expires = '1day' },
         { send = 'GET / u=b', expect = 'deny more' },
         { send = 'GET / u=a', expect = 'allow more', remaining = { more = 4 } },
         { at = '1day', send = 'GET / u=a', expect = 'deny more' }",
    );
}
