//! Commands: what the engine performs, and the outcome of each.
//!
//! A node without a cluster performs commands as they come. In a cluster, the commands of one read
//! of a connection travel as one group. Every node performs the group when it applies the log
//! entry. All nodes perform the same groups in the same order at the same times, so their tables
//! stay equal.

use alloc::vec::Vec;

use super::charge::{Amend, Charge};
use super::decision::{Decision, Reading, Refusal, Verdict, binding};
use super::permit::{Permit, PermitId};
use super::quota::{Quota, QuotaError};
use super::reservation::{Receipt, Reservations, Step};
use super::session::{GivenPermit, RequestId, SessionError, Sessions};
use super::store::{Call, CallOutcome};
use super::table::{Pinned, Stamp};
use super::time::{Nanos, Now};

/// The most commands in one group.
pub const COMMANDS_MAX: usize = 4096;

/// The resolved requests of one read of a connection.
#[derive(Clone, Debug, Default)]
pub struct Group {
    /// The commands, in order.
    pub commands: Vec<Command>,
    /// The charges of all commands, one command's after the other's.
    pub charges: Vec<Charge>,
    /// The step of each [`Command::Reservation`], in their order.
    pub steps: Vec<Step>,
    /// The encoded calls of all commands that call the store.
    pub calls: Vec<u8>,
}

/// One request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command {
    /// Makes the next charges of the group, all or none.
    Check {
        /// How many.
        charges: u16,
        /// Identifies the request if the client sends it again.
        id: Option<RequestId>,
    },
    /// Amends the counters of the next charges.
    Amend {
        /// How many.
        charges: u16,
        /// The change.
        amend: Amend,
        /// Identifies the request if the client sends it again.
        id: Option<RequestId>,
    },
    /// Takes the next step of the group, with the next charges. [`Reservations::perform`] does that.
    Reservation {
        /// How many.
        charges: u16,
        /// Identifies the request if the client sends it again.
        id: Option<RequestId>,
    },
    /// Releases a permit.
    Release(PermitId),
    /// Releases a permit that was tied to a connection, which has closed. If the client has sent the
    /// check again, and another answer names the permit too, the permit stays.
    Untie {
        /// The permit.
        permit: PermitId,
        /// The id of the check.
        id: RequestId,
    },
    /// Renews a permit, for this long or for as long as it was first given.
    Renew(PermitId, Option<Nanos>),
    /// Performs the next calls of the group on the store, with nothing between them.
    Call {
        /// The length of the encoded calls.
        bytes: u32,
        /// The store's maximum.
        bytes_max: u64,
    },
    /// Opens a session.
    Open {
        /// Who asked for it, see [`Sessions::open`].
        owner: u64,
    },
}

impl Command {
    /// How many of the group's charges belong to this command.
    pub fn charges(&self) -> usize {
        match *self {
            Self::Check { charges, .. }
            | Self::Amend { charges, .. }
            | Self::Reservation { charges, .. } => usize::from(charges),
            Self::Release(_) | Self::Untie { .. } | Self::Renew(..) | Self::Open { .. } => 0,
            Self::Call { .. } => 0,
        }
    }

    /// Identifies the request if the client sends it again.
    pub fn id(&self) -> Option<RequestId> {
        match *self {
            Self::Check { id, .. } | Self::Amend { id, .. } | Self::Reservation { id, .. } => id,
            Self::Release(_) | Self::Untie { .. } | Self::Renew(..) | Self::Open { .. } => None,
            Self::Call { .. } => None,
        }
    }

    /// What to do with a permit once the connection has closed to which it was tied. `id` is that of
    /// its check.
    pub fn after_close(permit: PermitId, id: Option<RequestId>) -> Self {
        id.map_or(Self::Release(permit), |id| Self::Untie { permit, id })
    }
}

