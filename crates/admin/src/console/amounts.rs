//! Formats amounts and quotas with thousands separators and their meter.
//!
//! The meter `requests` is omitted, because one request may cost several of its units.

use tollkeeper_policy::{Policy, REQUESTS};

use crate::bodies::LimitState;
use crate::humanize::thousands;

/// Formats an amount, such as `1,204,000 tokens`.
pub(super) fn format_amount(units: u64, limit: &LimitState) -> String {
    match limit.meter.as_deref() {
        None | Some(REQUESTS) => thousands(units),
        Some(meter) => format!("{} {meter}", thousands(units)),
    }
}

/// Formats a quota given in policy syntax, such as `1,500,000/month (tokens)`.
pub(super) fn format_quota(written: &str, meter: Option<&str>) -> String {
    let text = written.split(' ').map(with_separators).collect::<Vec<_>>().join(" ");
    match meter {
        None | Some(REQUESTS) => text,
        Some(meter) => format!("{text} ({meter})"),
    }
}

pub(super) fn format_counter_quota(limit: &LimitState) -> String {
    format_quota(limit.quota.as_deref().unwrap_or_default(), limit.meter.as_deref())
}

/// Returns the meter of a limit with a name such as `shop.plan` or `shop.plan.day`.
pub(super) fn find_meter<'p>(policy: &'p Policy, name: &str) -> Option<&'p str> {
    let (api, name) = name.split_once('.')?;
    let api = policy.find_handle(api, None)?;
    let limit = api.limits().iter().find(|limit| limit.is_named(name))?;
    api.meters().get(usize::from(limit.pricing.meter)).map(|meter| &**meter)
}

/// Adds thousands separators to the number at the start of `word`, if there is one.
fn with_separators(word: &str) -> String {
    let (digits, rest) = word.split_at(word.bytes().take_while(u8::is_ascii_digit).count());
    digits.parse().map_or_else(|_| word.to_owned(), |number| thousands(number) + rest)
}
