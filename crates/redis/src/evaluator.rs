//! Evaluates requests, one after the other. A single node makes the changes of each [`Unit`] at
//! once. A leader turns them into a [`Record`] for the log, and remembers them until that is
//! applied.

use tollkeeper_engine::state::State;
use tollkeeper_engine::store::effects::{self, Record};
use tollkeeper_engine::store::{NAME_BYTES_MAX, NEVER, Serials, StoreError, bytes_for_new_keys};
use tollkeeper_engine::time::{Now, Timestamp};

use super::ahead::Ahead;
use super::budget::{BYTES_MAX, Budget, Exceeded};
use super::change::{Change, Clear};
use super::draft::{Buffers, Draft, VALUE_BYTES_MAX};
use super::known;
use super::request::{Trouble, Unit};
use super::scripts::SCRIPTS_DATABASE;
use super::sizes::Sizes;
use super::unit;
use super::watches::Watches;

/// The most bytes of a unit's reply and effects together in a cluster, where they must fit an entry
/// of the log. On a single node it is [`BYTES_MAX`].
pub const OUTPUT_BYTES_MAX: usize = 1536 << 10;

/// Once the answer and the effects have so many bytes, the other units must be sent again.
const ANSWER_BYTES: usize = 48 << 10;

/// Once a request has taken this many steps of its [`Budget`]s, its other units must be sent again.
/// So other work need not wait for a long pipeline.
pub const ANSWER_STEPS: u64 = 100_000;

/// Even a full store lets keys grow by so many bytes, so that a counter can get another digit.
const SLIGHT_BYTES: u64 = 32;

/// How much work a request may be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effort {
    /// Units are evaluated for as long as each fits [`Budget::quick`].
    Quick,
    /// Like `Quick`, for an [early reply](crate::early). It stops before a unit that clears keys,
    /// because only the log can give that reply.
    Early,
    /// Only the first unit is evaluated, with [`Budget::slow`].
    Slow,
}

/// Where the next record of a leader goes. Each [`Record`] has a serial number, and names that of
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
struct Demand {
    /// How much the store would grow.
    growth: u64,
    /// The store takes changes that make it grow only while it is smaller than this.
    capacity: u64,
}

impl Demand {
    #[inline(always)]
    fn new(changes: &[Change], has_existing_key: bool, bytes_max: &dyn Fn() -> u64) -> Self {
        let mut growth = 0;
        let mut has_new_key = false;
        for Change { entry, before, is_deleted, .. } in changes {
            // Scripts have a maximum of their own.
            if entry.database() != SCRIPTS_DATABASE {
                growth += if *is_deleted { 0 } else { entry.bytes() as i64 };
                growth -= before.map_or(0, |before| before.bytes as i64);
                has_new_key |= before.is_none() && !is_deleted;
            }
        }

        let growth = u64::try_from(growth).unwrap_or(0);
        // It takes long to work the maximum out, and most commands only change a number.
        let bytes_max = if growth > 0 { bytes_max() } else { u64::MAX };
        let capacity = match (has_new_key, has_existing_key) {
            (true, false) => bytes_for_new_keys(bytes_max),
            (false, _) if growth <= SLIGHT_BYTES => bytes_max.saturating_add(bytes_max / 16),
            _ => bytes_max,
        };
        Self { growth, capacity }
    }
}

/// Appends what a unit does to the effects of a record.
#[inline(always)]
fn encode_effects(clears: &[Clear], changes: &[Change], effects: &mut Vec<u8>) {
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
    ahead: Ahead,
    watches: Watches,
    buffers: Buffers,
    changes: Vec<Change>,
    /// The time of the last unit. It never goes back.
    latest: Timestamp,
    sizes: Sizes,
}

impl Evaluator {
    /// For a node without a cluster.
    pub fn alone() -> Self {
        Self {
            sequence: None,
            ahead: Ahead::default(),
            watches: Watches::new(0),
            buffers: Buffers::default(),
            changes: Vec::new(),
            latest: Timestamp::default(),
            sizes: Sizes::DEFAULT,
        }
    }

