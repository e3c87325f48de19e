//! Invariant: quota shares admit no more than the log would. Without failures they also admit no
//! less, and lose no refund.
//!
//! Tiers, overrides and policies may change between any two requests, so a counter has no fixed
//! bound. Instead, each admission gets a position in the log: that of its entry or, for a decision
//! from a share, just after the node's last applied entry. Together with all earlier admissions
//! that still count, it must fit the quota that it was decided under. The exception is a quota that
//! is too small for a share, which does not count the units admitted from that share.

use std::collections::BTreeMap;

use tollkeeper_engine::charge::{Charge, LimitId};
use tollkeeper_engine::key::Key;
use tollkeeper_engine::quota::Quota;
use tollkeeper_engine::shares::QuotaShareHolder;
use tollkeeper_engine::state::State;
use tollkeeper_engine::time::{Now, SECOND};

use super::super::share_limits::{BUCKET, FLOODED_KEYS_MAX, OVERRIDE, ShareLimit};
use super::local_fallback::Violation;
use super::over_admission;

/// Where an admission belongs in the order of the log.
#[derive(Clone, Copy, Debug)]
pub(in super::super) struct AdmissionPosition {
    /// The time of the entry.
    pub(in super::super) at: Now,
    /// The batch's position in its entry. `None` for a decision from a share, which follows the
    /// node's last applied entry.
    pub(in super::super) position: Option<u32>,
}

impl AdmissionPosition {
    fn sort_key(self) -> (u64, u32) {
        (self.at.time.as_nanos(), self.position.unwrap_or(u32::MAX))
    }
}

/// One charge of an allowed request. Call and reply times are true time.
#[derive(Clone, Copy, Debug)]
pub(in super::super) struct Admission {
    pub(in super::super) charge: Charge,
    pub(in super::super) position: AdmissionPosition,
    pub(in super::super) called_at: u64,
    pub(in super::super) replied_at: u64,
    /// The size of the node's share, or 0 if the log decided.
    pub(in super::super) share: u64,
    /// Whether the client has requested a refund.
    pub(in super::super) is_refunded: bool,
}

#[derive(Default)]
pub(in super::super) struct ShareModel {
    admissions: BTreeMap<Key, Vec<Admission>>,
    /// For each counter, the position of each reset and the true time at which it was first
    /// applied.
    resets: BTreeMap<Key, BTreeMap<(u64, u32), u64>>,
    /// The denials of the calendar limit, with their reply times.
    denials: Vec<(Charge, u64)>,
    /// The units of [`ShareLimit::Total`] whose outcome is unknown.
    in_doubt_units: u64,
    /// The units that counters of [`ShareLimit::Refunded`] still held right after their refunds.
    pub(in super::super) used_after_refunds: u64,
}

impl ShareModel {
    pub(in super::super) fn record_admission(&mut self, admission: Admission) {
        self.admissions.entry(admission.charge.key).or_default().push(admission);
    }

    pub(in super::super) fn record_denial(&mut self, charge: Charge, replied_at: u64) {
        self.denials
            .extend((charge.limit == ShareLimit::Calendar.id()).then_some((charge, replied_at)));
    }

    pub(in super::super) fn record_in_doubt(&mut self, charges: &[Charge]) {
        self.in_doubt_units += charges
            .iter()
            .filter(|charge| charge.limit == ShareLimit::Total.id())
            .map(|charge| charge.cost)
            .sum::<u64>();
    }

    pub(in super::super) fn record_reset(
        &mut self,
        key: Key,
        position: AdmissionPosition,
        true_nanos: u64,
    ) {
        self.resets.entry(key).or_default().entry(position.sort_key()).or_insert(true_nanos);
    }

    fn admissions_for(&self, share_limit: ShareLimit) -> impl Iterator<Item = &Admission> {
        self.admissions
            .values()
            .flatten()
            .filter(move |admission| admission.charge.limit == share_limit.id())
    }

    /// Checks that no counter over-admitted between two resets. This holds under any faults.
    pub(in super::super) fn check_bound(&self) -> Result<(), String> {
        for (key, all) in
            self.admissions.iter().filter(|(_, all)| all[0].charge.limit < ShareLimit::Total.id())
        {
            let resets = self.resets.get(key).cloned().unwrap_or_default();
            let mut between_resets: BTreeMap<usize, Vec<&Admission>> = BTreeMap::new();
            for admission in all {
                let mut later = resets.range(admission.position.sort_key()..);
                if admission.position.position.is_none()
                    && later.any(|(_, applied_at)| *applied_at < admission.called_at)
                {
                    return Err(format!(
                        "a node did not know of a reset that was done: {admission:?}"
                    ));
                }
                between_resets
                    .entry(resets.range(..admission.position.sort_key()).count())
                    .or_default()
                    .push(admission);
            }
            between_resets.values().try_for_each(|some| check_counter(some))?;
        }
        Ok(())
    }

    /// Checks that shares admitted new keys only while the table had capacity. Each of the `lost`
    /// share holders may have admitted one key that never reached the table.
    pub(in super::super) fn check_flood(&self, lost: u64) -> Result<(), String> {
        let flood = self
            .admissions_for(ShareLimit::Flooded)
            .filter(|admission| admission.position.position.is_none())
            .count() as u64;
        if flood > FLOODED_KEYS_MAX + lost {
            return Err(format!(
                "{flood} keys were admitted from memory, but {FLOODED_KEYS_MAX} have room"
            ));
        }
        Ok(())
    }

