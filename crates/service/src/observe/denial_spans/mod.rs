//! Collects the history of who was denied, when and why. `docs/guides/history.md` describes it for
//! users.
//!
//! Most denials never reach the Raft log, so each node records its own in the *store*, a SQLite
//! database. A row per denial would fill the disk, so denials are aggregated. A *denial span*
//! covers the denials of one [subject](tollkeeper_policy::Subject) by one cause (a limit, rule or
//! attribute), without a long pause between them.
//!
//! Each worker counts into a fixed-size tally (`tally.rs`). A thread in the `node` crate collects
//! the tallies into [`PendingDenials`], writes those to the store and answers queries (`query.rs`).
//! No check waits for that thread.
//!
//! Under a flood of new keys, spans are dropped, but their denials still count in the hourly
//! totals. Part of each buffer is reserved for frequently denied subjects, so that a flood does not
//! hide real customers.

mod notifier;
mod query;
mod tally;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use tokio::sync::oneshot;
use tollkeeper_engine::billing::totals::NAME_BYTES_MAX;
use tollkeeper_engine::key::{KeySpace, Seed};
use tollkeeper_policy::Policy;

use crate::lock;

use super::denial_log::Cause;
use super::mailbox::{Mailboxes, TallyHandle};

use notifier::Notifier;
pub use query::{
    CustomerFilter, DenialSpan, DenialSpanId, DenialSpanPage, DenierKind, HOUR, HistoryResponse,
    HourSum, PAUSE_MAX, SUMS_MAX, SpanFilter, StoreQuery,
};
pub(crate) use tally::DenialHit;
use tally::{Sketch, Tally};

/// How many queries may wait for the store.
const QUERIES_MAX: usize = 32;

pub type PendingQuery = (StoreQuery, oneshot::Sender<HistoryResponse>);

/// The connection between the workers and the store of denial history.
pub struct DenialSpans {
    mailboxes: Mailboxes<Tally>,
    /// Identifies frequently denied keys. Set once recording is enabled.
    sketch: Arc<OnceLock<Sketch>>,
    /// Set once there is a store to query.
    queries: OnceLock<SyncSender<PendingQuery>>,
    notifier: Arc<Notifier>,
    /// Hashes the names of denials that have no counter key.
    names: KeySpace,
    failure: Mutex<Option<String>>,
}

/// One worker's handle for recording denials.
pub(crate) struct DenialRecorder {
    tallies: TallyHandle<Tally>,
    notifier: Arc<Notifier>,
    sketch: Arc<OnceLock<Sketch>>,
    names: KeySpace,
    /// A reusable buffer.
    name: Vec<u8>,
}

impl DenialRecorder {
    /// Counts `hit` if the tally already has its key. Returns `false` if the caller must use
    /// [`Self::record_key`] instead, which is never the case while recording is disabled.
    #[inline]
    pub(crate) fn record_repeat(&mut self, hit: DenialHit) -> bool {
        self.tallies.tally().is_none_or(|tally| tally.count_existing(hit).is_ok())
    }

    /// Counts a denial by its key. For a new entry, `describe` appends the subject's name and
    /// returns its hash.
    pub(crate) fn record_key(
        &mut self,
        hit: DenialHit,
        describe: &mut dyn FnMut(&mut Vec<u8>) -> Option<u64>,
    ) {
        if let Some(sketch) = self.sketch.get()
            && let Some(tally) = self.tallies.tally()
        {
            tally.count(hit, sketch, describe);
        }
    }

    /// Counts a denial that has no counter key, by the name that `write` produces.
    pub(crate) fn record_name(&mut self, hit: DenialHit, write: &mut dyn FnMut(&mut Vec<u8>)) {
        let Some(sketch) = self.sketch.get() else { return };
        let Some(tally) = self.tallies.tally() else { return };

        self.name.clear();
        write(&mut self.name);
        let key = if self.name.is_empty() { 0 } else { self.names.key_of_one(&self.name).short() };
        tally.count(DenialHit { key, ..hit }, sketch, &mut |names| {
            names.extend_from_slice(&self.name);
            None
        });
    }

    /// Returns the tally to its mailbox, and wakes the store. Call it after each batch of requests.
    #[inline]
    pub(crate) fn end_batch(&mut self) {
        if self.tallies.is_taken() {
            self.tallies.end_batch();
            self.notifier.notify();
        }
    }
}

/// A span that has not been written yet.
#[derive(Clone, Debug)]
pub struct PendingDenialSpan {
    pub api: Arc<str>,
    pub denial_span: DenialSpan,
    /// Whether the subject is denied often. Such spans are dropped last.
    pub is_frequent: bool,
}