    /// For a leader that has applied all entries of earlier terms.
    pub fn leading(term: u64) -> Self {
        let sequence = RecordSequence {
            last: 0,
            next: 0,
            first: 0,
            effects: Vec::new(),
            valid_until: NEVER,
            has_replied_early: false,
        };
        Self { sequence: Some(sequence), watches: Watches::new(term), ..Self::alone() }
    }

    /// The same with other thresholds.
    #[must_use]
    pub fn with_sizes(self, sizes: Sizes) -> Self {
        Self { sizes, ..self }
    }

    /// Evaluates the first units of a request. New keys are refused once the store nears
    /// `bytes_max`. Appends the answer to `out`, or on a leader the [`Record`] with it.
    ///
    /// Returns the steps that it took. `None`: nothing was done, because the first unit needs
    /// more effort.
    pub fn evaluate(
        &mut self,
        state: &State,
        request: &[u8],
        bytes_max: &dyn Fn() -> u64,
        clock: &dyn Fn() -> Now,
        effort: Effort,
        out: &mut Vec<u8>,
    ) -> Option<u64> {
        if self.sequence.is_none() {
            return self.evaluate_units(state, request, bytes_max, clock, effort, out);
        }

        let mut answer = Vec::new();
        let (steps, record) =
            self.next_record(state, request, bytes_max, clock, effort, &mut answer)?;
        Record { answer: &answer, ..record }.encode(out);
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
        effort: Effort,
        answer: &mut Vec<u8>,
    ) -> Option<(u64, Record<'_>)> {
        let sequence = self.sequence.as_mut()?;
        sequence.has_replied_early |= effort == Effort::Early;
        sequence.effects.clear();
        sequence.effects.shrink_to(ANSWER_BYTES);

        let Serials { applied, refused } = state.store().serials();
        let has_refused_record = refused >= sequence.first;
        if sequence.last == 0 || has_refused_record {
            // All records behind a refused one are refused too, and their requests come again.
            sequence.next = sequence.next.max(applied.max(refused) + 1);
            sequence.last = applied;
            sequence.first = sequence.next;
            self.ahead = Ahead::default();
            if sequence.has_replied_early {
                self.watches.end_all();
            }
        }
        self.ahead.note_applied(applied);

        let mut steps = 0;
        // The first record of a cluster is empty. Calls of older nodes may change keys until it is
        // applied.
        if applied > 0 {
            steps = self.evaluate_units(state, request, bytes_max, clock, effort, answer)?;
        }

        let sequence = self.sequence.as_mut()?;
        let valid_until = core::mem::replace(&mut sequence.valid_until, NEVER);
        let after = sequence.last;
        let serial = sequence.next;
        sequence.last = if applied > 0 { serial } else { 0 };
        sequence.next = serial + 1;
        Some((
            steps,
            Record { after, serial, valid_until, effects: &sequence.effects, answer: &[] },
        ))
    }

