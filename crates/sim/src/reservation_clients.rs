//! A client that reserves units, and then extends, settles, cancels or abandons the reservation.

use tokio::sync::oneshot::error::TryRecvError;
use tollkeeper_engine::batch::{Command, CommandBatch, Outcome, Outcomes};
use tollkeeper_engine::decision::{Refusal, Verdict};
use tollkeeper_engine::reservation::{Amount, Meter, ReservationTerms, Step, UnsettledAction};
use tollkeeper_engine::session::RequestId;

use super::clients::ReplyReceiver;
use super::limits::{LEASE, Limit};
use super::random::Random;
use super::world::World;

pub(super) struct ReservationClient {
    random: Random,
    last_id: Option<RequestId>,
    /// The batch to retry until its outcome is known.
    outstanding: Option<CommandBatch>,
    /// The node, its boot count and the reply of the current attempt.
    pending: Option<(usize, u64, ReplyReceiver)>,
    next_at: u64,
    pub(super) settled: u64,
}

impl ReservationClient {
    pub(super) fn new(random: Random) -> Self {
        Self { random, last_id: None, outstanding: None, pending: None, next_at: 100, settled: 0 }
    }

    pub(super) fn is_done(&self) -> bool {
        self.outstanding.is_none()
    }

    pub(super) fn step(&mut self, world: &mut World, may_send: bool) {
        if let Some((node, boot, answer)) = &mut self.pending {
            match answer.try_recv() {
                Err(TryRecvError::Empty) if world.boot(*node) == *boot => return,
                Ok(Ok(applied)) => {
                    let checked = self.on_reply(&applied.outcomes);
                    world.oracle.lock().unwrap().require(checked);
                }
                _ => {}
            }
            (self.pending, self.next_at) = (None, world.tick + self.random.between(1, 40));
        }
        if world.tick < self.next_at {
            return;
        }
        if may_send && self.is_done() {
            self.outstanding = Some(self.new_reservation());
        }
        if let Some(batch) = &self.outstanding
            && let Some(node) = world.random_running_node(&mut self.random)
        {
            let policy = world.policy_at(node);
            self.pending = Some((node, world.boot(node), world.submit(node, batch, policy)));
        }
    }

    /// Returns a batch that makes a reservation, or that opens the session if there is none yet.
    fn new_reservation(&mut self) -> CommandBatch {
        let Some(id) = &mut self.last_id else {
            return CommandBatch {
                commands: vec![Command::OpenSession { owner: 99 }],
                ..CommandBatch::default()
            };
        };
        *id = id.next_in_session();
        let amounts = vec![Amount::exactly(Meter(1), self.random.between(1, 100))];
        let terms = vec![ReservationTerms::plain(0, 1, UnsettledAction::Returned)];
        CommandBatch {
            wants_late_outcomes: false,
            payload: Vec::new(),
            commands: vec![Command::Reservation { charges: 1, id: self.last_id }],
            charges: vec![Limit::Budget.charge(1)],
            steps: vec![Step::Reserve { amounts, terms, lease: Some(LEASE) }],
        }
    }

    fn on_reply(&mut self, outcomes: &Outcomes) -> Result<(), String> {
        let pending = self.outstanding.take().unwrap_or_default();
        match (&pending.steps[..], outcomes.list[0], outcomes.receipt(0)) {
            (_, Outcome::SessionOpened(session), _) => {
                self.last_id = Some(RequestId::Numbered { session, sequence: 0 })
            }
            ([Step::Settle { amounts, .. }], Outcome::ReservationUpdated, _) => {
                self.settled += amounts[0].amount
            }
            ([Step::Cancel(_)], Outcome::ReservationUpdated, _)
            | (_, Outcome::Refused(Refusal::ReservationEnded), _) => {}
            (_, Outcome::Decided(decision), None) if decision.verdict == Verdict::Deny => {}
            (_, _, Some(receipt)) => {
                let id = receipt.id;
                let amounts = vec![Amount::exactly(Meter(1), self.random.below(200))];
                let step = match self.random.below(8) {
                    // Abandon the reservation, so that it expires.
                    0 => return Ok(()),
                    1 => Step::Cancel(id),
                    2 | 3 => Step::Prolong { id, totals: amounts, lease: None },
                    _ => Step::Settle { id, amounts },
                };
                let commands = vec![Command::Reservation { charges: 0, id: None }];
                self.outstanding =
                    Some(CommandBatch { commands, steps: vec![step], ..CommandBatch::default() });
            }
            (step, outcome, _) => return Err(format!("{step:?} was answered {outcome:?}")),
        }
        Ok(())
    }
}
