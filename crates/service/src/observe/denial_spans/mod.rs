//! Who was denied when, and by what. A *denial span* is the denials of one [subject] by one cause,
//! without a long pause between them. `docs/guides/history.md` explains it to users.
//!
//! Most denials never reach the log, so each node keeps its own. Threads count them in tallies
//! (`tally.rs`). A thread of `node` collects those into a [`PendingDenials`], writes that to its store,
//! and answers queries (`query.rs`). No check waits for that thread.
//!
//! A *cause* is a limit, a rule or an attribute. The *store* here is the node's SQLite database of
//! denials.
//!
//! [subject]: tollkeeper_policy::Subject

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
    HourSum, PAUSE_MAX, SpanFilter, StoreQuery,
};
pub(crate) use tally::DenialHit;
use tally::{Sketch, Tally};

/// The most queries that wait for the store.
const QUERIES_MAX: usize = 32;

/// A query, and where its answer goes.
pub type PendingQuery = (StoreQuery, oneshot::Sender<HistoryResponse>);

/// What threads share with the store.
pub struct DenialSpans {
    mailboxes: Mailboxes<Tally>,
    /// Tells which keys are denied often. It is set once the store has started.
    sketch: Arc<OnceLock<Sketch>>,
    queries: OnceLock<SyncSender<PendingQuery>>,
    notifier: Arc<Notifier>,
    /// Hashes the names of subjects without a key.
    names: KeySpace,
    failure: Mutex<Option<String>>,
}

/// Counts the denials of one thread.
pub(crate) struct DenialRecorder {
    tallies: TallyHandle<Tally>,
    notifier: Arc<Notifier>,
    sketch: Arc<OnceLock<Sketch>>,
    names: KeySpace,
    name: Vec<u8>,
}

impl DenialRecorder {
    /// Counts a denial of a key that this thread has lately denied. Returns false if the caller
    /// must call [`Self::record_key`] instead. Returns true also if denials are not counted at all.
    #[inline(always)]
    pub(crate) fn record_repeat(&mut self, hit: DenialHit) -> bool {
        self.tallies.tally().is_none_or(|tally| tally.count_existing(hit).is_ok())
    }

    /// Counts a denial of a key. For the key's first denial, `describe` appends the subject's name
    /// and returns its hash.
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

    /// Counts a denial of a request without a key of its own, whose name `write` appends.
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

    /// Lets the store collect what a batch has counted.
    #[inline]
    pub(crate) fn end_batch(&mut self) {
        if self.tallies.is_taken() {
            self.tallies.end_batch();
            self.notifier.notify();
        }
    }
}

/// A denial span that waits for the store.
#[derive(Clone, Debug)]
pub struct PendingDenialSpan {
    /// The name of the API that has denied.
    pub api: Arc<str>,
    /// The denials so far. Later tallies may add to them.
    pub denial_span: DenialSpan,
    /// Whether its subject is denied often. Such a denial span is dropped last.
    pub is_frequent: bool,
}

/// The sums of one API and one cause in one hour, since the last write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HourTotals {
    /// Denials in that hour, whether a span has them or not.
    pub denials: u64,
    /// Denials that are in no span, because memory or the store was full, or a write failed.
    pub dropped: u64,
}

/// What has denied, in words.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NamedCause {
    /// The name of the API.
    pub api: Arc<str>,
    /// Whether it is a limit, a rule or an attribute.
    pub kind: DenierKind,
    /// The name of that limit, rule or attribute.
    pub name: Arc<str>,
}

/// The denials that were collected, and are not written yet.
#[derive(Default)]
pub struct PendingDenials {
    /// By cause, subject, version of the policy and hour.
    denial_spans: HashMap<(Cause, u64, u64, u32), PendingDenialSpan>,
    /// By their hours and causes.
    sums: HashMap<(u32, Cause), HourTotals>,
    bytes: usize,
    /// The most bytes of its denial spans. Frequent ones may take as much again.
    bytes_max: usize,
    /// The causes of all policies so far, and the version of the last one.
    causes: HashMap<Cause, NamedCause>,
    policy: u64,
}

impl PendingDenials {
    /// Pending spans may take the node's memory divided by this, within the next two bounds.
    const BUDGET_DIVISOR: u64 = 128;
    const BYTES_MIN: u64 = 1 << 20;
    const BYTES_MAX: u64 = 8 << 20;

    /// What a denial span takes besides its texts.
    const DENIAL_SPAN_BYTES: usize = 256;
    /// Frequent spans are accepted until all spans take this many times `bytes_max`.
    const FREQUENT_FACTOR: usize = 2;