/// The outcome of a command. The readings of its counters are stored beside it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// A check was decided.
    Decided(Decision),
    /// The request with this id was done before, and nothing was charged twice. If it was a check, it
    /// was allowed then; its readings are as of now. It has a permit if it still needs one.
    Repeated(Decision),
    /// The engine did not decide. Nothing was charged.
    Refused(Refusal),
    /// How many counters were amended.
    Amended(usize),
    /// A reservation was prolonged, settled or cancelled. Its receipt says what came of that.
    FollowedUp,
    /// A permit was released. This is how many units it held. 0 if another connection has it too.
    Released(u64),
    /// A permit was renewed for this time. `None`: it holds nothing any more.
    Renewed(Option<Nanos>),
    /// The lease that the caller asked for is out of range.
    BadLease(QuotaError),
    /// The store was called. The replies are in [`Outcomes::called`].
    Called {
        /// The index of the first one.
        from: usize,
        /// The index after the last one.
        to: usize,
    },
    /// A session with this name was opened.
    Opened(u64),
    /// The request id is unknown or too old. Nothing was charged.
    BadId(SessionError),
}

/// The outcomes of a group.
#[derive(Clone, Debug, Default)]
pub struct Outcomes {
    /// The time of all of them.
    pub now: Now,
    /// The outcome of each command.
    pub list: Vec<Outcome>,
    /// What came of each call of the store.
    pub called: Vec<CallOutcome>,
    /// The readings of all commands, one command's after the other's.
    readings: Vec<Reading>,
    /// Where the readings of each command end.
    ends: Vec<usize>,
    /// The receipts of reservations, each with its command's index.
    receipts: Vec<(usize, Receipt)>,
}

impl Outcomes {
    /// Adds the outcome of the next command.
    pub fn push(&mut self, outcome: Outcome, readings: &[Reading]) {
        self.list.push(outcome);
        self.readings.extend_from_slice(readings);
        self.ends.push(self.readings.len());
    }

    /// Adds the receipt of the next command, before its outcome.
    pub fn push_receipt(&mut self, receipt: Receipt) {
        self.receipts.push((self.list.len(), receipt));
    }

    /// The receipt of a command, by its index.
    pub fn receipt(&self, place: usize) -> Option<&Receipt> {
        let at = self.receipts.binary_search_by_key(&place, |(place, _)| *place).ok()?;
        Some(&self.receipts[at].1)
    }

    /// Performs encoded calls and keeps their replies. The caller then pushes the outcome.
    pub fn call(&mut self, pinned: &Pinned<'_>, calls: &[u8], now: Now, bytes_max: u64) -> Outcome {
        let (from, mut store) = (self.called.len(), pinned.store());
        self.called.extend(Call::all(calls).map(|call| store.perform(&call, now, bytes_max)));
        Outcome::Called { from, to: self.called.len() }
    }

    /// Adds the outcomes of another group.
    pub fn append(&mut self, other: Self) {
        if self.list.is_empty() {
            *self = other;
            return;
        }
        let before = self.readings.len();
        self.now = other.now;
        let moved = |(place, receipt)| (self.list.len() + place, receipt);
        self.receipts.extend(other.receipts.into_iter().map(moved));
        let calls = self.called.len();
        self.list.extend(other.list.into_iter().map(|outcome| match outcome {
            Outcome::Called { from, to } => Outcome::Called { from: calls + from, to: calls + to },
            outcome => outcome,
        }));
        self.called.extend(other.called);
        self.readings.extend(other.readings);
        self.ends.extend(other.ends.into_iter().map(|end| before + end));
    }

    /// Removes everything and keeps the memory.
    pub fn clear(&mut self) {
        self.list.clear();
        self.called.clear();
        self.readings.clear();
        self.ends.clear();
        self.receipts.clear();
    }

    /// The readings of a command's counters, by the command's index.
    pub fn readings(&self, place: usize) -> &[Reading] {
        let from = place.checked_sub(1).map_or(Some(0), |before| self.ends.get(before).copied());
        match (from, self.ends.get(place)) {
            (Some(from), Some(end)) => &self.readings[from..*end],
            _ => &[],
        }
    }
}

/// Why a group has no outcomes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Undecided {
    /// Us: the policy changed before the decision. Nothing was charged; resolve the requests again.
    Stale,
    /// Operator: no leader is in contact with a majority. Nothing was charged.
    NoQuorum,
    /// Operator: the leader has the group and did not answer in time. It may still perform it.
    Unknown,
    /// Operator: too many requests are waiting, or the group is too large. Nothing was charged.
    Overloaded,
    /// Caller: the request's deadline passed before it was sent to the leader. Nothing was charged.
    Late,
    /// Operator: the node is stopping. Nothing was charged.
    Stopping,
    /// Operator: a node of the cluster does not know such requests yet. Nothing was charged.
    OlderNode,
}

