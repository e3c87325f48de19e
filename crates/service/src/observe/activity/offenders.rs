//! Tracks *offenders*: the keys that are denied most often, are closest to their quota, or have the
//! most checks.
//!
//! Each worker records into its own tally (see `observe/mailbox.rs`). Once per second the tallies
//! are merged into the current *slice*, a sixth of the minute, hour or day, of each [`Lookback`]. A
//! query merges the slices of one lookback.

use std::collections::VecDeque;
use std::sync::Mutex;

use serde::{Deserialize, Serialize};
use tollkeeper_engine::charge::{Charge, LimitId};
use tollkeeper_engine::decision::Reading;
use tollkeeper_engine::quota::Kind;
use tollkeeper_engine::store::QuotaUsage;
use tollkeeper_policy::Subject;

use crate::observe::mailbox::{Mailboxes, TallyHandle};

use super::key_samples::{KeySampler, KeySamples};
use super::lock;
use super::summary::{LISTED_MAX, Offender, Ranking, Summary, TopList};

/// The number of complete slices per lookback. The current slice is kept too, so "the last minute"
/// covers 60 to 70 seconds.
const SLICES: u64 = 6;

const RANKINGS: [Ranking; 3] = [Ranking::Denied, Ranking::Nearest, Ranking::Busiest];

/// The summaries of the first two `RANKINGS`. The busiest keys come from `KeySamples`.
type Tally = [Summary; 2];

fn new_tally() -> Box<Tally> {
    Box::new([Ranking::Denied, Ranking::Nearest].map(Summary::preallocated))
}

/// How far back a query for offenders looks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Lookback {
    #[default]
    Minute,
    Hour,
    Day,
}

impl Lookback {
    pub const ALL: [Self; 3] = [Self::Minute, Self::Hour, Self::Day];

    /// Returns the name used in the console and in queries.
    pub const fn name(self) -> &'static str {
        ["minute", "hour", "day"][self as usize]
    }

    const fn slice_seconds(self) -> u64 {
        [60, 3600, 86_400][self as usize] / SLICES
    }
}

/// One worker's handle for recording offenders.
pub(crate) struct OffenderRecorder {
    tallies: TallyHandle<Tally>,
    sampler: KeySampler,
}

impl OffenderRecorder {
    /// Whether `reading` is worth recording. For most checks, this test is the only overhead.
    #[inline]
    pub(crate) fn is_notable(reading: &Reading) -> bool {
        !reading.fits || reading.is_over_half()
    }

    /// Records a [notable](Self::is_notable) reading. `subject` is called only for a key that is
    /// not yet listed.
    #[inline(never)]
    pub(crate) fn record(
        &mut self,
        charge: &Charge,
        reading: &Reading,
        subject: &dyn Fn() -> Subject,
    ) {
        let Some([denied, nearest]) = self.tallies.tally() else { return };
        // A cap has no keys.
        if charge.quota.kind() == Kind::Cap {
            return;
        }

        if reading.fits {
            nearest.record_usage(charge.limit, charge.key.short(), reading.percent_used(), subject);
        } else {
            denied.count(charge.limit, charge.key.short(), subject);
        }
    }

    /// Counts a check, and returns whether to pass it to [`Self::record_sample`].
    #[inline]
    pub(crate) fn is_sample_due(&mut self) -> bool {
        self.sampler.is_due()
    }

    /// Counts a sampled check for the key of each charge. A charge comes with its position, which
    /// is passed to `subject` if the key is not yet listed.
    pub(crate) fn record_sample(
        &self,
        charges: &mut dyn Iterator<Item = (usize, &Charge)>,
        subject: &dyn Fn(usize, &Charge) -> Subject,
    ) {
        self.sampler.sample(&mut |busiest, weight| {
            for (position, charge) in &mut *charges {
                let subject = || subject(position, charge);
                busiest.add(charge.limit, charge.key.short(), weight, &subject);
            }
        });
    }

    pub(crate) fn record_redis_key(&mut self, subject: &Subject, usage: QuotaUsage) {
        if self.sampler.is_due() {
            self.sampler.sample(&mut |busiest, weight| {
                busiest.add(subject.limit(), subject.hash(), weight, &|| *subject);
            });
        }

        let Some([denied, nearest]) = self.tallies.tally() else { return };
        let percent = (usage.used.saturating_mul(100) / usage.quota.max(1)).min(100) as u8;
        if usage.is_denied {
            denied.count(subject.limit(), subject.hash(), &|| *subject);
        } else {
            nearest.record_usage(subject.limit(), subject.hash(), percent, &|| *subject);
        }
    }