    fn evaluate_units(
        &mut self,
        state: &State,
        request: &[u8],
        bytes_max: &dyn Fn() -> u64,
        clock: &dyn Fn() -> Now,
        effort: Effort,
        answer: &mut Vec<u8>,
    ) -> Option<u64> {
        let answer_start = answer.len();
        let mut steps = 0;
        for unit in Unit::all(request) {
            // The clocks of two threads may differ slightly.
            let now = clock();
            let now = now.after(self.latest.since(now.time));
            self.latest = now.time;

            let budget = if effort == Effort::Slow { Budget::slow() } else { Budget::quick() };
            let mut draft = Draft::new(state, &self.ahead, &mut self.buffers, now, clock, budget);
            draft.store_bytes_max = bytes_max;
            draft.sizes = self.sizes;

            let from = answer.len();
            unit::run(&unit, &mut draft, &mut self.watches, answer);
            steps += draft.budget.spent();
            let largest = draft.largest.take();
            let is_too_long = effort != Effort::Slow && draft.budget.exceeded().is_some();
            let needs_log = effort == Effort::Early && !draft.clears.is_empty();
            if is_too_long || needs_log {
                answer.truncate(from);
                return (from > answer_start).then_some(steps);
            }

            let done = match draft.budget.exceeded() {
                Some(resource) => Err(Refusal::Exceeded(resource, draft.budget.describe(resource))),
                None => {
                    let has_existing_key = draft.finish(&mut self.changes);
                    let clears = draft.clears;
                    let written = answer.len() - from;
                    let done = self.commit(state, &clears, has_existing_key, bytes_max, written);
                    self.changes.clear();
                    // A clear ends the answer, because a node can only find the count of the last
                    // one.
                    steps += if clears.is_empty() { 0 } else { ANSWER_STEPS };
                    done
                }
            };
            if let Err(refusal) = done {
                answer.truncate(from);
                unit::fail(&unit, &refusal.message(), refusal.trouble_of_script(), largest, answer);
            }

            let effects = self.sequence.as_ref().map_or(0, |sequence| sequence.effects.len());
            let is_long = answer.len() - answer_start + effects >= ANSWER_BYTES;
            if is_long || steps >= ANSWER_STEPS || effort == Effort::Slow {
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
    ) -> Result<(), Refusal> {
        let is_leader = self.sequence.is_some();
        let mut unused = Vec::new();
        let effects = self.sequence.as_mut().map_or(&mut unused, |sequence| &mut sequence.effects);
        let from = effects.len();
        let Demand { growth, capacity } = Demand::new(&self.changes, has_existing_key, bytes_max);

        if is_leader {
            encode_effects(clears, &self.changes, effects);
        }
        let output_max = if is_leader { OUTPUT_BYTES_MAX } else { BYTES_MAX };
        if answer_bytes + effects.len() - from > output_max {
            effects.truncate(from);
            return Err(Refusal::Output(output_max));
        }
        if clears.is_empty() && self.changes.is_empty() {
            return Ok(());
        }

        let mut store = state.store_mut();
        if !is_leader {
            store.advance(self.latest);
        }
        let fits = growth == 0 || store.is_below(capacity.saturating_sub(self.ahead.growth()));
        if !fits {
            effects.truncate(from);
            return Err(Refusal::Full(bytes_max()));
        }

        for Clear { database, .. } in clears {
            self.watches.note_clear(*database);
        }
        for change in &self.changes {
            self.watches.note_change(change.location);
        }

        let Some(sequence) = &mut self.sequence else {
            for Clear { database, prefix } in clears {
                store.clear(*database, prefix);
            }
            for change in self.changes.drain(..) {
                change.make(&mut store);
            }
            return Ok(());
        };

        drop(store);
        for clear in clears {
            self.ahead.clear(sequence.next, clear);
        }
        self.ahead.grow(sequence.next, growth);
        for Change { location, entry, is_deleted, before, splices } in self.changes.drain(..) {
            if splices.is_some()
                && let Some(before) = before
            {
                sequence.valid_until = sequence.valid_until.min(before.expires_at);
            }
            self.ahead.put(sequence.next, location, (!is_deleted).then_some(entry));
        }
        Ok(())
    }
}

/// Why a unit has changed nothing.
enum Refusal {
    /// With what the budget allowed of that resource.
    Exceeded(Exceeded, String),
    /// Its reply and its effects may have so many bytes.
    Output(usize),
    /// The store may have so many bytes.
    Full(u64),
}

impl Refusal {
    /// How operators hear of it if the unit has a script.
    fn trouble_of_script(&self) -> Trouble {
        match self {
            Self::Exceeded(..) | Self::Output(_) => Trouble::RefusedScript,
            Self::Full(_) => Trouble::FailedCommand,
        }
    }

    fn message(&self) -> String {
        let what = match *self {
            Self::Full(bytes_max) => return known::message(StoreError::Full { bytes_max }),
            Self::Exceeded(Exceeded::Memory, ref most) => format!(
                "it needed more than {most} in Lua, or {BYTES_MAX} for keys, or a key name of more than \
                 {NAME_BYTES_MAX}, or a value of more than {VALUE_BYTES_MAX}"
            ),
            Self::Exceeded(_, ref most) => format!("it took more than {most}"),
            Self::Output(bytes) => {
                format!("its reply and what it wrote had more than {bytes} bytes")
            }
        };
        format!("ERR over budget: {what}; nothing was changed")
    }
}

#[cfg(any(test, fuzzing))]
pub(crate) mod tests;
