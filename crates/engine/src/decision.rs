//! The result of a check: a [`Decision`] with one [`Reading`] per charge, or a [`Refusal`].

use alloc::vec::Vec;
use core::fmt;
use core::hint::cold_path;
use core::num::NonZeroU64;

use super::charge::{Charge, Effect, LimitId};
use super::delay::MaxDelay;
use super::kinds::{Fill, FractionLeft, NextUnit, Numbers, USED_MAX};
use super::permit::Permit;
use super::quota::Quota;
use super::time::{Nanos, Now};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Verdict {
    /// The request may pass, and was charged on all its limits.
    Allow,
    /// The request is over a limit. Only limits that count denials were charged.
    Deny,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Decision {
    pub verdict: Verdict,
    /// The index of the binding charge. See [`binding_index`].
    pub binding: Option<usize>,
    /// The time of the decision. All durations are relative to it.
    pub now: Now,
    /// The permit, if the check has concurrency limits and acquired one.
    pub permit: Option<Permit>,
    /// How long the caller must wait before it serves the request.
    pub delay: Nanos,
}

impl Decision {
    /// Returns the decision for an idempotent replay. Marks all `readings` as fitting, because they
    /// may already include the request's units.
    pub fn replayed(now: Now, readings: &mut [Reading]) -> Self {
        for reading in readings.iter_mut() {
            reading.fits = true;
        }

        let delay = readings.iter().map(Reading::replay_delay).max().unwrap_or_default();
        Self { delay, ..Self::plain(Verdict::Allow, binding_index(Verdict::Allow, readings), now) }
    }

    /// Returns a decision with no permit and no delay.
    #[inline]
    pub const fn plain(verdict: Verdict, binding: Option<usize>, now: Now) -> Self {
        Self { verdict, binding, now, permit: None, delay: Nanos::ZERO }
    }
}

/// When the same request would pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retry {
    Now,
    /// After exactly this time. One nanosecond earlier, the request is still denied.
    After(Nanos),
    /// The cost exceeds the quota.
    Never,
    /// Other callers must free units first. For permits, holds the time until the earliest expiry.
    OnOthers(Option<Nanos>),
}

/// The state of one limit after a decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reading {
    pub quota: Quota,
    /// Includes what the check charged.
    pub fill: Fill,
    /// The requested units. For a paying link of a split chain, only that link's part.
    pub cost: u64,
    /// Whether this limit alone would have allowed the request.
    pub fits: bool,
    /// True if the request fitted this limit and was denied by another, but this limit counts
    /// denials and now has too little left for a retry.
    pub is_drained: bool,
    pub effect: Effect,
    pub max_delay: MaxDelay,
}

/// Returns `count` readings from `start` on for a check to overwrite, and lengthens `buffer` if
/// necessary. Building a reading elsewhere and appending it would copy it twice.
#[inline(always)]
pub(crate) fn readings_at(buffer: &mut Vec<Reading>, start: usize, count: usize) -> &mut [Reading] {
    if buffer.len() < start + count {
        cold_path();
        buffer.resize(start + count, Reading::PLACEHOLDER);
    }
    &mut buffer[start..start + count]
}

impl Reading {
    const PLACEHOLDER: Self = Self {
        quota: Charge::PLACEHOLDER.quota,
        fill: Fill::Stateless,
        cost: 0,
        fits: true,
        is_drained: false,
        effect: Charge::PLACEHOLDER.effect,
        max_delay: MaxDelay::NONE,
    };

    /// Returns the numbers that a response reports, as `convert` makes them.
    #[inline]
    pub fn with_numbers<R>(&self, convert: impl Fn(Numbers) -> R) -> R {
        self.quota.with_numbers(&self.fill, convert)
    }

    /// Returns the limit that response headers show.
    #[inline]
    pub fn limit(&self) -> u64 {
        self.quota.limit()
    }

    #[inline]
    pub fn remaining(&self) -> u64 {
        self.quota.remaining(self.fill)
    }

    pub fn used(&self) -> u64 {
        self.fill.used().unwrap_or_else(|| self.limit().saturating_sub(self.remaining()))
    }

    /// Counts the units of open [holds](crate::billing::holds) as used in a window or balance, and
    /// recomputes `fits`.
    #[inline]
    pub fn count_as_used(&mut self, held: u64) {
        if held > 0
            && let Fill::Window { used, .. } | Fill::Level { used } = &mut self.fill
        {
            *used = used.saturating_add(held).min(USED_MAX);
            self.fits = self.quota.fits(self.fill, self.cost);
        }
    }

    /// Sets `is_drained` after a denial. `fill` must already include the denial's units. Links are
    /// left to their chain.
    #[inline]
    pub(crate) fn record_denial(&mut self, charge: &Charge) {
        if self.fits && charge.counts_denials() && charge.on.chain_position().is_none() {
            self.is_drained = !self.quota.fits(self.fill, self.cost);
        }
    }

