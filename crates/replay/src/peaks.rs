//! Finds the smallest quotas that would have allowed the logged traffic.
//!
//! Searching for a quota would take one replay per candidate, and the policy's own counters do not
//! show demand above the quota. So each request is also charged to a second set of counters, whose
//! quotas are *widened* to the maximum and never deny. A customer's *peak* is the largest quota
//! that any of its requests needed there. Suggestions are percentiles of the peaks.

use ahash::HashMap;
use serde::Serialize;
use tollkeeper_engine::charge::{Charge, ChargeOn, Effect};
use tollkeeper_engine::quota::{Quota, UNITS_MAX};
use tollkeeper_engine::time::Nanos;
use tollkeeper_policy::{Handle, Limit};

use crate::ReplayError;
use crate::counters::{Counters, ResolvedRequest};

/// The capacity of the cache of widened quotas.
const WIDENED_MAX: usize = 64;

/// The maximum number of histogram bars on each side of the quota.
const BARS_MAX: u32 = 7;

/// The customers that share a limit, a tier and a quota.
struct Cohort {
    limit: u16,
    tier: Option<String>,
    quota: Quota,
    /// The quota in policy syntax.
    text: String,
    /// The peak of each customer, by index in the tally.
    peaks: HashMap<u32, u64>,
}

/// The limit, tier and customer that a charge belongs to.
pub(crate) struct ChargeOwner<'o> {
    pub(crate) limit: u16,
    pub(crate) tier: Option<&'o str>,
    /// `None` if an override applies. Such a charge does not affect the suggestions.
    pub(crate) customer: Option<u32>,
}

pub(crate) struct Peaks {
    counters: Counters,
    cohorts: Vec<Cohort>,
    /// A cache of the results of `widest`, newest first.
    widened: Vec<(Quota, Option<Quota>)>,
    /// The widened charges of the current request.
    charges: Vec<Charge>,
    report: Vec<Charge>,
    /// For each of `charges`, its index in the original request's charges.
    positions: Vec<usize>,
}

/// The suggested quotas for one cohort.
#[derive(Serialize)]
pub struct Suggestion {
    pub(crate) limit: String,
    pub(crate) tier: Option<String>,
    /// The current quota, in policy syntax.
    pub(crate) quota: String,
    pub(crate) customers: usize,
    /// The smallest quota that denies nobody.
    pub(crate) nobody: SuggestedQuota,
    /// The smallest quota that affects at most 0.1% of the customers.
    pub(crate) one_in_1000: SuggestedQuota,
    /// The smallest quota that affects at most 1% of the customers.
    pub(crate) one_in_100: SuggestedQuota,
    /// The current quota in units.
    #[serde(skip)]
    pub(crate) units: u64,
    #[serde(skip)]
    pub(crate) distribution: Vec<PeakRange>,
}

/// A histogram bar: the customers whose peak is at most `end`, and above the previous bar's `end`.
pub(crate) struct PeakRange {
    pub(crate) end: u64,
    pub(crate) customers: usize,
}

#[derive(Serialize)]
pub(crate) struct SuggestedQuota {
    pub(crate) quota: String,
    pub(crate) units: u64,
    /// How many customers have a peak above this quota.
    pub(crate) customers: usize,
}

/// Returns `quota` resized to `units`, or `None` if that is not possible. A bucket keeps its rate
/// and changes its burst. A lockout period is dropped.
fn with_units(quota: &Quota, units: u64) -> Option<Quota> {
    let changed = match quota {
        Quota::Bucket(bucket) => {
            let (rate, window) = bucket.rate();
            Quota::bucket(rate, window, units)
        }
        Quota::Sliding(sliding) => Quota::sliding(units, sliding.window()),
        Quota::Fixed(fixed) => Quota::fixed(units, fixed.window(), fixed.align()),
        Quota::Calendar(calendar) => {
            Quota::calendar(units, calendar.period(), calendar.boundaries())
        }
        Quota::Concurrent(concurrent) => Quota::concurrent(units, concurrent.lease()),
        Quota::Level(_) => Quota::level(units),
        Quota::Cap(_) => Quota::cap(units),
        Quota::Prepaid(_) | Quota::Unlimited(_) | Quota::Blocked(_) => return None,
    };
    changed.ok()
}

