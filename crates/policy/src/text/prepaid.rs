//! Parses and validates prepaid limits, whose counters are balances that grants fill.

use tollkeeper_engine::charge::ChargeOn;
use tollkeeper_engine::kinds::{Boundaries, Period};
use tollkeeper_engine::quota::{Kind, Quota, UNITS_MAX};

use super::code::ErrorCode;
use super::document::{LimitText, PaymentText};
use super::error::Errors;
use super::keywords::Mode;
use super::quota::{QuotaText, Window, WindowKind};
use super::table_reader::{
    TableReader, check_name, read_integer, read_text, report_expected_with_help,
};
use super::tree::{Text, TomlNode, TomlValue};
use super::value_tree::ValueTree;

/// Reads `split`, `low` and `was`. `kind` is `None` if the limit's kind could not be read.
pub(super) fn read_payment_settings(
    table_reader: &mut TableReader<'_>,
    kind: Option<Kind>,
    errors: &mut Errors,
) -> PaymentText {
    let mut payment = PaymentText::default();
    if let Some(entry) = table_reader.lookup("split") {
        match entry.node.value {
            TomlValue::Boolean(splits) => payment.split_span = splits.then_some(entry.key.span),
            _ => {
                report_expected_with_help(&entry.node, "a boolean", "write `split = true`", errors)
            }
        }
    }

    let low = table_reader.lookup("low");
    let was = table_reader.lookup("was");
    if kind.is_some_and(|kind| kind != Kind::Prepaid) {
        for entry in low.into_iter().chain(was) {
            let message = format!("`{}` is only for `prepaid`", entry.key.value);
            let help = "remove it, or make the limit a balance: `prepaid = true`";
            errors.push_with_help(ErrorCode::Misplaced, entry.key.span, message, help);
        }
        return payment;
    }

    payment.low = low.and_then(|entry| read_integer(&entry.node, 0, UNITS_MAX, errors));
    payment.was = was.and_then(|entry| read_text(&entry.node, errors)).cloned();
    if let Some(name) = &payment.was {
        check_name("limit", name, errors);
    }
    payment
}

/// Reads the value of `prepaid`, which must be `true`.
pub(super) fn read(node: &TomlNode, errors: &mut Errors) -> Option<ValueTree<QuotaText>> {
    if matches!(node.value, TomlValue::Boolean(true)) {
        return Some(quotas(Period::Month));
    }
    let message = "`prepaid` must be `true`: a balance has no quota";
    let help = "write `prepaid = true`, and fill balances with `tollkeeper credits grant`";
    errors.push_with_help(ErrorCode::Quota, node.span, message, help);
    None
}

/// Returns the quota of a balance whose totals are kept per `period`. The window boundaries are
/// placeholders, which are replaced for each request.
pub(super) fn quotas(period: Period) -> ValueTree<QuotaText> {
    let unset = Boundaries { opens_at: 0, ends_at: 1, next_ends_at: 2 };
    let quota = Quota::prepaid(period, unset).expect("the boundaries are in order");
    let window = Window { kind: WindowKind::Period(period as u8), name: String::new(), quota };
    ValueTree::Leaf(QuotaText::Windows(vec![window]))
}

/// Checks the settings of each prepaid limit, and that no two limits claim the same balances.
pub(super) fn check_balances(limits: &[LimitText], errors: &mut Errors) {
    for limit in limits.iter().filter(|limit| limit.kind == Kind::Prepaid) {
        check_settings(limit, errors);

        for part in limit.per.iter().filter(|part| !is_stable_attribute(part)) {
            let message = format!("a balance cannot be per `{}`", part.value);
            let help = "a grant identifies its customer by attributes, as in `per = [\"account\"]`";
            errors.push_with_help(ErrorCode::Key, part.span, message, help);
        }

        let Some(was) = &limit.payment.was else { continue };
        let mut others = limits.iter().filter(|other| other.name.value != limit.name.value);
        if let Some(other) = others.find(|other| other.key_name() == was.value) {
            let message = format!(
                "limits `{}` and `{}` both derive their keys from `{}`",
                limit.name.value, other.name.value, was.value
            );
            let help =
                "only one limit can own the balances: remove `was`, or rename the other limit";
            errors.push_with_help(ErrorCode::Duplicate, was.span, message, help);
        }
    }
}

/// Returns whether this entry of `per` is independent of routes, tiers and tables, which an edit of
/// the policy could change.
fn is_stable_attribute(part: &Text) -> bool {
    let name = part.value.as_str();
    !(matches!(name, "tier" | "class" | "route" | "method" | "path" | "endpoint")
        || name.starts_with(':')
        || name.ends_with("/entry"))
}

fn check_settings(limit: &LimitText, errors: &mut Errors) {
    const LOW: &str =
        "a balance has no quota to take a percentage of; `low = 100` sends a webhook event";
    let has_other_charge =
        limit.charge != ChargeOn::Allow && !limit.charge.is_charged_after_serving();
    let refused = [
        (
            limit.mode == Mode::Shadow,
            "be in shadow mode",
            "test the limit with `grant` in a policy test",
        ),
        (has_other_charge, "have this `charge`", "a denied request must cost no credits"),
        (!limit.notify.is_empty(), "have `notify`", LOW),
        (limit.warn.is_some(), "have `warn`", LOW),
        (
            limit.clears.is_some(),
            "have `clear`",
            "only `tollkeeper credits grant` adds to a balance",
        ),
        (
            limit.keys_max.is_some(),
            "have `max_keys`",
            "remove `max_keys`: only grants create balances",
        ),
    ];
    for (is_refused, description, help) in refused {
        if is_refused {
            let message = format!("prepaid limit `{}` cannot {description}", limit.name.value);
            errors.push_with_help(ErrorCode::Misplaced, limit.name.span, message, help);
        }
    }
}
