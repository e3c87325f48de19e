//! A limit in the form that requests need.
//!
//! A limit with several windows, such as `fixed = "5/min, 50/day"`, becomes one [`Limit`] for each
//! of them.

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
    /// Name of the limit.
    pub name: Box<str>,
    /// Name of the window; empty for kinds that have none.
    pub window: Box<str>,
    /// The quota, if it is the same for all requests. Otherwise one of those in its tables.
    pub quota: Quota,
    /// Number under which the table counts this limit's keys.
    pub id: LimitId,
    /// Its position among the limits of the API, sorted by name. All its windows have the same.
    pub(crate) number: u16,
    /// Whether the limit is in force.
    pub mode: Mode,
    /// HTTP status of a denial by this limit.
    pub status: u16,
    /// What to answer during an outage, when the limit cannot be decided.
    pub when_unavailable: WhenUnavailable,
    /// What one node of a cluster may admit from memory on each counter. `None`: checks use the
    /// log.
    pub share: Option<Share>,
    /// Which requests it is for.
    pub(crate) scope: Scope,
    /// How it makes the keys of its counters.
    pub keys: KeyScheme,
    /// How many units it allows, and in which window.
    pub capacity: Capacity,
    /// How many units a request costs here.
    pub pricing: Pricing,
    /// When it takes units, and how requests wait for them.
    pub charging: Charging,
    /// Where it stands in a chain.
    pub chain: ChainRole,
    /// When it tells people that its units run out.
    pub alerts: Alerts,
    /// How long it keeps totals.
    pub retention: Retention,
}

/// When a limit takes units, and how requests wait for them.
#[derive(Clone)]
pub struct Charging {
    /// What the limit, or else its API, asks for. Only [`Limit::share`] says whether it gets
    /// answers from memory.
    pub(crate) answer: AnswerFrom,
    /// Which requests are charged.
    pub(crate) on: ChargeOn,
    /// For [`ChargeOn::Report`], the reports that count; `None` is all of them.
    pub(crate) reports: Option<Matcher>,
    /// The reports that empty the counter.
    pub(crate) clears: Option<Matcher>,
    /// What becomes of a reservation that expires.
    pub(crate) unsettled: UnsettledAction,
    /// How long a denied request is told to wait, for kinds where time alone frees nothing.
    pub(crate) retry_after: Option<Nanos>,
    /// How long a request may wait for its [turn](tollkeeper_engine::delay) at a bucket.
    pub delay: Option<Nanos>,
}

/// Where a limit stands in a [chain](tollkeeper_engine::chain).
#[derive(Clone)]
pub struct ChainRole {
    /// Whether its chain may [split a cost](tollkeeper_engine::billing::payment) among its links. A prepaid
    /// balance without a chain counts as such a link, too.
    pub is_split: bool,
    /// The [number](Limit::number) of the limit that pays if this one lacks the units.
    pub(crate) otherwise: Option<u16>,
    /// Whether another limit names it in `otherwise`. It then applies only in that role.
    pub is_fallback: bool,
    /// With `otherwise`: for each request, whether its quota is the word `block`.
    pub(crate) is_blocked: Option<Values<bool>>,
}

/// When a limit tells people that its units run out.
#[derive(Clone)]
pub struct Alerts {
    /// From this percentage of the quota on, replies warn.
    pub(crate) warn: Option<u8>,
    /// At these percentages of the quota, a notice is sent. Ascending.
    pub notify: Box<[u8]>,
    /// When a balance falls to so many units, a notice is sent.
    pub low_balance_threshold: Option<u64>,
}

/// How long a limit keeps [totals](tollkeeper_engine::billing::totals).
#[derive(Clone)]
pub struct Retention {
    /// For how long its totals are kept after their windows have ended. See also
    /// [`Retention::configured_keep`].
    pub keep: Option<Nanos>,
    /// How long after its window's end such a total is final, if the policy says so.
    pub final_after: Option<Nanos>,
}