impl Peaks {
    pub(crate) fn new(counters: Counters) -> Self {
        Self {
            counters,
            cohorts: Default::default(),
            widened: Default::default(),
            charges: Default::default(),
            report: Default::default(),
            positions: Default::default(),
        }
    }

    /// Returns `charge` with the maximum quota. Returns `None` if the quota cannot be resized, or
    /// for a fallback limit, which is not needed once the first limit in its chain is widened.
    fn widen(&mut self, charge: &Charge) -> Option<Charge> {
        let on = match charge.on {
            ChargeOn::Chain(position) if position.rank > 0 => return None,
            on if on.is_retroactive() => ChargeOn::Retroactive,
            ChargeOn::Chain(_) | ChargeOn::Delay(_) => ChargeOn::Allow,
            on => on,
        };
        let quota = self.widest(charge.quota)?;

        // Shadow mode keeps the other counters counting, even if absurd costs exhaust this one.
        Some(Charge { quota, on, effect: Effect::Shadow, ..*charge })
    }

    fn widest(&mut self, quota: Quota) -> Option<Quota> {
        if let Some((_, widest)) = self.widened.iter().find(|(known, _)| *known == quota) {
            return *widest;
        }

        let widest = with_units(&quota, UNITS_MAX);
        self.widened.truncate(WIDENED_MAX - 1);
        self.widened.insert(0, (quota, widest));
        widest
    }

    /// Charges `resolved_request` to the widened counters and updates the peaks. `owners` is
    /// parallel to `resolved_request.charges`.
    pub(crate) fn record(
        &mut self,
        handle: &Handle,
        time: u64,
        resolved_request: &ResolvedRequest<'_>,
        owners: &[ChargeOwner<'_>],
    ) -> Result<(), ReplayError> {
        self.widen_call(resolved_request);
        let widened =
            ResolvedRequest { charges: &self.charges, report: &self.report, ..*resolved_request };
        self.counters.check(time, &widened)?;

        for index in 0..self.charges.len() {
            let needed = self.required_quota(index, resolved_request)?;
            let position = self.positions[index];
            let owner = &owners[position];
            let Some(customer) = owner.customer else { continue };

            let limit = &handle.limits()[usize::from(owner.limit)];
            let cohort = self.cohort_mut(limit, owner, &resolved_request.charges[position].quota);
            let peak = cohort.peaks.entry(customer).or_default();
            *peak = needed.max(*peak);
        }
        Ok(())
    }

    fn widen_call(&mut self, resolved_request: &ResolvedRequest<'_>) {
        self.charges.clear();
        self.positions.clear();
        self.report.clear();

        for (position, charge) in resolved_request.charges.iter().enumerate() {
            if let Some(widest) = self.widen(charge) {
                self.charges.push(widest);
                self.positions.push(position);
            }
        }
        for charge in resolved_request.report {
            let widest = self.widen(charge);
            self.report.extend(widest);
        }
    }

    /// Returns the smallest quota under which the widened charge at `index` would have passed.
    fn required_quota(
        &mut self,
        index: usize,
        resolved_request: &ResolvedRequest<'_>,
    ) -> Result<u64, ReplayError> {
        let charge = &resolved_request.charges[self.positions[index]];
        let reading = self.counters.readings()[index];
        let used = UNITS_MAX - reading.remaining();

        // Taking the last unit starts a lockout, so such a limit needs one spare unit.
        let is_lockout =
            matches!(charge.quota, Quota::Sliding(sliding) if sliding.block() > Nanos::ZERO);
        let spare = u64::from(is_lockout);

        Ok(match charge.on {
            _ if reading.cost == 0 => 0,
            ChargeOn::Report => used + reading.cost,
            ChargeOn::Retroactive => used.saturating_sub(charge.cost) + 1,
            ChargeOn::Delay(max_delay) => self
                .counters
                .used_after(&self.charges[index], max_delay.duration())?
                .max(charge.cost),
            _ => used.max(charge.cost) + spare,
        })
    }

    fn cohort_mut(&mut self, limit: &Limit, owner: &ChargeOwner<'_>, quota: &Quota) -> &mut Cohort {
        let found = self.cohorts.iter().position(|cohort| cohort.matches(owner, quota));
        let position = found.unwrap_or(self.cohorts.len());
        if found.is_none() {
            self.cohorts.push(Cohort {
                limit: owner.limit,
                tier: owner.tier.map(str::to_owned),
                quota: *quota,
                text: limit.format_quota(quota),
                peaks: HashMap::default(),
            });
        }
        &mut self.cohorts[position]
    }

    /// Returns one suggestion per cohort, in the policy's order of limits and tiers.
    pub(crate) fn suggestions(&self, handle: &Handle) -> Vec<Suggestion> {
        let mut cohorts: Vec<&Cohort> = self.cohorts.iter().collect();
        cohorts.sort_by_key(|cohort| {
            let tier_rank = handle.tiers().position(|tier| Some(tier) == cohort.tier.as_deref());
            (cohort.limit, tier_rank, cohort.quota.limit())
        });

        cohorts
            .into_iter()
            .map(|cohort| cohort.suggestion(&handle.limits()[usize::from(cohort.limit)]))
            .collect()
    }
}

impl Cohort {
    fn matches(&self, owner: &ChargeOwner<'_>, quota: &Quota) -> bool {
        if self.limit != owner.limit || self.tier.as_deref() != owner.tier {
            return false;
        }
        match self.quota {
            // A calendar quota includes its current window, which changes during the log.
            Quota::Calendar(_) => self.quota.limit() == quota.limit(),
            _ => self.quota == *quota,
        }
    }

