//! Evaluates requests against the store, one atomic unit (command, script or transaction) at a
//! time.
//!
//! Client scripts must never run in Raft's apply, where a slow or nondeterministic script would
//! stall the replicas or make them diverge. The leader therefore evaluates each request, and the
//! log carries a record of the effects. Waiting for each record to commit would allow only one
//! request per round trip, so the leader evaluates against the store plus its own pending effects.
//!
//! A record is thus valid only after the records before it. Each record has a serial number and
//! names its predecessor, and apply refuses a record whose predecessor was not the last one
//! applied. After a refusal the leader drops its pending effects and starts a new chain.
//!
//! A standalone node evaluates in the same way, but writes the changes directly to the store.

use tollkeeper_engine::state::State;
use tollkeeper_engine::store::effects::{self, EffectsRecord};
use tollkeeper_engine::store::{
    NAME_BYTES_MAX, NEVER, Serials, StoreError, bytes_for_new_keys, bytes_for_small_growth,
};
use tollkeeper_engine::time::{Now, Timestamp};

use super::budget::{BYTES_MAX, ExceededResource, WorkBudget};
use super::change::{Clear, KeyChange};
use super::known;
use super::pending_effects::PendingEffects;
use super::request::{AtomicUnit, ProblemKind};
use super::scripts::SCRIPTS_DATABASE;
use super::staged_writes::{StagedWrites, StagingBuffers, VALUE_BYTES_MAX};
use super::thresholds::Thresholds;
use super::unit;
use super::watches::Watches;

/// The maximum size of one unit's reply and effects in a cluster, where both must fit in a log
/// entry. A standalone node allows [`BYTES_MAX`].
pub const OUTPUT_BYTES_MAX: usize = 1536 << 10;

/// No further unit is started once the replies and effects have reached this size. The remaining
/// units must be resubmitted.
const RESPONSE_BYTES: usize = 48 << 10;

/// No further unit is started once a request has spent this many steps, so that a long pipeline
/// does not delay other work. The remaining units must be resubmitted.
pub const RESPONSE_STEPS: u64 = 100_000;

/// Existing keys may grow by this much per unit even in a full store, so that a counter can gain a
/// digit.
const GROWTH_SLACK_BYTES: u64 = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EvaluationMode {
    /// Uses the fast budget, and stops before a unit that exceeds it.
    Fast,
    /// Like `Fast`, for an [early reply](crate::early). Also stops before a unit that clears keys,
    /// because that reply is only known once the record is applied.
    Early,
    /// Evaluates only the first unit, with the slow budget. Exceeding that budget is an error.
    Slow,
}

/// The leader's chain of effects records.
struct RecordSequence {
    /// The serial of the previous record, or 0 if a new chain must be started.
    last: u64,
    /// The serial of the next record. Serials are never reused.
    next: u64,
    /// The serial of the current chain's first record. Refusals of earlier records are ignored.
    first: u64,
    /// The encoded effects of the record being built.
    effects: Vec<u8>,
    /// The earliest expiry among the values that the record edits by splices, in milliseconds of
    /// cluster time.
    valid_until: i64,
    /// Whether a client may have seen effects before they were applied.
    has_replied_early: bool,
}

/// The space that a unit's changes need in the store.
struct StoreDemand {
    /// The net growth in bytes, excluding stored scripts.
    growth: u64,
    /// The changes are accepted only while the store is smaller than this.
    capacity: u64,
}