/// The denials by one cause in one hour, since the last write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HourTotals {
    /// All denials, including the dropped ones.
    pub denials: u64,
    /// Denials that are in no span, because a buffer or the store was full, or a write failed.
    pub dropped: u64,
}

/// A [`Cause`] that is identified by names instead of ids.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NamedCause {
    pub api: Arc<str>,
    pub kind: DenierKind,
    pub name: Arc<str>,
}

/// The denials that have been collected but not yet written.
#[derive(Default)]
pub struct PendingDenials {
    /// Keyed by cause, subject, policy version and hour.
    denial_spans: HashMap<(Cause, u64, u64, u32), PendingDenialSpan>,
    /// Keyed by hour and cause.
    sums: HashMap<(u32, Cause), HourTotals>,
    bytes: usize,
    bytes_max: usize,
    /// The names of the causes in all policies so far. Tallies have only ids.
    causes: HashMap<Cause, NamedCause>,
    /// The version of the last policy that was added to `causes`.
    policy: u64,
}

impl PendingDenials {
    /// `bytes_max` is the node's memory budget divided by this, clamped to the next two constants.
    const BUDGET_DIVISOR: u64 = 128;
    const BYTES_MIN: u64 = 1 << 20;
    const BYTES_MAX: u64 = 8 << 20;

    /// The estimated memory of a span, excluding its name.
    const DENIAL_SPAN_BYTES: usize = 256;
    /// Spans of frequent subjects are accepted up to this multiple of `bytes_max`.
    const FREQUENT_FACTOR: usize = 2;

    /// Creates a buffer that is sized for a node with a memory budget of `budget` bytes.
    pub fn new(budget: u64) -> Self {
        let bytes_max =
            (budget / Self::BUDGET_DIVISOR).clamp(Self::BYTES_MIN, Self::BYTES_MAX) as usize;
        Self { bytes_max, ..Self::default() }
    }

    pub fn should_flush(&self) -> bool {
        self.bytes > self.bytes_max / 4
    }

    /// Removes and returns the spans, sorted by id, and the totals by hour and cause.
    pub fn drain(&mut self) -> (Vec<PendingDenialSpan>, BTreeMap<(u32, NamedCause), HourTotals>) {
        let mut denial_spans: Vec<_> =
            core::mem::take(&mut self.denial_spans).into_values().collect();
        denial_spans.sort_unstable_by(|one, other| one.denial_span.id.cmp(&other.denial_span.id));

        let mut named: BTreeMap<_, HourTotals> = BTreeMap::new();
        for ((hour, cause), hour_totals) in self.sums.drain() {
            let Some(cause) = self.causes.get(&cause) else { continue };
            let known = named.entry((hour, cause.clone())).or_default();
            known.denials += hour_totals.denials;
            known.dropped += hour_totals.dropped;
        }

        self.bytes = 0;
        (denial_spans, named)
    }

    fn register_causes(&mut self, policy: &Policy) {
        if core::mem::replace(&mut self.policy, policy.log_version()) == policy.log_version() {
            return;
        }

        for handle in policy.handles().iter().filter(|handle| handle.class().is_none()) {
            let api: Arc<str> = handle.api().into();
            let mut register = |cause, kind, by: &str| {
                self.causes
                    .insert(cause, NamedCause { api: Arc::clone(&api), kind, name: by.into() });
            };
            for limit in handle.limits() {
                register(Cause::Limit(limit.id), DenierKind::Limit, &limit.qualified_name());
                register(Cause::Shadow(limit.id), DenierKind::Shadow, &limit.qualified_name());
            }
            for rule in handle.rules() {
                register(Cause::Rule(rule.metric_id), DenierKind::Rule, &rule.title());
            }
            for slot in handle.slots() {
                register(Cause::Attribute(slot.metric_id), DenierKind::Attribute, &slot.name);
            }
        }
    }

