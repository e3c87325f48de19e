//! Evaluates requests, one after the other. A single node makes the changes of each [`AtomicUnit`] at
//! once. A leader turns them into a [`EffectsRecord`] for the log, and remembers them until that is
//! applied.

use tollkeeper_engine::state::State;
use tollkeeper_engine::store::effects::{self, EffectsRecord};
use tollkeeper_engine::store::{NAME_BYTES_MAX, NEVER, Serials, StoreError, bytes_for_new_keys};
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

/// The most bytes of a unit's reply and effects together in a cluster, where they must fit an entry
/// of the log. On a single node it is [`BYTES_MAX`].
pub const OUTPUT_BYTES_MAX: usize = 1536 << 10;

/// Once the answer and the effects have so many bytes, the other units must be sent again.
const RESPONSE_BYTES: usize = 48 << 10;

/// Once a request has taken this many steps of its [`WorkBudget`]s, its other units must be sent again.
/// So other work need not wait for a long pipeline.
pub const RESPONSE_STEPS: u64 = 100_000;

/// Even a full store lets keys grow by so many bytes, so that a counter can get another digit.
const GROWTH_SLACK_BYTES: u64 = 32;

/// How much work a request may be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EvaluationMode {
    /// Units are evaluated for as long as each fits [`WorkBudget::fast`].
    Fast,
    /// Like `Fast`, for an [early reply](crate::early). It stops before a unit that clears keys,
    /// because only the log can give that reply.
    Early,
    /// Only the first unit is evaluated, with [`WorkBudget::slow`].
    Slow,
}

/// Where the next record of a leader goes. Each [`EffectsRecord`] has a serial number, and names that of
/// the one before.
struct RecordSequence {
    /// The serial number of the last record, or 0 if it must be read from the store.
    last: u64,
    /// The serial number of the next one. No serial number is used twice.
    next: u64,
    /// Records from this serial number on were evaluated on what `ahead` has.
    first: u64,
    /// The effects of the next record, so far.
    effects: Vec<u8>,
    /// The earliest expiry of a key that those effects splice.
    valid_until: i64,
    /// Whether a client may have seen effects before they were applied.
    has_replied_early: bool,
}

/// What the changes of a unit ask of the store's memory, in bytes.
struct StoreDemand {
    /// How much the store would grow.
    growth: u64,
    /// The store takes changes that make it grow only while it is smaller than this.
    capacity: u64,
}

impl StoreDemand {
    #[inline(always)]
    fn new(changes: &[KeyChange], has_existing_key: bool, bytes_max: &dyn Fn() -> u64) -> Self {
        let mut growth = 0;
        let mut has_new_key = false;
        for KeyChange { entry, previous, is_deleted, .. } in changes {
            // Scripts have a maximum of their own.
            if entry.database() != SCRIPTS_DATABASE {
                growth += if *is_deleted { 0 } else { entry.bytes() as i64 };
                growth -= previous.map_or(0, |previous| previous.bytes as i64);
                has_new_key |= previous.is_none() && !is_deleted;
            }
        }

        let growth = u64::try_from(growth).unwrap_or(0);
        // It takes long to work the maximum out, and most commands only change a number.
        let bytes_max = if growth > 0 { bytes_max() } else { u64::MAX };
        let capacity = match (has_new_key, has_existing_key) {
            (true, false) => bytes_for_new_keys(bytes_max),
            (false, _) if growth <= GROWTH_SLACK_BYTES => bytes_max.saturating_add(bytes_max / 16),
            _ => bytes_max,
        };
        Self { growth, capacity }
    }
}

/// Appends what a unit does to the effects of a record.
#[inline(always)]
fn encode_effects(clears: &[Clear], changes: &[KeyChange], effects: &mut Vec<u8>) {
    for Clear { database, prefix } in clears {
        effects::encode_clear(effects, *database, prefix);
    }
    for change in changes {
        change.encode(effects);
    }
}

/// Evaluates all requests of a single node, or those of a leader in one term.
pub struct Evaluator {
    /// `None` on a single node.
    sequence: Option<RecordSequence>,
    pending: PendingEffects,
    watches: Watches,
    buffers: StagingBuffers,
    changes: Vec<KeyChange>,
    /// The time of the last unit. It never goes back.
    latest: Timestamp,
    thresholds: Thresholds,
}

impl Evaluator {
    /// For a node without a cluster.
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