impl Undecided {
    /// The reason as a text for people.
    pub const fn describe(self) -> &'static str {
        match self {
            Self::Stale => "the policy changed before the decision; nothing was charged, ask again",
            Self::NoQuorum => "no leader is in contact with a majority; nothing was charged",
            Self::Unknown => "the leader did not answer in time; the request may still be charged",
            Self::Overloaded => "too many requests are waiting at this node; nothing was charged",
            Self::Late => "the request's deadline passed before it was decided",
            Self::OlderNode => "a node runs a version that cannot do this; upgrade all nodes first",
            Self::Stopping => "the node is stopping; nothing was charged",
        }
    }
}

/// The outcomes of a group, and where in the log it is.
#[derive(Clone, Debug, Default)]
pub struct AppliedGroup {
    /// The outcome of each command.
    pub outcomes: Outcomes,
    /// The index of its log entry.
    pub index: u64,
    /// How many commands of the entry came before it.
    pub position: u32,
}

impl Group {
    /// Empties the group and keeps the memory.
    pub fn clear(&mut self) {
        self.calls.clear();
        self.commands.clear();
        self.charges.clear();
        self.steps.clear();
    }

    /// Performs all commands at one time. `refused` returns why a command, given by its index, must
    /// not be performed. The outcomes go to `outcomes`, if the caller wants them.
    pub fn perform(
        &self,
        pinned: &Pinned<'_>,
        (sessions, reservations): (&mut Sessions, &mut Reservations),
        now: Now,
        refused: impl Fn(usize) -> Option<Refusal>,
        mut outcomes: Option<&mut Outcomes>,
        readings: &mut Vec<Reading>,
    ) {
        for charge in &self.charges {
            pinned.prefetch(charge.key);
        }
        if let Some(outcomes) = &mut outcomes {
            outcomes.now = now;
            outcomes.list.reserve(self.commands.len());
            outcomes.ends.reserve(self.commands.len());
            outcomes.readings.reserve(self.charges.len());
        }
        let (mut at, mut steps) = (0, self.steps.iter());
        let (mut calls, mut unheard) = (&self.calls[..], Outcomes::default());
        for (place, command) in self.commands.iter().enumerate() {
            let charges = &self.charges[at..at + command.charges()];
            at += command.charges();
            let refusal = refused(place).filter(|_| {
                // A request that was done before needs no room now, unless it has lost its permit.
                command.id().is_none_or(|id| match sessions.find(id, now.time) {
                    Ok(None) => true,
                    Ok(Some(done)) => done.permit.is_some_and(|given| !pinned.holds(given.id, now)),
                    Err(_) => false,
                })
            });
            readings.clear();
            let stamp = &mut Stamp::at(now);
            let step = if let Command::Reservation { .. } = command { steps.next() } else { None };
            let outcome = match (refusal, step) {
                (Some(refusal), _) => Outcome::Refused(refusal),
                _ if let Command::Call { bytes, bytes_max } = *command => {
                    let calls = calls.split_off(..bytes as usize).unwrap_or_default();
                    let outcomes = outcomes.as_deref_mut().unwrap_or(&mut unheard);
                    outcomes.call(pinned, calls, now, bytes_max)
                }
                (None, None) => command.perform(charges, pinned, Some(sessions), stamp, readings),
                (None, Some(step)) => {
                    let once = command.id().zip(Some(&mut *sessions));
                    let (outcome, receipt) =
                        reservations.perform(step, charges, once, pinned, stamp, readings);
                    if let (Some(outcomes), Some(receipt)) = (&mut outcomes, receipt) {
                        outcomes.push_receipt(receipt);
                    }
                    outcome
                }
            };
            if let (Command::Amend { amend: Amend::Set(_), .. }, Outcome::Amended(_)) =
                (command, &outcome)
            {
                reservations.note_set(charges);
            }
            if let Some(outcomes) = &mut outcomes {
                outcomes.push(outcome, readings);
            }
        }
    }
}