    /// Returns the tally to its mailbox. Call it after each batch of requests.
    #[inline]
    pub(crate) fn end_batch(&mut self) {
        self.tallies.end_batch();
    }
}

#[derive(Default)]
pub(crate) struct Offenders {
    mailboxes: Mailboxes<Tally>,
    samples: KeySamples,
    /// The slices of each lookback, oldest first.
    slices_by_lookback: [Mutex<VecDeque<Slice>>; 3],
}

struct Slice {
    /// Uptime divided by the slice's length.
    number: u64,
    summaries: [Summary; 3],
}

impl Offenders {
    pub(crate) fn recorder(&self) -> OffenderRecorder {
        OffenderRecorder {
            tallies: self.mailboxes.open(Some(new_tally())),
            sampler: self.samples.open(),
        }
    }

    /// Merges the workers' tallies into the slices for `second` of uptime, and drops expired
    /// slices.
    pub(super) fn collect(&self, second: u64) {
        let mut new = RANKINGS.map(Summary::new);
        let is_unused = |tally: &Tally| tally.iter().all(Summary::is_empty);
        self.mailboxes.collect(is_unused, new_tally, |tally| add(&mut new, tally));
        self.samples.collect(&mut new[Ranking::Busiest as usize]);

        for (lookback, slices) in Lookback::ALL.into_iter().zip(&self.slices_by_lookback) {
            let number = second / lookback.slice_seconds();
            let mut slices = lock(slices);
            slices.retain(|slice| slice.number + SLICES >= number);
            match slices.back_mut() {
                Some(slice) if slice.number == number => add(&mut slice.summaries, &new),
                _ => slices.push_back(Slice { number, summaries: new.clone() }),
            }
        }
    }

    pub(super) fn forget(&self, is_removed: &dyn Fn(LimitId) -> bool) {
        for mut slices in self.slices_by_lookback.iter().map(lock) {
            for summary in slices.iter_mut().flat_map(|slice| &mut slice.summaries) {
                summary.forget(is_removed);
            }
        }
    }

    pub(super) fn summary(&self, lookback: Lookback, ranking: Ranking) -> Summary {
        let mut all = Summary::new(ranking);
        for slice in lock(&self.slices_by_lookback[lookback as usize]).iter() {
            all.merge(&slice.summaries[ranking as usize]);
        }
        all
    }

    /// Returns the newest entry of each limit that lists the subject with this hash.
    pub(super) fn find(&self, hash: u64) -> TopList {
        let mut offenders: Vec<Offender> = Vec::new();
        for slices in self.slices_by_lookback.iter().map(lock) {
            let summaries = slices.iter().rev().flat_map(|slice| &slice.summaries);
            let listed = summaries.flat_map(Summary::offenders);
            for found in listed.filter(|offender| offender.subject.hash() == hash) {
                if offenders.len() < LISTED_MAX
                    && offenders.iter().all(|other| other.key != found.key)
                {
                    offenders.push(*found);
                }
            }
        }
        TopList { offenders, floor: 0 }
    }

    /// Returns the limit and the percentage used of each offender in the last minute. A denial
    /// counts as 100%.
    pub(super) fn peaks(&self) -> Vec<(LimitId, u8)> {
        let nearest = self.summary(Lookback::Minute, Ranking::Nearest);
        let denied = self.summary(Lookback::Minute, Ranking::Denied);

        let mut peaks = Vec::new();
        for offender in nearest.offenders() {
            peaks.push((offender.subject.limit(), offender.percent()));
        }
        for offender in denied.offenders() {
            peaks.push((offender.subject.limit(), 100));
        }
        peaks
    }

    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        let bytes = |all: &[Summary]| all.iter().map(Summary::bytes).sum::<usize>();
        let lookback_bytes = |slices: &VecDeque<Slice>| -> usize {
            slices.iter().map(|slice| bytes(&slice.summaries)).sum()
        };
        let samples = Summary::preallocated(Ranking::Busiest).bytes();
        let tallies = self.mailboxes.count() * (2 * bytes(&*new_tally()) + samples);
        self.slices_by_lookback.iter().map(|slices| lookback_bytes(&lock(slices))).sum::<usize>()
            + tallies
    }
}

fn add(summaries: &mut [Summary], more: &[Summary]) {
    for (summary, more) in summaries.iter_mut().zip(more).filter(|(_, more)| !more.is_empty()) {
        summary.merge(more);
        summary.shrink();
    }
}