/// A value that a limit cannot use.
#[derive(Debug, thiserror::Error)]
#[error("limit `{limit}` needs {expected}, but the value is `{value}`")]
pub struct UnusableValue {
    value: String,
    limit: Box<str>,
    expected: &'static str,
}

/// The name of the limit in `plan` or `plan.day`.
pub(crate) fn strip_window(text: &str) -> &str {
    text.split_once('.').map_or(text, |(name, _)| name)
}

impl Limit {
    /// The kind of limit.
    pub const fn kind(&self) -> Kind {
        self.quota.kind()
    }

    /// Whether it goes on with the counters of a limit that had its name in an earlier policy.
    pub(crate) fn inherits_counters_from(&self, old: &Self) -> bool {
        old.kind() == self.kind()
            && old.capacity.window_identity == self.capacity.window_identity
            && old.keys.names == self.keys.names
    }

    /// Whether its units are money: it keeps totals for an invoice, or is a prepaid balance.
    pub fn is_billed(&self) -> bool {
        self.retention.configured_keep().is_some() || self.kind() == Kind::Prepaid
    }

    /// Checks a value that operators give to the attribute in a slot.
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

    /// Its name, with that of the window if it has one: `plan.day`.
    pub fn qualified_name(&self) -> String {
        let mut name = String::with_capacity(self.name.len() + 1 + self.window.len());
        name.push_str(&self.name);
        if !self.window.is_empty() {
            name.push('.');
            name.push_str(&self.window);
        }
        name
    }

    /// Whether `text` means this limit: `plan` means all windows of a limit, `plan.day` one.
    pub fn is_named(&self, text: &str) -> bool {
        let rest = text.strip_prefix(&*self.name);
        rest.is_some_and(|rest| rest.is_empty() || rest.strip_prefix('.') == Some(&*self.window))
    }

    /// Its quota for people. If it has several, the smallest and the largest: `5/min to 90/min`.
    pub fn quota_range(&self) -> String {
        let smallest =
            self.capacity.quotas.all().iter().flatten().min_by_key(|quota| quota.limit());
        let ends = [smallest.copied(), self.capacity.largest_quota()];
        let mut ends: Vec<_> =
            ends.iter().flatten().map(|quota| self.format_quota(quota)).collect();
        ends.dedup();
        ends.join(" to ")
    }

    /// Writes a quota of this limit for people: `60/min burst 120`, `25GB`.
    pub fn format_quota(&self, quota: &Quota) -> String {
        match quota {
            Quota::Blocked(_) if self.chain.is_in_chain() && !self.is_prepaid() => "0".to_owned(),
            _ => format_quota(quota, self.capacity.quota_context.measure),
        }
    }

    /// Everything that says which requests it is for, or which of them it counts.
    pub(crate) fn matchers(&self) -> impl Iterator<Item = &Matcher> + Clone {
        self.scope
            .on
            .iter()
            .chain([&self.scope.except])
            .chain(&self.charging.reports)
            .chain(&self.charging.clears)
    }

    /// Whether its verdict counts.
    pub(crate) fn effect(&self) -> Effect {
        match self.mode {
            Mode::Shadow => Effect::Shadow,
            Mode::Enforce | Mode::Off => Effect::Enforce,
        }
    }
}

impl ChainRole {
    /// Whether it is part of a chain. A balance alone is a chain of one link.
    pub fn is_in_chain(&self) -> bool {
        self.otherwise.is_some() || self.is_fallback || self.is_split
    }
}

impl Charging {
    /// Whether a cost is past use, and so is charged even if it does not fit. The released word
    /// for this in policies is `charge = "debt"`.
    pub fn is_retroactive(&self) -> bool {
        self.on == ChargeOn::Retroactive
    }

    /// Whether only reports charge it. In a *report*, a caller says how a request has ended after
    /// it was answered: that a login has failed, for example.
    pub fn counts_reports(&self) -> bool {
        self.on == ChargeOn::Report
    }

    /// Whether some reports empty its counters.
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