impl Command {
    /// Whether the command uses sessions: it has a request id, or opens a session.
    pub fn needs_sessions(&self) -> bool {
        self.id().is_some() || matches!(self, Self::Untie { .. } | Self::Open { .. })
    }

    /// Performs the command with its charges. `sessions` may be `None` if the command needs none.
    /// The readings of its counters go to `readings`.
    pub fn perform<F: FnMut() -> Now>(
        &self,
        charges: &[Charge],
        pinned: &Pinned<'_>,
        sessions: Option<&mut Sessions>,
        stamp: &mut Stamp<F>,
        readings: &mut Vec<Reading>,
    ) -> Outcome {
        readings.clear();
        match (*self, sessions) {
            (Self::Check { id: None, .. }, _) => match pinned.check(charges, stamp, readings) {
                Ok(decision) => Outcome::Decided(decision),
                Err(refusal) => Outcome::Refused(refusal),
            },
            (Self::Check { id: Some(id), .. }, Some(sessions)) => {
                check_once(pinned, sessions, charges, id, stamp, readings)
            }
            (Self::Amend { amend, id: None, .. }, _) => {
                match pinned.amend(charges, amend, stamp, readings) {
                    Ok((counters, _)) => Outcome::Amended(counters),
                    Err(refusal) => Outcome::Refused(refusal),
                }
            }
            (Self::Amend { amend, id: Some(id), .. }, Some(sessions)) => {
                match sessions.find(id, stamp.now().time) {
                    Ok(None) => {}
                    Ok(Some(_)) => {
                        return Outcome::Repeated(allowed_before(stamp.now(), None, &[]));
                    }
                    Err(error) => return Outcome::BadId(error),
                }
                match pinned.amend(charges, amend, stamp, readings) {
                    Ok((counters, _)) => {
                        sessions.mark_done(id, None);
                        Outcome::Amended(counters)
                    }
                    Err(refusal) => Outcome::Refused(refusal),
                }
            }
            (Self::Untie { permit, id }, Some(sessions)) => {
                Outcome::Released(untie(pinned, sessions, permit, id, stamp))
            }
            (Self::Release(permit) | Self::Untie { permit, .. }, _) => {
                Outcome::Released(pinned.release(permit, stamp))
            }
            // The calls are not among the arguments. Whoever has them uses `Outcomes::call`.
            (Self::Call { .. }, _) => Outcome::Called { from: 0, to: 0 },
            (Self::Renew(id, lease), _) => match pinned.renew(id, lease, stamp) {
                Ok(kept) => Outcome::Renewed(kept),
                Err(error) => Outcome::BadLease(error),
            },
            (Self::Open { owner }, Some(sessions)) => {
                Outcome::Opened(sessions.open(owner, stamp.now().time))
            }
            (Self::Check { .. } | Self::Amend { .. } | Self::Open { .. }, None)
            | (Self::Reservation { .. }, _) => Outcome::BadId(SessionError::Unknown),
        }
    }
}

/// Decides a check that is charged only once, however often the client sends it. A denial is not
/// remembered, so the check is decided again.
///
/// If the check was charged before, it is allowed again, with the counters as they are now. If it
/// was given a permit, that matters too:
///
/// | the permit | the check gets |
/// | --- | --- |
/// | is held | the same permit, renewed for as long as it was first given |
/// | ended with its lease or its connections | a new one if there is room, else a denial |
/// | was released | none, because the client is done: an old frame has arrived late |
fn check_once<F: FnMut() -> Now>(
    pinned: &Pinned<'_>,
    sessions: &mut Sessions,
    charges: &[Charge],
    id: RequestId,
    stamp: &mut Stamp<F>,
    readings: &mut Vec<Reading>,
) -> Outcome {
    let given = match sessions.find(id, stamp.now().time) {
        Ok(Some(done)) => done.permit,
        Ok(None) => {
            return match pinned.check(charges, stamp, readings) {
                Ok(decision) => {
                    if decision.verdict == Verdict::Allow {
                        mark_allowed(sessions, id, &decision);
                    }
                    Outcome::Decided(decision)
                }
                Err(refusal) => Outcome::Refused(refusal),
            };
        }
        Err(error) => return Outcome::BadId(error),
    };
    let held = given.and_then(|given| Some((given, renew_whole(pinned, given.id, stamp)?)));
    // If the permit is gone, another thread may have removed it at a later time than this one knows.
    let now = if held.is_some() { stamp.now() } else { stamp.renew() };
    if let Err(refusal) = pinned.peek(charges, &mut Stamp::at(now), readings) {
        return Outcome::Refused(refusal);
    }
    // The request has passed all of its limits, however full they are now.
    readings.iter_mut().for_each(|reading| reading.fits = true);
    if let Some((given, permit)) = held {
        let holders = given.holders.saturating_add(1);
        let given = GivenPermit { holders, ..GivenPermit::new(permit, now.time) };
        sessions.mark_done(id, Some(given));
        return Outcome::Repeated(allowed_before(now, Some(permit), readings));
    }
    if given.is_some_and(|given| given.ends_at > now.time) {
        return Outcome::Repeated(allowed_before(now, None, readings));
    }
    match decide_permit_again(pinned, charges, now, readings) {
        Ok(decision) if decision.verdict == Verdict::Allow => {
            mark_allowed(sessions, id, &decision);
            Outcome::Repeated(decision)
        }
        Ok(denial) => Outcome::Decided(denial),
        Err(refusal) => Outcome::Refused(refusal),
    }
}