impl StoreDemand {
    #[inline(always)]
    fn new(changes: &[KeyChange], has_existing_key: bool, bytes_max: &dyn Fn() -> u64) -> Self {
        let mut growth = 0;
        let mut has_new_key = false;
        for KeyChange { entry, previous, is_deleted, .. } in changes {
            // Stored scripts have a separate limit.
            if entry.database() != SCRIPTS_DATABASE {
                growth += if *is_deleted { 0 } else { entry.bytes() as i64 };
                growth -= previous.map_or(0, |previous| previous.bytes as i64);
                has_new_key |= previous.is_none() && !is_deleted;
            }
        }

        let growth = u64::try_from(growth).unwrap_or(0);
        // Computing the maximum is expensive, and most commands do not grow the store.
        let bytes_max = if growth > 0 { bytes_max() } else { u64::MAX };
        let capacity = match (has_new_key, has_existing_key) {
            (true, false) => bytes_for_new_keys(bytes_max),
            (false, _) if growth <= GROWTH_SLACK_BYTES => bytes_for_small_growth(bytes_max),
            _ => bytes_max,
        };
        Self { growth, capacity }
    }
}

#[inline]
fn encode_effects(clears: &[Clear], changes: &[KeyChange], effects: &mut Vec<u8>) {
    for Clear { database, prefix } in clears {
        effects::encode_clear(effects, *database, prefix);
    }
    for change in changes {
        change.encode(effects);
    }
}

/// The evaluator of a standalone node, or of a leader for one term.
pub struct Evaluator {
    /// `None` on a standalone node.
    sequence: Option<RecordSequence>,
    pending: PendingEffects,
    watches: Watches,
    buffers: StagingBuffers,
    /// A buffer that is reused between units.
    changes: Vec<KeyChange>,
    /// The time of the last unit. Later units never see an earlier time.
    latest: Timestamp,
    thresholds: Thresholds,
}

impl Evaluator {
    pub fn standalone() -> Self {
        Self {
            sequence: None,
            pending: PendingEffects::default(),
            watches: Watches::new(0),
            buffers: StagingBuffers::default(),
            changes: Vec::new(),
            latest: Timestamp::default(),
            thresholds: Thresholds::DEFAULT,
        }
    }

    /// Creates the evaluator for `term`. The leader must have applied all entries of earlier terms.
    pub fn for_leader(term: u64) -> Self {
        let sequence = RecordSequence {
            last: 0,
            next: 0,
            first: 0,
            effects: Vec::new(),
            valid_until: NEVER,
            has_replied_early: false,
        };
        Self { sequence: Some(sequence), watches: Watches::new(term), ..Self::standalone() }
    }

    #[must_use]
    pub fn with_thresholds(self, thresholds: Thresholds) -> Self {
        Self { thresholds, ..self }
    }

    /// Evaluates a prefix of the units in `request`, and returns the steps spent.
    ///
    /// A standalone node appends the response to `out`. A leader appends an encoded
    /// [`EffectsRecord`] that includes the response. New keys are refused once the store's size
    /// approaches `bytes_max`.
    ///
    /// Returns `None`, and changes nothing, if the first unit cannot be evaluated in
    /// `evaluation_mode`.
    pub fn evaluate(
        &mut self,
        state: &State,
        request: &[u8],
        bytes_max: &dyn Fn() -> u64,
        clock: &dyn Fn() -> Now,
        evaluation_mode: EvaluationMode,
        out: &mut Vec<u8>,
    ) -> Option<u64> {
        if self.sequence.is_none() {
            return self.evaluate_units(state, request, bytes_max, clock, evaluation_mode, out);
        }

        let mut response = Vec::new();
        let (steps, record) =
            self.next_record(state, request, bytes_max, clock, evaluation_mode, &mut response)?;
        EffectsRecord { reply: &response, ..record }.encode(out);
        Some(steps)
    }

