//! The callers that wait for the outcomes of one batch.
//!
//! Sending a reply fails only if the caller has stopped waiting, so such errors are ignored.

use tokio::sync::oneshot;
use tollkeeper_engine::batch::{AppliedBatch, CommandBatch, SubmitError};

pub(super) struct WaitingCaller {
    pub(super) reply: oneshot::Sender<Result<AppliedBatch, SubmitError>>,
    /// How many of the batch's commands belong to this caller.
    pub(super) commands: usize,
    /// The monotonic time after which this caller's commands are no longer forwarded.
    pub(super) deadline_at: u64,
}

/// The callers of one batch, in the order of their commands. Only a coalesced batch has several.
#[derive(Default)]
pub(super) struct Callers(pub(super) Vec<WaitingCaller>);

impl Callers {
    /// Returns the earliest deadline.
    pub(super) fn deadline_at(&self) -> u64 {
        self.0.iter().map(|caller| caller.deadline_at).min().unwrap_or(u64::MAX)
    }

    pub(super) fn all_closed(&self) -> bool {
        self.0.iter().all(|caller| caller.reply.is_closed())
    }

    /// Sends each caller its slice of the outcomes, or the error.
    pub(super) fn complete(mut self, answer: Result<AppliedBatch, SubmitError>) {
        if self.0.len() == 1 {
            let _ = self.0.remove(0).reply.send(answer);
            return;
        }

        let mut first = 0;
        for WaitingCaller { reply, commands, .. } in self.0 {
            let _ = reply.send(match &answer {
                Ok(applied) => Ok(applied.slice(first..first + commands)),
                Err(reason) => Err(*reason),
            });
            first += commands;
        }
    }

    /// Fails and removes the callers whose deadline has passed. Returns the remaining callers'
    /// commands.
    pub(super) fn expire(&mut self, batch: &CommandBatch, now: u64) -> CommandBatch {
        let mut rest = CommandBatch::default();
        let mut commands = batch.iter();
        for caller in &self.0 {
            for (command, operands) in commands.by_ref().take(caller.commands) {
                if now < caller.deadline_at {
                    rest.push(command, operands);
                }
            }
        }

        for late in self.0.extract_if(.., |caller| now >= caller.deadline_at) {
            let _ = late.reply.send(Err(SubmitError::DeadlineExceeded));
        }
        rest
    }
}