    /// An empty collection, for a node whose whole memory budget is `budget` bytes.
    pub fn new(budget: u64) -> Self {
        let bytes_max =
            (budget / Self::BUDGET_DIVISOR).clamp(Self::BYTES_MIN, Self::BYTES_MAX) as usize;
        Self { bytes_max, ..Self::default() }
    }

    /// Whether so much has been collected that the store should write it now.
    pub fn should_flush(&self) -> bool {
        self.bytes > self.bytes_max / 4
    }

    /// Takes the denial spans in the store's order, and the sums by their hours and causes.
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

    /// Remembers the names of a policy's limits, rules and attributes. Tallies have only their
    /// numbers.
    fn register_causes(&mut self, policy: &Policy) {
        if core::mem::replace(&mut self.policy, policy.log_version()) == policy.log_version() {
            return;
        }

        for handle in policy.handles().iter().filter(|handle| handle.class().is_none()) {
            let api: Arc<str> = handle.api().into();
            let mut learn = |cause, kind, by: &str| {
                self.causes
                    .insert(cause, NamedCause { api: Arc::clone(&api), kind, name: by.into() });
            };
            for limit in handle.limits() {
                learn(Cause::Limit(limit.id), DenierKind::Limit, &limit.qualified_name());
                learn(Cause::Shadow(limit.id), DenierKind::Shadow, &limit.qualified_name());
            }
            for rule in handle.rules() {
                learn(Cause::Rule(rule.metric_id), DenierKind::Rule, &rule.title());
            }
            for slot in handle.slots() {
                learn(Cause::Attribute(slot.metric_id), DenierKind::Attribute, &slot.name);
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

/// Which tallies [`DenialSpans::collect`] takes from the threads.
#[derive(Clone, Copy, Debug)]
pub enum CollectMode {
    /// All that have counted something.
    All,
    /// Only those that are filling up.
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

    /// A recorder for one more thread.
    pub(crate) fn recorder(&self) -> DenialRecorder {
        DenialRecorder {
            tallies: self.mailboxes.open(self.sketch.get().map(|_| Tally::new())),
            sketch: Arc::clone(&self.sketch),
            notifier: Arc::clone(&self.notifier),
            names: self.names,
            name: Vec::with_capacity(NAME_BYTES_MAX),
        }
    }

    /// The queries for the store, without counting denials. Only the first call's receiver gets
    /// them.
    pub fn take_queries(&self) -> Receiver<PendingQuery> {
        let (sender, receiver) = sync_channel(QUERIES_MAX);
        self.queries.get_or_init(|| sender);
        receiver
    }

    /// Begins to count denials, and returns the queries for the store.
    pub fn subscribe(&self) -> Receiver<PendingQuery> {
        self.sketch.get_or_init(Sketch::new);
        // This only gives a first tally to each thread that has none.
        self.mailboxes.collect(|_| true, Tally::new, |_| {});
        self.take_queries()
    }

    /// Parks the store's thread for at most `time_max`, until there is a denial or a query since
    /// the last call.
    pub fn wait_for_work(&self, time_max: Duration) {
        self.notifier.wait(time_max);
    }

    /// Why the store does not work. `None`: it does.
    pub fn failure(&self) -> Option<String> {
        lock(&self.failure).clone()
    }

    /// Sets [`DenialSpans::failure`].
    pub fn set_failure(&self, reason: Option<String>) {
        *lock(&self.failure) = reason;
    }

    /// Asks this node's store.
    pub fn query(&self, query: StoreQuery) -> impl Future<Output = HistoryResponse> + Send + use<> {
        let (reply, answer) = oneshot::channel();
        let is_on = match self.queries.get() {
            Some(queries) => {
                // If the queue is full, `reply` is dropped, which ends the wait below.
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
                    "its store of denials is busy, or has stopped".to_owned(),
                ),
                Err(_) => HistoryResponse::Off,
            }
        }
    }

    /// Adds the tallies of threads to `pending`.
    pub fn collect(&self, policy: &Policy, pending: &mut PendingDenials, tallies: CollectMode) {
        let Some(sketch) = self.sketch.get() else { return };
        pending.register_causes(policy);
        let may_stay = |tally: &Tally| match tallies {
            CollectMode::All => tally.is_empty(),
            CollectMode::NearlyFull => !tally.is_nearly_full(),
        };
        self.mailboxes.collect(may_stay, Tally::new, |tally| {
            sketch.decay(tally.sketch_count());
            pending.add(tally, sketch);
        });
    }
}