    /// Evaluates like [`Self::evaluate`], but appends the response to `response` and returns a
    /// record without it. Always returns `None` on a standalone node.
    pub fn next_record(
        &mut self,
        state: &State,
        request: &[u8],
        bytes_max: &dyn Fn() -> u64,
        clock: &dyn Fn() -> Now,
        evaluation_mode: EvaluationMode,
        response: &mut Vec<u8>,
    ) -> Option<(u64, EffectsRecord<'_>)> {
        let sequence = self.sequence.as_mut()?;
        sequence.has_replied_early |= evaluation_mode == EvaluationMode::Early;
        sequence.effects.clear();
        sequence.effects.shrink_to(RESPONSE_BYTES);

        let Serials { applied, refused } = state.store().serials();
        let has_refused_record = refused >= sequence.first;
        if sequence.last == 0 || has_refused_record {
            // Start a new chain. All records after a refused one are refused too, and their
            // requests are resubmitted.
            sequence.next = sequence.next.max(applied.max(refused) + 1);
            sequence.last = applied;
            sequence.first = sequence.next;
            self.pending = PendingEffects::default();
            if sequence.has_replied_early {
                self.watches.invalidate_all();
            }
        }
        self.pending.record_applied(applied);

        let mut steps = 0;
        // A cluster's first record is empty, because calls from older nodes may change keys until
        // that record is applied.
        if applied > 0 {
            steps =
                self.evaluate_units(state, request, bytes_max, clock, evaluation_mode, response)?;
        }

        let sequence = self.sequence.as_mut()?;
        let valid_until = core::mem::replace(&mut sequence.valid_until, NEVER);
        let previous_serial = sequence.last;
        let serial = sequence.next;
        sequence.last = if applied > 0 { serial } else { 0 };
        sequence.next = serial + 1;
        Some((
            steps,
            EffectsRecord {
                previous_serial,
                serial,
                valid_until,
                effects: &sequence.effects,
                reply: &[],
            },
        ))
    }

    fn evaluate_units(
        &mut self,
        state: &State,
        request: &[u8],
        bytes_max: &dyn Fn() -> u64,
        clock: &dyn Fn() -> Now,
        evaluation_mode: EvaluationMode,
        response: &mut Vec<u8>,
    ) -> Option<u64> {
        let response_start = response.len();
        let mut steps = 0;
        for unit in AtomicUnit::decode_all(request) {
            // The clocks of different threads may disagree slightly.
            let now = clock();
            let now = now.after(self.latest.since(now.time));
            self.latest = now.time;

            let budget = if evaluation_mode == EvaluationMode::Slow {
                WorkBudget::slow()
            } else {
                WorkBudget::fast()
            };
            let mut staged =
                StagedWrites::new(state, &self.pending, &mut self.buffers, now, clock, budget);
            staged.store_bytes_max = bytes_max;
            staged.thresholds = self.thresholds;

            let from = response.len();
            unit::run(&unit, &mut staged, &mut self.watches, response);
            steps += staged.budget.spent();
            let largest = staged.largest.take();
            let needs_slow_budget =
                evaluation_mode != EvaluationMode::Slow && staged.budget.exceeded().is_some();
            let needs_log = evaluation_mode == EvaluationMode::Early && !staged.clears.is_empty();
            if needs_slow_budget || needs_log {
                response.truncate(from);
                return (from > response_start).then_some(steps);
            }

            let result = match staged.budget.exceeded() {
                Some(resource) => {
                    Err(CommitError::Exceeded(resource, staged.budget.describe(resource)))
                }
                None => {
                    let has_existing_key = staged.finish(&mut self.changes);
                    let clears = staged.clears;
                    let written = response.len() - from;
                    let result = self.commit(state, &clears, has_existing_key, bytes_max, written);
                    self.changes.clear();
                    // A clear ends the response, because a node can only look up the deletion count
                    // of the last clear.
                    steps += if clears.is_empty() { 0 } else { RESPONSE_STEPS };
                    result
                }
            };
            if let Err(error) = result {
                response.truncate(from);
                unit::fail(&unit, &error.message(), error.script_problem(), largest, response);
            }

            let effects = self.sequence.as_ref().map_or(0, |sequence| sequence.effects.len());
            let is_long = response.len() - response_start + effects >= RESPONSE_BYTES;
            if is_long || steps >= RESPONSE_STEPS || evaluation_mode == EvaluationMode::Slow {
                break;
            }
        }
        Some(steps)
    }