    /// Returns whether more than half of the quota is used. Every check calls this, so it avoids a
    /// general division.
    #[inline(always)]
    pub fn is_over_half(&self) -> bool {
        match (&self.quota, &self.fill) {
            (Quota::Bucket(bucket), Fill::Bucket { backlog }) => bucket.is_over_half(*backlog),
            (Quota::Calendar(calendar), Fill::Window { used, .. }) => *used > calendar.units() / 2,
            (quota, fill) => {
                cold_path();
                fill.used().is_some_and(|used| used > quota.limit() / 2)
            }
        }
    }

    /// Returns a whole percentage from 0 to 100.
    pub fn percent_used(&self) -> u8 {
        let FractionLeft { remaining, limit } = self.quota.fraction_left(&self.fill);
        (limit.saturating_sub(remaining).saturating_mul(100) / limit.max(1)) as u8
    }

    /// Returns whether this limit lets the request pass, as a limit that is not enforced always
    /// does.
    #[inline]
    pub fn passes(&self) -> bool {
        self.fits || self.effect != Effect::Enforce
    }

    #[inline]
    pub fn is_on_standby(&self) -> bool {
        self.effect == Effect::Standby
    }

    /// Returns whether this limit pays the cost if the request is allowed.
    #[inline]
    pub fn is_payer(&self) -> bool {
        self.fits && !self.is_on_standby()
    }

    #[inline(always)]
    pub fn retry(&self) -> Retry {
        if self.fits && !self.is_drained {
            return Retry::Now;
        }
        match (&self.quota, self.fill) {
            // A fast path with the same result as `retry_slow`. During an attack, most checks end
            // here.
            (Quota::Bucket(bucket), Fill::Bucket { backlog }) if self.cost <= bucket.burst() => {
                let wait = bucket.fits_after(backlog, self.cost).get();
                Retry::After(Nanos::new(wait.saturating_sub(self.max_delay.duration().get())))
            }
            _ => self.retry_slow(),
        }
    }

