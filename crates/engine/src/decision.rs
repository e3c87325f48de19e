//! What the engine answers: decisions, the readings of single limits, and refusals.
//!
//! See also [chains].
//!
//! [chains]: crate::chain

use core::fmt;

use super::charge::{Charge, Effect, LimitId};
use super::delay::MaxDelay;
use super::kinds::{Fill, FractionLeft, NextUnit, USED_MAX};
use super::permit::Permit;
use super::quota::Quota;
use super::time::{Nanos, Now};

/// Whether a request may pass. A *denial* is the verdict that it is over a limit. That is an
/// answer, unlike a [`Refusal`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Verdict {
    /// It may, and was charged on all its limits.
    Allow,
    /// It may not. Only limits that count denials were charged.
    Deny,
}

/// The answer to one check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Decision {
    /// Whether the request may pass.
    pub verdict: Verdict,
    /// Which charge is the binding one, by its index in the check. If the check was denied, it is
    /// the one that makes it wait longest. If it was allowed, it is the one with the smallest
    /// fraction left. `None`: there were no enforced limits.
    pub binding: Option<usize>,
    /// The time of the decision. All durations count from here.
    pub now: Now,
    /// The permit, if the check has concurrency limits and was given one.
    pub permit: Option<Permit>,
    /// How long an allowed request must wait for [its turn](super::delay) before it starts.
    pub delay: Nanos,
}

impl Decision {
    /// The answer to a request that was allowed before, by readings that may contain its units.
    pub fn replayed(now: Now, readings: &mut [Reading]) -> Self {
        for reading in readings.iter_mut() {
            reading.fits = true;
        }

        let delay = readings.iter().map(Reading::replay_delay).max().unwrap_or_default();
        Self { delay, ..Self::plain(Verdict::Allow, binding_index(Verdict::Allow, readings), now) }
    }

    /// A decision without a permit and without a delay.
    #[inline(always)]
    pub const fn plain(verdict: Verdict, binding: Option<usize>, now: Now) -> Self {
        Self { verdict, binding, now, permit: None, delay: Nanos::ZERO }
    }
}

/// When the same request would pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retry {
    /// It fits now.
    Now,
    /// After this time, counted from the decision. It is exact: one nanosecond earlier the request
    /// is still denied.
    After(Nanos),
    /// Waiting does not help: the cost is more than the limit ever has.
    Never,
    /// When others give back units. For permits, this has the time until the first one expires.
    OnOthers(Option<Nanos>),
}

/// The state of one limit after the decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reading {
    /// The limit's quota.
    pub quota: Quota,
    /// The fill of the counter, with what the check has charged.
    pub fill: Fill,
    /// Units that the check asked for. If a link of a [split chain](crate::billing::payment) pays,
    /// its part of them.
    pub cost: u64,
    /// Whether this limit alone would have allowed the request.
    pub fits: bool,
    /// Whether the limit is *drained*: the request fitted it and was denied by another limit, but
    /// this one counts denials, and now has too little left for the same request.
    pub is_drained: bool,
    /// Whether this limit decides.
    pub effect: Effect,
    /// How long the request may wait for its turn at this limit.
    pub max_delay: MaxDelay,
}

impl Reading {
    /// The number that response headers show as the limit.
    pub fn limit(&self) -> u64 {
        self.quota.limit()
    }

    /// Units that can still be charged now.
    #[inline]
    pub fn remaining(&self) -> u64 {
        self.quota.remaining(self.fill)
    }

    /// The units that count against the quota.
    pub fn used(&self) -> u64 {
        self.fill.used().unwrap_or_else(|| self.limit().saturating_sub(self.remaining()))
    }

    /// Counts [held](crate::billing::holds) units of a window or a balance as used.
    #[inline]
    pub fn count_as_used(&mut self, held: u64) {
        if held > 0
            && let Fill::Window { used, .. } | Fill::Level { used } = &mut self.fill
        {
            *used = used.saturating_add(held).min(USED_MAX);
            self.fits = self.quota.fits(self.fill, self.cost);
        }
    }

    /// Finds out whether a denied request has [drained](Self::is_drained) the limit of `charge`.
    /// The fill must have the denial's units. Links are left to their chain.
    #[inline]
    pub(crate) fn record_denial(&mut self, charge: &Charge) {
        if self.fits && charge.counts_denials() && charge.on.chain_position().is_none() {
            self.is_drained = !self.quota.fits(self.fill, self.cost);
        }
    }

    /// Whether more than half of the quota is used. Every check asks, so this does not divide.
    #[inline(always)]
    pub fn is_over_half(&self) -> bool {
        match (&self.quota, self.fill) {
            (Quota::Bucket(bucket), Fill::Bucket { backlog }) => bucket.is_over_half(backlog),
            (quota, fill) => fill.used().is_some_and(|used| used > quota.limit() / 2),
        }
    }

