//! A compiled limit, which turns a request into a charge on one counter.
//!
//! A limit with several windows, such as `fixed = "5/min, 50/day"`, compiles to one [`Limit`] per
//! window.

pub(crate) mod key;

pub(crate) mod entries;

pub(crate) mod key_scheme;

pub(crate) mod name;

pub(crate) mod capacity;

pub(crate) mod scale;

pub(crate) mod calendar;

pub(super) mod transition;

pub(crate) mod pricing;

pub(crate) mod sum;

pub(crate) mod overrides;

pub(crate) mod charge;

pub(crate) mod plan;

pub(crate) mod scratch;

pub(crate) mod no_share;

use tollkeeper_engine::charge::{ChargeOn, Effect, LimitId};
use tollkeeper_engine::quota::{Kind, Quota};
use tollkeeper_engine::reservation::UnsettledAction;
use tollkeeper_engine::shares::Share;
use tollkeeper_engine::time::Nanos;

use crate::datetime::{Anchor, Zone};
use crate::range::is_malformed_number;
use crate::text::keywords::{AnswerFrom, Mode, WhenUnavailable};
use crate::text::quota::format_quota;

use super::matching::matcher::Matcher;
use super::matching::scope::Scope;
use super::matching::values::Values;

use calendar::CalendarWindow;
use capacity::Capacity;
use key_scheme::KeyScheme;
use pricing::Pricing;

/// One window of a limit, or the whole limit if its kind has no windows.
#[derive(Clone)]
pub struct Limit {
    pub name: Box<str>,
    /// The window's name. Empty for kinds without windows.
    pub window: Box<str>,
    /// The quota if it is the same for all requests, and otherwise one of those in `capacity`.
    pub quota: Quota,
    /// The id under which the table counts this limit's keys.
    pub id: LimitId,
    /// The limit's position among the API's limits, sorted by name. All its windows share the
    /// number.
    pub(crate) number: u16,
    pub mode: Mode,
    /// The HTTP status of a denial.
    pub status: u16,
    pub when_unavailable: WhenUnavailable,
    /// Each node's quota share, or `None` if the limit always uses the log.
    pub share: Option<Share>,
    pub(crate) scope: Scope,
    pub keys: KeyScheme,
    pub capacity: Capacity,
    pub pricing: Pricing,
    pub charging: Charging,
    pub chain: ChainRole,
    pub alerts: Alerts,
    pub retention: Retention,
}

/// When and how a limit is charged.
#[derive(Clone)]
pub struct Charging {
    /// What the limit or its API asks for. Only [`Limit::share`] says whether shares are actually
    /// used.
    pub(crate) answer: AnswerFrom,
    pub(crate) on: ChargeOn,
    /// The reports that are charged. `None` means all, if the limit counts reports.
    pub(crate) reports: Option<Matcher>,
    /// The reports that reset the counter.
    pub(crate) clears: Option<Matcher>,
    pub(crate) unsettled: UnsettledAction,
    /// The wait that a denial advises, for kinds where time alone frees no units.
    pub(crate) retry_after: Option<Nanos>,
    /// How long a bucket may [delay](tollkeeper_engine::delay) a request instead of denying it.
    pub delay: Option<Nanos>,
    /// How long a request may wait for a permit of a concurrency limit. This is `delay` in a policy.
    pub permit_wait: Option<Nanos>,
}

impl Charging {
    /// Returns whether the limit has `charge = "always"`.
    pub fn is_always(&self) -> bool {
        self.on == ChargeOn::Always
    }
}

/// A limit's part in a fallback chain.
#[derive(Clone)]
pub struct ChainRole {
    /// Whether the links of the chain may split a request's cost. Also true for a prepaid balance
    /// on its own.
    pub is_split: bool,
    /// The number of the fallback limit.
    pub(crate) otherwise: Option<u16>,
    /// Whether another limit names this one in `otherwise`. A fallback applies only in that role.
    pub is_fallback: bool,
    /// Whether a request's quota is `block` rather than 0. Only set with `otherwise`.
    pub(crate) is_blocked: Option<Values<bool>>,
}

#[derive(Clone)]
pub struct Alerts {
    /// The percentage of the quota from which responses carry a warning.
    pub(crate) warn: Option<u8>,
    /// The percentages of the quota at which webhook events are sent, in ascending order.
    pub notify: Box<[u8]>,
    /// The prepaid balance at which a webhook event is sent.
    pub low_balance_threshold: Option<u64>,
}

/// How a limit's usage totals are retained.
#[derive(Clone)]
pub struct Retention {
    /// How long a total is kept after its window ends. See also [`Retention::configured_keep`].
    pub keep: Option<Nanos>,
    /// How long after its window ends a total becomes final, if the policy sets this.
    pub final_after: Option<Nanos>,
}

/// An attribute value that a limit cannot use as its scale, time zone or anchor.
#[derive(Debug, thiserror::Error)]
#[error("limit `{limit}` needs {expected}, but the value is `{value}`")]
pub struct UnusableValue {
    value: String,
    limit: Box<str>,
    expected: &'static str,
}