    /// Checks that the log has counted every admitted unit once. Units may be missing only if a
    /// share holder was lost.
    pub(in super::super) fn check_total(
        &self,
        state: &State,
        now: Now,
        was_lost: bool,
    ) -> Result<(), String> {
        let admitted: u64 =
            self.admissions_for(ShareLimit::Total).map(|admission| admission.charge.cost).sum();
        let used = used(state, &ShareLimit::Total.charge((0, 0), 0, 1, now), now);
        if used > admitted + self.in_doubt_units || used < admitted && !was_lost {
            let in_doubt_units = self.in_doubt_units;
            return Err(format!(
                "{admitted} units were admitted and {in_doubt_units} may be, but {used} are counted"
            ));
        }
        Ok(())
    }

    /// Checks that no denial was premature and that refunds were complete. This holds only in a run
    /// without failures.
    pub(in super::super) fn check_exact(&self, state: &State, now: Now) -> Result<(), String> {
        for (charge, replied_at) in &self.denials {
            let earlier = self.admissions.get(&charge.key).into_iter().flatten();
            let used: u64 = earlier
                .filter(|admission| admission.called_at <= *replied_at)
                .map(|admission| admission.charge.cost)
                .sum();
            if used + charge.cost.max(1) <= charge.quota.limit() {
                return Err(format!(
                    "{charge:?} was denied although only {used} units were admitted"
                ));
            }
        }
        let left: u64 = self
            .admissions_for(ShareLimit::Subtracted)
            .map(|admission| used(state, &admission.charge, now))
            .sum();
        if left + self.used_after_refunds > 0 {
            return Err(format!(
                "{left} units were not given back, and {} not refunded",
                self.used_after_refunds
            ));
        }
        Ok(())
    }
}

/// Returns how many times larger than a share a quota must be for the share to apply.
fn quota_to_share_ratio(limit: LimitId) -> u64 {
    if limit == ShareLimit::Calendar.id() { 256 } else { 16 }
}

/// Checks that write-offs cost an unused key no more than two shares per voter.
pub(in super::super) fn check_write_offs(
    state: &State,
    policy: u64,
    voters: u64,
    now: Now,
) -> Result<(), Violation> {
    let (outstanding, table) = (state.outstanding_shares(), state.table());
    for share_limit in
        [ShareLimit::Bucket, ShareLimit::Sliding, ShareLimit::Fixed, ShareLimit::Calendar]
    {
        let registry = state.share_registry();
        let in_use = registry
            .holders()
            .iter()
            .flat_map(QuotaShareHolder::shares)
            .filter(|share| share.limit == share_limit.id());
        let shares = (in_use.count() + registry.write_off_count(share_limit.id())) as u64;
        for tier in 0..=OVERRIDE {
            let charge = share_limit.charge((u64::MAX, tier), 1, policy, now);
            let lost = outstanding.unpaid_write_off_units(&charge, &table.pin(), now).unwrap();
            if shares > 2 * voters
                || lost
                    > 2 * voters * (charge.quota.limit() / quota_to_share_ratio(share_limit.id()))
            {
                return Err(Violation(format!(
                    "{charge:?} lacks {lost} units, and {shares} shares are out"
                )));
            }
        }
    }
    Ok(())
}

fn used(state: &State, charge: &Charge, now: Now) -> u64 {
    state.table().pin().read(charge, now).unwrap().used().unwrap()
}

/// Checks the admissions of one counter between two resets.
fn check_counter(all: &[&Admission]) -> Result<(), String> {
    let kept = || all.iter().filter(|entry| !entry.is_refunded);
    if let Quota::Bucket(_) = all[0].charge.quota {
        let admitted =
            kept().map(|entry| (entry.called_at, entry.replied_at, entry.charge.cost)).collect();
        return over_admission::check_intervals(&all[0].charge.key, BUCKET, admitted);
    }
    // An admission had to fit when it was made, even if it was refunded later.
    for last in all {
        let counts = |other: &&&Admission| match last.charge.quota {
            _ if other.position.sort_key() > last.position.sort_key() => false,
            _ if other.share * quota_to_share_ratio(last.charge.limit)
                > last.charge.quota.limit()
                && other.charge.quota.limit() > last.charge.quota.limit() =>
            {
                false
            }
            Quota::Sliding(sliding) => other.called_at + sliding.window().get() >= last.replied_at,
            Quota::Fixed(fixed) => {
                let window = |admission: &Admission| {
                    admission.position.at.aligned().as_nanos() / fixed.window().get()
                };
                window(other) == window(last)
            }
            _ => {
                let day = |admission: &Admission| {
                    admission.position.at.calendar().as_nanos() / (86_400 * SECOND)
                };
                day(other) == day(last)
            }
        };
        let sum: u64 = kept().filter(counts).map(|other| other.charge.cost).sum();
        let sum = sum + if last.is_refunded { last.charge.cost } else { 0 };
        if sum > last.charge.quota.limit() {
            return Err(format!("{sum} units count together with {last:?}"));
        }
    }
    Ok(())
}