    /// How much of the quota is used, in whole percent from 0 to 100.
    pub fn percent_used(&self) -> u8 {
        let FractionLeft { remaining, limit } = self.quota.fraction_left(&self.fill);
        (limit.saturating_sub(remaining).saturating_mul(100) / limit.max(1)) as u8
    }

    /// Whether this limit lets the request pass. One that does not decide always does.
    #[inline]
    pub fn passes(&self) -> bool {
        self.fits || self.effect != Effect::Enforce
    }

    /// Whether another link of its chain decides.
    #[inline]
    pub fn is_on_standby(&self) -> bool {
        self.effect == Effect::Standby
    }

    /// Whether the limit takes the cost if the request is allowed.
    #[inline]
    pub fn is_payer(&self) -> bool {
        self.fits && !self.is_on_standby()
    }

    /// When the same request passes this limit.
    #[inline(always)]
    pub fn retry(&self) -> Retry {
        match (&self.quota, self.fill) {
            _ if self.fits && !self.is_drained => Retry::Now,
            // The same result as `wait`, but quicker. During an attack, most checks end here.
            (Quota::Bucket(bucket), Fill::Bucket { backlog }) if self.cost <= bucket.burst() => {
                let wait = bucket.fits_after(backlog, self.cost).get();
                Retry::After(Nanos::new(wait.saturating_sub(self.max_delay.duration().get())))
            }
            _ => self.retry_slow(),
        }
    }

    /// The general case of [`Reading::retry`], for a request that does not fit.
    #[cold]
    fn retry_slow(&self) -> Retry {
        if let Quota::Prepaid(_) = self.quota {
            return Retry::OnOthers(None);
        }
        if self.cost > self.quota.limit() {
            return Retry::Never;
        }

        match (self.quota.fits_after(self.fill, self.cost), self.fill) {
            (Some(span), _) => Retry::After(span),
            (None, Fill::Permits { expires_after, .. }) => Retry::OnOthers(expires_after),
            (None, _) => Retry::OnOthers(None),
        }
    }

    /// How long this limit delays a request, if the counter was read before the charge.
    pub fn delay(&self) -> Nanos {
        if self.max_delay == MaxDelay::NONE || self.effect == Effect::Shadow || self.cost == 0 {
            return Nanos::ZERO;
        }
        self.max_delay.delay_for(&self.quota, self.fill, self.cost).unwrap_or_default()
    }

    /// The delay of a request that was charged before and comes again. Its own turn is not known
    /// any more, so it gets that of the last request in the queue, which is no earlier.
    pub(super) fn replay_delay(&self) -> Nanos {
        if self.max_delay == MaxDelay::NONE || self.effect == Effect::Shadow || self.cost == 0 {
            return Nanos::ZERO;
        }
        self.quota.fits_after(self.fill, 0).unwrap_or_default().min(self.max_delay.duration())
    }

    /// When one more unit is available.
    pub fn next_unit(&self) -> NextUnit {
        self.quota.next_unit(self.fill)
    }

    /// How long until the whole quota is available again. `None`: time alone does not bring it
    /// back.
    #[inline]
    pub fn refilled_after(&self) -> Option<Nanos> {
        self.quota.refilled_after(self.fill)
    }

    /// How hard it is for the request to get past this limit.
    pub(super) fn severity(&self) -> DenialSeverity {
        match self.retry() {
            Retry::Now => DenialSeverity::Passes,
            Retry::After(span) | Retry::OnOthers(Some(span)) => DenialSeverity::Wait(span),
            Retry::OnOthers(None) => DenialSeverity::UnknownWait,
            Retry::Never => match self.quota {
                Quota::Blocked(_) => DenialSeverity::Blocked,
                Quota::Cap(_) => DenialSeverity::OverCap,
                _ => DenialSeverity::NeverFits,
            },
        }
    }
}

/// How hard it is for a request to get past a limit, from the easiest to the hardest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DenialSeverity {
    Passes,
    Wait(Nanos),
    /// It depends on when others give units back.
    UnknownWait,
    NeverFits,
    /// It ranks above other costs that never fit, since a cap says what the client must change.
    OverCap,
    /// The limit has no units, and denies every request.
    Blocked,
}

impl Charge {
    /// The units that the charge takes if it pays: its cost, or in a split chain its part of the
    /// cost.
    #[inline(always)]
    pub fn paid_units(&self, reading: &Reading) -> u64 {
        if self.on.split_chain().is_some() { reading.cost.min(self.cost) } else { self.cost }
    }
}