/// Returns the `LIMIT` of `LIMIT.WINDOW`.
pub(crate) fn strip_window(text: &str) -> &str {
    text.split_once('.').map_or(text, |(name, _)| name)
}

impl Limit {
    pub const fn kind(&self) -> Kind {
        self.quota.kind()
    }

    /// Returns whether this limit keeps the counters of `old`, which had its name in an earlier
    /// policy.
    pub(crate) fn inherits_counters_from(&self, old: &Self) -> bool {
        old.kind() == self.kind()
            && old.capacity.window_identity == self.capacity.window_identity
            && old.keys.names == self.keys.names
    }

    /// Returns whether the limit's units are money: it keeps totals for invoices, or is a prepaid
    /// balance.
    pub fn is_billed(&self) -> bool {
        self.retention.configured_keep().is_some() || self.kind() == Kind::Prepaid
    }

    pub(crate) fn check_value(&self, slot: u16, value: &str) -> Result<(), UnusableValue> {
        if self.capacity.is_scaled_by(slot) && is_malformed_number(value.as_bytes()) {
            let expected = "a whole number";
            return Err(UnusableValue {
                value: value.to_owned(),
                limit: self.name.clone(),
                expected,
            });
        }

        let Some(CalendarWindow { zone, anchor, period, .. }) = &self.capacity.calendar else {
            return Ok(());
        };
        let expected = if zone.slot() == Some(slot) && Zone::from_name(value).is_none() {
            "a time zone, such as Europe/Berlin"
        } else if anchor.slot() == Some(slot) && Anchor::parse(*period, value).is_none() {
            "an anchor, such as 15 for a month that begins on the 15th"
        } else {
            return Ok(());
        };
        Err(UnusableValue { value: value.to_owned(), limit: self.name.clone(), expected })
    }

    /// Returns a name such as `plan.day`, or just `plan` if the limit has no windows.
    pub fn qualified_name(&self) -> String {
        let mut name = String::with_capacity(self.name.len() + 1 + self.window.len());
        name.push_str(&self.name);
        if !self.window.is_empty() {
            name.push('.');
            name.push_str(&self.window);
        }
        name
    }

    /// Returns whether `text` is this limit's name, with or without its window.
    pub fn is_named(&self, text: &str) -> bool {
        let rest = text.strip_prefix(&*self.name);
        rest.is_some_and(|rest| rest.is_empty() || rest.strip_prefix('.') == Some(&*self.window))
    }

    /// Formats the smallest and largest quotas as "A to B", or as one quota if they are equal.
    pub fn quota_range(&self) -> String {
        let smallest =
            self.capacity.quotas.all().iter().flatten().min_by_key(|quota| quota.limit());
        let ends = [smallest.copied(), self.capacity.largest_quota()];
        let mut ends: Vec<_> =
            ends.iter().flatten().map(|quota| self.format_quota(quota)).collect();
        ends.dedup();
        ends.join(" to ")
    }

    pub fn format_quota(&self, quota: &Quota) -> String {
        match quota {
            Quota::Blocked(_) if self.chain.is_in_chain() && !self.is_prepaid() => "0".to_owned(),
            _ => format_quota(quota, self.capacity.quota_context.measure),
        }
    }

    pub(crate) fn matchers(&self) -> impl Iterator<Item = &Matcher> + Clone {
        self.scope
            .on
            .iter()
            .chain([&self.scope.except])
            .chain(&self.charging.reports)
            .chain(&self.charging.clears)
    }

    pub(crate) fn effect(&self) -> Effect {
        match self.mode {
            Mode::Shadow => Effect::Shadow,
            Mode::Enforce | Mode::Off => Effect::Enforce,
        }
    }
}

impl ChainRole {
    /// Returns whether the limit is in a chain. A prepaid balance on its own is a chain of one
    /// link.
    pub fn is_in_chain(&self) -> bool {
        self.otherwise.is_some() || self.is_fallback || self.is_split
    }
}

impl Charging {
    /// Returns whether costs are charged after the fact, even if they exceed the quota
    /// (`charge = "debt"`).
    pub fn is_retroactive(&self) -> bool {
        self.on == ChargeOn::Retroactive
    }

    /// Returns whether only reports charge the limit. A *report* gives the outcome of a request
    /// that was already served, such as a failed login.
    pub fn counts_reports(&self) -> bool {
        self.on == ChargeOn::Report
    }

    pub fn is_cleared_by_reports(&self) -> bool {
        self.clears.is_some()
    }
}

impl core::fmt::Debug for Limit {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        let Self { name, window, quota, id, mode, .. } = self;
        f.debug_struct("Limit")
            .field("name", name)
            .field("window", window)
            .field("quota", quota)
            .field("id", id)
            .field("mode", mode)
            .finish_non_exhaustive()
    }
}