    fn suggestion(&self, limit: &Limit) -> Suggestion {
        let mut peaks: Vec<u64> = self.peaks.values().copied().collect();
        peaks.sort_unstable();

        let units = self.quota.limit();
        let nobody = self.smallest_quota(limit, &peaks, 0);
        let distribution = distribution(&peaks, units, nobody.units);
        Suggestion {
            limit: limit.qualified_name(),
            tier: self.tier.clone(),
            quota: self.text.clone(),
            customers: peaks.len(),
            nobody,
            one_in_1000: self.smallest_quota(limit, &peaks, peaks.len() / 1000),
            one_in_100: self.smallest_quota(limit, &peaks, peaks.len() / 100),
            units,
            distribution,
        }
    }

    /// Returns the smallest quota that at most `affected_max` customers exceed. `peaks` must be
    /// sorted and longer than `affected_max`.
    fn smallest_quota(&self, limit: &Limit, peaks: &[u64], affected_max: usize) -> SuggestedQuota {
        let units = peaks[peaks.len() - 1 - affected_max].clamp(1, UNITS_MAX);
        let text = match self.quota {
            // Keep the rate as the policy spells it.
            Quota::Bucket(_) => {
                self.text.split(" burst").next().map(|rate| format!("{rate} burst {units}"))
            }
            _ => with_units(&self.quota, units).map(|quota| limit.format_quota(&quota)),
        };

        let customers = peaks.len() - count_up_to(peaks, units);
        SuggestedQuota { quota: text.unwrap_or_default(), units, customers }
    }
}

/// Groups the sorted `peaks` into bars whose bounds halve below the quota and double above it.
fn distribution(peaks: &[u64], quota_units: u64, highest_peak: u64) -> Vec<PeakRange> {
    let middle = if quota_units > UNITS_MAX { highest_peak } else { quota_units };
    let below = (0..BARS_MAX).rev().map(|halvings| middle >> halvings).filter(|end| *end > 0);
    let above =
        (1..BARS_MAX).map(|doublings| middle << doublings).filter(|end| *end < highest_peak);
    let last = highest_peak.max(middle + 1);

    let mut ranges = Vec::new();
    let mut counted = 0;
    for end in below.chain(above).chain([last]) {
        let up_to_end = count_up_to(peaks, end);
        ranges.push(PeakRange { end, customers: up_to_end - counted });
        counted = up_to_end;
    }
    ranges
}

fn count_up_to(sorted_peaks: &[u64], units: u64) -> usize {
    sorted_peaks.partition_point(|peak| *peak <= units)
}