    /// For a leader that has applied all entries of earlier terms.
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

    /// The same with other thresholds.
    #[must_use]
    pub fn with_thresholds(self, thresholds: Thresholds) -> Self {
        Self { thresholds, ..self }
    }

    /// Evaluates the first units of a request. New keys are refused once the store nears
    /// `bytes_max`. Appends the answer to `out`, or on a leader the [`EffectsRecord`] with it.
    ///
    /// Returns the steps that it took. `None`: nothing was done, because the first unit needs
    /// more effort.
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

        let mut answer = Vec::new();
        let (steps, record) =
            self.next_record(state, request, bytes_max, clock, evaluation_mode, &mut answer)?;
        EffectsRecord { reply: &answer, ..record }.encode(out);
        Some(steps)
    }

    /// Like [`Evaluator::evaluate`] on a leader, but appends the answer to `answer`, and returns a
    /// record without it.
    pub fn next_record(
        &mut self,
        state: &State,
        request: &[u8],
        bytes_max: &dyn Fn() -> u64,
        clock: &dyn Fn() -> Now,
        evaluation_mode: EvaluationMode,
        answer: &mut Vec<u8>,
    ) -> Option<(u64, EffectsRecord<'_>)> {
        let sequence = self.sequence.as_mut()?;
        sequence.has_replied_early |= evaluation_mode == EvaluationMode::Early;
        sequence.effects.clear();
        sequence.effects.shrink_to(RESPONSE_BYTES);

        let Serials { applied, refused } = state.store().serials();
        let has_refused_record = refused >= sequence.first;
        if sequence.last == 0 || has_refused_record {
            // All records behind a refused one are refused too, and their requests come again.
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
        // The first record of a cluster is empty. Calls of older nodes may change keys until it is
        // applied.
        if applied > 0 {
            steps =
                self.evaluate_units(state, request, bytes_max, clock, evaluation_mode, answer)?;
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
        answer: &mut Vec<u8>,
    ) -> Option<u64> {
        let answer_start = answer.len();
        let mut steps = 0;
        for unit in AtomicUnit::decode_all(request) {
            // The clocks of two threads may differ slightly.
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

            let from = answer.len();
            unit::run(&unit, &mut staged, &mut self.watches, answer);
            steps += staged.budget.spent();
            let largest = staged.largest.take();
            let is_too_long =
                evaluation_mode != EvaluationMode::Slow && staged.budget.exceeded().is_some();
            let needs_log = evaluation_mode == EvaluationMode::Early && !staged.clears.is_empty();
            if is_too_long || needs_log {
                answer.truncate(from);
                return (from > answer_start).then_some(steps);
            }

            let result = match staged.budget.exceeded() {
                Some(resource) => {
                    Err(CommitError::Exceeded(resource, staged.budget.describe(resource)))
                }
                None => {
                    let has_existing_key = staged.finish(&mut self.changes);
                    let clears = staged.clears;
                    let written = answer.len() - from;
                    let result = self.commit(state, &clears, has_existing_key, bytes_max, written);
                    self.changes.clear();
                    // A clear ends the answer, because a node can only find the count of the last
                    // one.
                    steps += if clears.is_empty() { 0 } else { RESPONSE_STEPS };
                    result
                }
            };
            if let Err(error) = result {
                answer.truncate(from);
                unit::fail(&unit, &error.message(), error.script_problem(), largest, answer);
            }

            let effects = self.sequence.as_ref().map_or(0, |sequence| sequence.effects.len());
            let is_long = answer.len() - answer_start + effects >= RESPONSE_BYTES;
            if is_long || steps >= RESPONSE_STEPS || evaluation_mode == EvaluationMode::Slow {
                break;
            }
        }
        Some(steps)
    }

    /// Makes the changes of a unit, or none of them.
    fn commit(
        &mut self,
        state: &State,
        clears: &[Clear],
        has_existing_key: bool,
        bytes_max: &dyn Fn() -> u64,
        answer_bytes: usize,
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
        if answer_bytes + effects.len() - from > output_max {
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

/// Why a unit has changed nothing.
enum CommitError {
    /// With what the budget allowed of that resource.
    Exceeded(ExceededResource, String),
    /// Its reply and its effects may have so many bytes.
    OutputTooLarge(usize),
    /// The store may have so many bytes.
    StoreFull(u64),
}

impl CommitError {
    /// How operators hear of it if the unit has a script.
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