    /// Applies `clears` and `self.changes` to the store or, on a leader, adds them to the record
    /// and the pending effects. Changes nothing on error.
    fn commit(
        &mut self,
        state: &State,
        clears: &[Clear],
        has_existing_key: bool,
        bytes_max: &dyn Fn() -> u64,
        response_bytes: usize,
    ) -> Result<(), CommitError> {
        let is_leader = self.sequence.is_some();
        let mut unused = Vec::new();
        let effects = self.sequence.as_mut().map_or(&mut unused, |sequence| &mut sequence.effects);
        let from = effects.len();
        let StoreDemand { growth, capacity } =
            StoreDemand::new(&self.changes, has_existing_key, bytes_max);

        if is_leader {
            encode_effects(clears, &self.changes, effects);
        }
        let output_max = if is_leader { OUTPUT_BYTES_MAX } else { BYTES_MAX };
        if response_bytes + effects.len() - from > output_max {
            effects.truncate(from);
            return Err(CommitError::OutputTooLarge(output_max));
        }
        if clears.is_empty() && self.changes.is_empty() {
            return Ok(());
        }

        let mut store = state.store_mut();
        if !is_leader {
            store.advance(self.latest);
        }
        let fits = growth == 0 || store.is_below(capacity.saturating_sub(self.pending.growth()));
        if !fits {
            effects.truncate(from);
            return Err(CommitError::StoreFull(bytes_max()));
        }

        for Clear { database, .. } in clears {
            self.watches.record_clear(*database);
        }
        for change in &self.changes {
            self.watches.record_change(change.location);
        }

        let Some(sequence) = &mut self.sequence else {
            for Clear { database, prefix } in clears {
                store.clear(*database, prefix);
            }
            for change in self.changes.drain(..) {
                change.apply(&mut store);
            }
            return Ok(());
        };

        drop(store);
        for clear in clears {
            self.pending.clear(sequence.next, clear);
        }
        self.pending.record_growth(sequence.next, growth);
        for KeyChange { location, entry, is_deleted, previous, splices } in self.changes.drain(..) {
            if splices.is_some()
                && let Some(previous) = previous
            {
                sequence.valid_until = sequence.valid_until.min(previous.expires_at);
            }
            self.pending.put(sequence.next, location, (!is_deleted).then_some(entry));
        }
        Ok(())
    }
}

/// The reason why a unit's writes were discarded.
enum CommitError {
    /// The resource, and its limit as text.
    Exceeded(ExceededResource, String),
    /// The maximum size of the reply and effects, in bytes.
    OutputTooLarge(usize),
    /// The store's capacity in bytes.
    StoreFull(u64),
}

impl CommitError {
    /// Returns how the error is reported to operators if the unit contains a script.
    fn script_problem(&self) -> ProblemKind {
        match self {
            Self::Exceeded(..) | Self::OutputTooLarge(_) => ProblemKind::RefusedScript,
            Self::StoreFull(_) => ProblemKind::FailedCommand,
        }
    }

    fn message(&self) -> String {
        let description = match *self {
            Self::StoreFull(bytes_max) => {
                return known::error_message(StoreError::Full { bytes_max });
            }
            Self::Exceeded(ExceededResource::Memory, ref limit_text) => format!(
                "it needed more than {limit_text} in Lua, or {BYTES_MAX} for keys, or a key name of more than \
                 {NAME_BYTES_MAX}, or a value of more than {VALUE_BYTES_MAX}"
            ),
            Self::Exceeded(_, ref limit_text) => format!("it took more than {limit_text}"),
            Self::OutputTooLarge(bytes) => {
                format!("its reply and what it wrote had more than {bytes} bytes")
            }
        };
        format!("ERR over budget: {description}; nothing was changed")
    }
}

#[cfg(any(test, fuzzing))]
pub(crate) mod tests;