    fn add(&mut self, tally: &Tally, sketch: &Sketch) {
        for (hit, count) in &tally.dropped {
            let hour_totals = self.sums.entry((hit.second / HOUR, hit.cause)).or_default();
            hour_totals.denials += count;
            hour_totals.dropped += count;
        }

        for (entry, name) in tally.entries() {
            let DenialHit { cause, key, policy, second } = entry.first;
            let Some(NamedCause { api, kind, name: by }) = self.causes.get(&cause) else {
                continue;
            };
            let hour = second / HOUR;
            let subject = entry.subject.unwrap_or(key);
            let hour_totals = self.sums.entry((hour, cause)).or_default();
            hour_totals.denials += entry.count;

            let is_frequent = entry.finish(sketch);
            let bytes_max =
                if is_frequent { Self::FREQUENT_FACTOR * self.bytes_max } else { self.bytes_max };
            if let Some(known) = self.denial_spans.get_mut(&(cause, subject, policy, hour)) {
                let DenialSpan { id, last, count, .. } = &mut known.denial_span;
                id.first = id.first.min(second);
                *last = entry.last.max(*last);
                *count += entry.count;
                known.is_frequent |= is_frequent;
            } else if self.bytes < bytes_max {
                self.bytes += Self::DENIAL_SPAN_BYTES + name.len();
                let kind = *kind;
                let by = by.to_string();
                let id = DenialSpanId {
                    hour,
                    subject: subject as i64,
                    denier: kind,
                    by,
                    policy: policy as i64,
                    first: second,
                };
                let denial_span =
                    DenialSpan { id, last: entry.last, count: entry.count, name: name.to_vec() };
                let pending = PendingDenialSpan { api: Arc::clone(api), denial_span, is_frequent };
                self.denial_spans.insert((cause, subject, policy, hour), pending);
            } else {
                hour_totals.dropped += entry.count;
            }
        }
    }
}

/// Which tallies to collect.
#[derive(Clone, Copy, Debug)]
pub enum CollectMode {
    All,
    NearlyFull,
}

impl DenialSpans {
    pub(super) fn new(seed: &Seed) -> Self {
        let names = KeySpace::derive(seed, [&b"name"[..]]);
        Self {
            mailboxes: Default::default(),
            sketch: Default::default(),
            queries: Default::default(),
            notifier: Default::default(),
            names,
            failure: Default::default(),
        }
    }

    pub(crate) fn recorder(&self) -> DenialRecorder {
        DenialRecorder {
            tallies: self.mailboxes.open(self.sketch.get().map(|_| Tally::new())),
            sketch: Arc::clone(&self.sketch),
            notifier: Arc::clone(&self.notifier),
            names: self.names,
            name: Vec::with_capacity(NAME_BYTES_MAX),
        }
    }

    /// Enables queries without enabling recording, and returns their receiver. Only the first
    /// call's receiver gets queries.
    pub fn take_queries(&self) -> Receiver<PendingQuery> {
        let (sender, receiver) = sync_channel(QUERIES_MAX);
        self.queries.get_or_init(|| sender);
        receiver
    }

    /// Enables recording and queries, and returns the receiver of the queries.
    pub fn subscribe(&self) -> Receiver<PendingQuery> {
        self.sketch.get_or_init(Sketch::new);
        // Supply a first tally to each worker that has none.
        self.mailboxes.collect(|_| true, Tally::new, |_| {});
        self.take_queries()
    }

    /// Blocks until there are new denials or queries, or `time_max` has passed.
    pub fn wait_for_work(&self, time_max: Duration) {
        self.notifier.wait(time_max);
    }

    /// Returns why the store is failing, if it is.
    pub fn failure(&self) -> Option<String> {
        lock(&self.failure).clone()
    }

    pub fn set_failure(&self, reason: Option<String>) {
        *lock(&self.failure) = reason;
    }

    /// Sends `query` to this node's store immediately, and returns a future for the response.
    pub fn query(&self, query: StoreQuery) -> impl Future<Output = HistoryResponse> + Send + use<> {
        let (reply, answer) = oneshot::channel();
        let is_on = match self.queries.get() {
            Some(queries) => {
                // If the queue is full, `reply` is dropped, which resolves the future below.
                let _ = queries.try_send((query, reply));
                self.notifier.notify();
                true
            }
            None => false,
        };

        async move {
            match answer.await {
                Ok(answer) => answer,
                Err(_) if is_on => HistoryResponse::Unavailable(
                    "the node's denial store is busy or has stopped".to_owned(),
                ),
                Err(_) => HistoryResponse::Off,
            }
        }
    }

    /// Moves the workers' tallies into `pending`.
    pub fn collect(&self, policy: &Policy, pending: &mut PendingDenials, tallies: CollectMode) {
        let Some(sketch) = self.sketch.get() else { return };
        pending.register_causes(policy);
        let should_skip = |tally: &Tally| match tallies {
            CollectMode::All => tally.is_empty(),
            CollectMode::NearlyFull => !tally.is_nearly_full(),
        };
        self.mailboxes.collect(should_skip, Tally::new, |tally| {
            sketch.decay(tally.sketch_count());
            pending.add(tally, sketch);
        });
    }
}