fn mark_allowed(sessions: &mut Sessions, id: RequestId, decision: &Decision) {
    let given = decision.permit.map(|permit| GivenPermit::new(permit, decision.now.time));
    sessions.mark_done(id, given);
}

/// Renews a permit for as long as it was first given. If the lease of one of its limits has ended,
/// the permit has ended: then this releases the others, and returns `None`.
fn renew_whole<F: FnMut() -> Now>(
    pinned: &Pinned<'_>,
    id: PermitId,
    stamp: &mut Stamp<F>,
) -> Option<Permit> {
    // Without a lease from the caller there is none that could be out of range.
    let expires_after = pinned.renew(id, None, stamp).ok().flatten()?;
    if pinned.has_all_shares(id) {
        return Some(Permit { id, expires_after });
    }
    pinned.release(id, stamp);
    None
}

fn is_concurrent(charge: &Charge) -> bool {
    matches!(charge.quota, Quota::Concurrent(_))
}

/// Lets the concurrency limits of a check decide again, and gives it a new permit if they allow it.
/// The other limits were charged before; `readings` has them as of `now`.
fn decide_permit_again(
    pinned: &Pinned<'_>,
    charges: &[Charge],
    now: Now,
    readings: &mut [Reading],
) -> Result<Decision, Refusal> {
    let limits: Vec<Charge> = charges.iter().filter(|of| is_concurrent(of)).copied().collect();
    let mut decided = Vec::new();
    let decision = pinned.check(&limits, &mut Stamp::at(now), &mut decided)?;
    let of_limits = charges.iter().zip(&mut *readings).filter(|(charge, _)| is_concurrent(charge));
    of_limits.zip(decided).for_each(|((_, reading), decided)| *reading = decided);
    Ok(Decision { binding: binding(decision.verdict, readings), ..decision })
}

/// Performs [`Command::Untie`]. Returns how many units were released.
fn untie<F: FnMut() -> Now>(
    pinned: &Pinned<'_>,
    sessions: &mut Sessions,
    permit: PermitId,
    id: RequestId,
    stamp: &mut Stamp<F>,
) -> u64 {
    let done = sessions.find(id, stamp.now().time).ok().flatten();
    let given = done.and_then(|done| done.permit).filter(|given| given.id == permit);
    if let Some(given) = given.filter(|given| given.holders > 1) {
        sessions.mark_done(id, Some(GivenPermit { holders: given.holders - 1, ..given }));
        return 0;
    }
    let units = pinned.release(permit, stamp);
    if let Some(given) = given.filter(|_| units > 0) {
        // If the client sends the check again, it needs a new permit.
        sessions.mark_done(id, Some(GivenPermit { ends_at: stamp.now().time, ..given }));
    }
    units
}

/// An earlier decision to allow, as it is reported now.
pub(super) fn allowed_before(now: Now, permit: Option<Permit>, readings: &[Reading]) -> Decision {
    let verdict = Verdict::Allow;
    Decision { verdict, binding: binding(verdict, readings), now, permit }
}