    #[cold]
    fn retry_slow(&self) -> Retry {
        if let Quota::Prepaid(_) = self.quota {
            return Retry::OnOthers(None);
        }
        if let Fill::Blocked { ends_after } = self.fill {
            return Retry::After(ends_after);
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

    /// Returns how long this limit delays the request. The reading must be from before the charge.
    pub fn delay(&self) -> Nanos {
        if self.max_delay == MaxDelay::NONE || self.effect == Effect::Shadow || self.cost == 0 {
            return Nanos::ZERO;
        }
        self.max_delay.delay_for(&self.quota, self.fill, self.cost).unwrap_or_default()
    }

    /// Returns the delay for an idempotent replay. The original delay is unknown, so this uses that
    /// of the last queued request, which is never earlier.
    pub(super) fn replay_delay(&self) -> Nanos {
        if self.max_delay == MaxDelay::NONE || self.effect == Effect::Shadow || self.cost == 0 {
            return Nanos::ZERO;
        }
        self.quota.fits_after(self.fill, 0).unwrap_or_default().min(self.max_delay.duration())
    }

    #[inline]
    pub fn next_unit(&self) -> NextUnit {
        self.quota.next_unit(self.fill)
    }

    /// Returns the time until the whole quota is available, or `None` if time alone does not
    /// restore it.
    #[inline]
    pub fn refilled_after(&self) -> Option<Nanos> {
        self.quota.refilled_after(self.fill)
    }

    #[inline(always)]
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

/// How severe a denial is, in increasing order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DenialSeverity {
    Passes,
    Wait(Nanos),
    /// The wait depends on when other callers free units.
    UnknownWait,
    NeverFits,
    /// Ranks above `NeverFits`, because a cap tells the client what to change.
    OverCap,
    Blocked,
}

impl Charge {
    /// Returns the part of the cost that this charge pays, which in a split chain may be less than
    /// the whole.
    #[inline]
    pub fn paid_units(&self, reading: &Reading) -> u64 {
        if self.on.split_chain().is_some() { reading.cost.min(self.cost) } else { self.cost }
    }
}

/// Returns the index of the binding limit, or `None` if no reading is enforced.
///
/// For a denial, the binding limit is the one with the longest wait. Otherwise it is the one with
/// the smallest fraction left. The first reading wins a tie, so callers list limits by name.
#[inline(always)]
pub fn binding_index(verdict: Verdict, readings: &[Reading]) -> Option<usize> {
    match (readings, verdict) {
        ([reading], _) => (reading.effect == Effect::Enforce).then_some(0),
        (_, Verdict::Deny) => first_most_severe(readings),
        (_, Verdict::Allow) => first_with_min_remaining(readings),
    }
}

#[inline(never)]
fn first_most_severe(readings: &[Reading]) -> Option<usize> {
    let mut most_severe: Option<(usize, DenialSeverity)> = None;
    for (index, reading) in readings.iter().enumerate() {
        if reading.effect != Effect::Enforce {
            continue;
        }

        let severity = reading.severity();
        if most_severe.is_none_or(|(_, severity_max)| severity > severity_max) {
            most_severe = Some((index, severity));
        }
    }
    most_severe.map(|(index, _)| index)
}

#[inline(always)]
fn first_with_min_remaining(readings: &[Reading]) -> Option<usize> {
    // The loop below gives the same result, at twice the cost.
    if let [first, second] = readings
        && first.effect == Effect::Enforce
        && second.effect == Effect::Enforce
    {
        let [first, second] =
            [first.quota.fraction_left(&first.fill), second.quota.fraction_left(&second.fill)];
        return Some(second.is_less_than(first).into());
    }
    first_of_many_with_min_remaining(readings)
}

#[inline(never)]
fn first_of_many_with_min_remaining(readings: &[Reading]) -> Option<usize> {
    let mut enforced =
        readings.iter().enumerate().filter(|(_, read)| read.effect == Effect::Enforce);
    let (mut binding, first) = enforced.next()?;
    let mut smallest = first.quota.fraction_left(&first.fill);
    for (index, reading) in enforced {
        let left = reading.quota.fraction_left(&reading.fill);
        if left.is_less_than(smallest) {
            (binding, smallest) = (index, left);
        }
    }
    Some(binding)
}

/// The reason why a command could not be decided. Unlike a denial, a refusal is an error, and
/// nothing was charged.
///
/// The operator must resolve `TableFull` and `TooManyReservations`, and `WindowPassed` is the
/// server's fault. The caller must resolve the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("{}", table_full_message(*.limit, *.shortage))]
    TableFull {
        /// The limit that reached its maximum, or `None` for the whole table.
        limit: Option<LimitId>,
        shortage: Shortage,
    },
    #[error("a check may have at most {} charges, but has {found}", super::charge::CHARGES_MAX)]
    TooManyCharges { found: usize },
    #[error("two charges on one counter have different quotas")]
    ConflictingQuotas,
    /// Any value but 0 would have to revoke or create some caller's permit.
    #[error("permits can only be set to 0, which releases them, but not to {used}")]
    PermitsCannotBeSet { used: u64 },
    #[error(
        "a prepaid balance cannot be reset or set; use `tollkeeper credits grant` or \
         `tollkeeper credits revoke`"
    )]
    BalanceCannotBeSet,
    /// An adjustment would create debt on a balance that does not exist.
    #[error(
        "the customer has had no grant, so nothing was charged; \
         use `tollkeeper credits grant` first"
    )]
    NoGrant,
    /// The check waited so long after it was resolved that the calendar windows it carries have
    /// ended.
    #[error("the check waited for longer than a calendar window lasts")]
    WindowPassed,
    /// Time has just jumped by years, and the table has not caught up yet.
    #[error("time has just jumped by years; ask again")]
    HorizonPassed,
    #[error("too many reservations are not settled; settle them, or use shorter leases")]
    TooManyReservations,
    #[error("the reservation of this request id has ended; reserve with a new id")]
    ReservationEnded,
    #[error("the reservation has no such meter; name only those that were granted")]
    UnknownMeter,
    #[error("the lease must be between 1 ms and 12 hours, but is {found}")]
    BadLease { found: Nanos },
}

impl Refusal {
    /// Creates the refusal of a new key by a limit, or by the table, whose cap is `keys_max`.
    pub(crate) fn at_key_cap(limit: Option<LimitId>, keys_max: u64) -> Self {
        let keys_max = NonZeroU64::new(keys_max).unwrap_or(NonZeroU64::MIN);
        Self::TableFull { limit, shortage: Shortage::Keys(keys_max) }
    }
}

/// What a full table lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shortage {
    /// A cap of this many counters was reached.
    Keys(NonZeroU64),
    /// The memory budget is exhausted.
    Memory,
}

impl Shortage {
    /// Returns the encoding in a log entry.
    pub fn to_word(self) -> u64 {
        match self {
            Self::Keys(keys_max) => keys_max.get(),
            Self::Memory => 0,
        }
    }

    pub fn from_word(word: u64) -> Self {
        NonZeroU64::new(word).map_or(Self::Memory, Self::Keys)
    }
}

fn table_full_message(limit: Option<LimitId>, shortage: Shortage) -> impl fmt::Display {
    let full = if limit.is_some() { "limit" } else { "table" };
    fmt::from_fn(move |f| match shortage {
        Shortage::Memory => {
            write!(f, "the request needs memory, and the server has reached its --max-memory")
        }
        Shortage::Keys(keys_max) => {
            write!(f, "the {full} has its maximum of {keys_max} counters, and this key is new")
        }
    })
}