/// Which of `readings` is the binding one. If several are equal, it is the first, so callers list
/// limits by name. Only an enforced limit is binding.
#[inline(always)]
pub fn binding_index(verdict: Verdict, readings: &[Reading]) -> Option<usize> {
    match (readings, verdict) {
        // With a single limit there is nothing to compare.
        ([reading], _) => (reading.effect == Effect::Enforce).then_some(0),
        (_, Verdict::Deny) => first_most_severe(readings),
        (_, Verdict::Allow) => first_with_min_remaining(readings),
    }
}

/// The first enforced limit among those that are hardest to get past.
fn first_most_severe(readings: &[Reading]) -> Option<usize> {
    let mut hardest: Option<(usize, DenialSeverity)> = None;
    for (index, reading) in readings.iter().enumerate() {
        if reading.effect != Effect::Enforce {
            continue;
        }

        let severity = reading.severity();
        if hardest.is_none_or(|(_, severity_max)| severity > severity_max) {
            hardest = Some((index, severity));
        }
    }
    hardest.map(|(index, _)| index)
}

/// The first enforced limit among those with the smallest fraction left.
fn first_with_min_remaining(readings: &[Reading]) -> Option<usize> {
    let mut smallest: Option<(usize, FractionLeft)> = None;
    for (index, reading) in readings.iter().enumerate() {
        if reading.effect != Effect::Enforce {
            continue;
        }

        let left = reading.quota.fraction_left(&reading.fill);
        if smallest.is_none_or(|(_, min_remaining)| left.is_less_than(min_remaining)) {
            smallest = Some((index, left));
        }
    }
    smallest.map(|(index, _)| index)
}

/// Why the engine did not decide. Nothing was charged.
///
/// Each variant begins with who can mend it: the caller, the operator, or this program ("Us").
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// Operator: the table or the limit has as many counters as it may have, and this key is new.
    #[error("{}", table_full_message(*.limit, *.keys_max))]
    TableFull {
        /// Whose cap was reached. `None`: the table's own.
        limit: Option<LimitId>,
        /// The cap. Zero: no cap was reached, but there is no memory.
        keys_max: u64,
    },
    /// Caller: a check has more charges than [`super::charge::CHARGES_MAX`].
    #[error("a check may have at most {} charges, but has {found}", super::charge::CHARGES_MAX)]
    TooManyCharges {
        /// How many there were.
        found: usize,
    },
    /// Caller: two charges of a check are on one counter and have different quotas.
    #[error("two charges on one counter have different quotas")]
    ConflictingQuotas,
    /// Caller: the number of permits can only be set to zero. Any other number would have to take
    /// or give somebody's permit.
    #[error("permits can only be set to 0, which releases them, but not to {used}")]
    PermitsCannotBeSet {
        /// The number that was asked for.
        used: u64,
    },
    /// Caller: only [grants](crate::billing::credits::Grant) and revocations change what a customer
    /// has paid for.
    #[error(
        "a prepaid balance cannot be reset or set; use `tollkeeper credits grant` or \
         `tollkeeper credits revoke`"
    )]
    BalanceCannotBeSet,
    /// Caller: an adjustment would be debt of a balance that does not exist.
    #[error(
        "the customer has had no grant, so nothing was charged; \
         use `tollkeeper credits grant` first"
    )]
    NoGrant,
    /// Us: the check waited too long after it was resolved, and the calendar windows that it knows
    /// have ended.
    #[error("the check waited for longer than a calendar window lasts")]
    WindowPassed,
    /// Caller: time has just jumped by years, and the table has not caught up yet.
    #[error("time has just jumped by years; ask again")]
    HorizonPassed,
    /// Operator: the instance has as many reservations as it may have.
    #[error("too many reservations are not settled; settle them, or use shorter leases")]
    TooManyReservations,
    /// Caller: a request came again, and the reservation that it made has ended.
    #[error("the reservation of this request id has ended; reserve with a new id")]
    ReservationEnded,
    /// Caller: the reservation does not have this meter.
    #[error("the reservation has no such meter; name only those that were granted")]
    UnknownMeter,
    /// Caller: the lease of a reservation is too short or too long.
    #[error("the lease must be between 1 ms and 12 hours, but is {found}")]
    BadLease {
        /// The lease that was asked for.
        found: Nanos,
    },
}

/// The message of [`Refusal::TableFull`].
fn table_full_message(limit: Option<LimitId>, keys_max: u64) -> impl fmt::Display {
    let full = if limit.is_some() { "limit" } else { "table" };
    fmt::from_fn(move |f| match keys_max {
        0 => write!(f, "the request needs memory, and the server has reached its --max-memory"),
        _ => write!(f, "the {full} has its maximum of {keys_max} counters, and this key is new"),
    })
}
