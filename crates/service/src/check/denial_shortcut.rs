//! Decides when a node may deny a check from its own table while earlier checks of the same
//! connection are still in the log. No I/O.
//!
//! An attack often shares a connection with legitimate traffic, so a denial should not need the log
//! just because an earlier check does. An earlier check matters only if it may charge a counter that
//! the denial depends on, because the denial's retry time would then be wrong.
//!
//! An earlier check that the table has also denied does not count as charging. Otherwise, with
//! several reads in flight, each denial in the log would send the next one there, forever.
//!
//! Looking for a denial costs a table lookup, which is wasted on allowed traffic. So behind a check
//! that goes to the log, a node looks only while the connection has [`RecentDenials`].

use tollkeeper_engine::batch::Outcome;
use tollkeeper_engine::charge::Charge;
use tollkeeper_engine::decision::{Reading, Verdict};
use tollkeeper_engine::key::Key;

use crate::Core;

use super::request::{ItemStage, Requests};

/// A denial without the log saves about as much CPU time as this many lookups take.
const LOOKUPS_PER_DENIAL: usize = 16;

/// A connection stops looking for denials after at most this many requests without one.
const LOOKUPS_MAX: usize = 4096;

/// With 512 keys in flight, the filter of [`ChargedKeys`] has 1.4 % false positives.
const FILTER_WORDS: usize = 128;

/// Tracks whether enough of a connection's recent requests were denied to pay for the lookups.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RecentDenials {
    lookups_left: usize,
}

impl RecentDenials {
    /// Records the outcomes of requests that have been decided.
    #[inline]
    pub(super) fn record(&mut self, requests: &Requests, core: &Core) {
        if !core.is_in_cluster() {
            return;
        }
        let is_denial = |outcome: &&Outcome| matches!(outcome, Outcome::Decided(decision) if decision.verdict == Verdict::Deny);
        let denials = requests.outcomes().iter().filter(is_denial).count();
        let lookups = self.lookups_left + denials * LOOKUPS_PER_DENIAL;
        self.lookups_left = lookups.saturating_sub(requests.len()).min(LOOKUPS_MAX);
    }

    pub(super) fn is_empty(self) -> bool {
        self.lookups_left == 0
    }
}

/// A callback that lends the requests of each read that is waiting for the log to a visitor.
pub(super) type ForEachRead<'a> = &'a dyn Fn(&mut dyn FnMut(&Requests));

/// What the decision paths of a read depend on among the connection's earlier reads.
#[derive(Clone, Copy)]
pub(super) struct EarlierReads<'a> {
    /// `None` if no read is waiting for the log.
    pub(super) pending: Option<ForEachRead<'a>>,
    /// Whether all commands of the waiting reads are checks.
    pub(super) has_only_checks: bool,
    pub(super) had_denials: bool,
}

impl EarlierReads<'_> {
    pub(super) const NONE: Self = Self { pending: None, has_only_checks: true, had_denials: false };

    /// Describes a connection whose earlier reads are all finished.
    pub(super) fn after(recent_denials: RecentDenials) -> Self {
        Self { had_denials: !recent_denials.is_empty(), ..Self::NONE }
    }
}

/// The keys that unapplied checks may charge, as a Bloom filter. A false positive only sends a denial
/// through the log. Keys are keyed hashes, so a caller cannot cause one.
pub(super) struct ChargedKeys([u64; FILTER_WORDS]);

impl ChargedKeys {
    /// Collects the keys of the submitted items in `earlier_reads` and `requests`.
    pub(super) fn collect(earlier_reads: EarlierReads<'_>, requests: &Requests) -> Self {
        let mut keys = Self([0; FILTER_WORDS]);
        let mut insert_all = |requests: &Requests| {
            for item in requests.items() {
                if matches!(item.stage(), ItemStage::Submitted(_)) && !item.is_denied_by_table() {
                    keys.insert(item.charges());
                }
            }
        };

        insert_all(requests);
        if let Some(for_each_read) = earlier_reads.pending {
            for_each_read(&mut insert_all);
        }
        keys
    }

    pub(super) fn insert(&mut self, charges: &[Charge]) {
        for charge in charges {
            let (word, bits) = position(charge.key);
            self.0[word] |= bits;
        }
    }

    /// Returns whether an unapplied check may charge a counter that denies a request, or one of the
    /// request's chains or balances. `readings` has one element per charge.
    pub(super) fn may_affect_denial(&self, charges: &[Charge], readings: &[Reading]) -> bool {
        charges.iter().zip(readings).any(|(charge, reading)| {
            let (word, bits) = position(charge.key);
            (!reading.fits || charge.on.chain_position().is_some() || charge.is_prepaid())
                && self.0[word] & bits == bits
        })
    }
}

/// Returns the word of the filter for `key`, and the two bits in that word.
#[inline]
fn position(key: Key) -> (usize, u64) {
    let hash = key.short();
    ((hash >> 12) as usize % FILTER_WORDS, 1 << (hash % 64) | 1 << ((hash >> 6) % 64))
}
