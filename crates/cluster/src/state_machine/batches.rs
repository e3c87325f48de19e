//! Applies the command batches of one log entry, and completes this node's proposals among them.

use std::sync::Arc;

use tollkeeper_engine::batch::{
    ANY_POLICY, AppliedBatch, Command, CommandBatch, Outcomes, SubmitError,
};
use tollkeeper_engine::charge::{Amend, ChargeOn};

use crate::formats::entry::{ProposalId, ProposedBatch, TOO_NEW, decode_batch};
use crate::host::Host;
use crate::types::LogId;

use super::StateMachine;

/// Replies are delivered together, so that the callers' threads wake only once. A reply is held
/// back for at most this many bytes of batches, which take tens of microseconds to apply.
const RESPOND_AFTER_BYTES: usize = 8 << 10;

impl StateMachine {
    /// Applies the batches in order, and replies to those whose callers are waiting on this node.
    pub(super) async fn apply_batches(&mut self, log_id: LogId, batches: Vec<ProposedBatch>) {
        let host = Arc::clone(&self.host);
        let now = self.now;
        let state = host.state();
        let version = host.policy_version();

        let mut position = 0;
        let mut replies = Vec::new();
        let mut unanswered_bytes = 0;
        for proposed in batches {
            unanswered_bytes += proposed.bytes();
            let is_current = proposed.policy == version || proposed.policy == ANY_POLICY;
            if unanswered_bytes > RESPOND_AFTER_BYTES || self.is_slice_over() || !is_current {
                self.complete_all(&mut replies);
                unanswered_bytes = 0;
            }

            self.yield_if_due(proposed.bytes()).await;
            if proposed.policy == TOO_NEW {
                self.proposals.complete_batch(&proposed.id, Err(SubmitError::UnsupportedByMember));
                continue;
            }
            if !is_current {
                self.proposals.complete_stale(&proposed.id, version);
                continue;
            }
            if let Err(malformed) = decode_batch(proposed.body, &mut self.scratch.batch) {
                self.log_skipped(log_id, malformed);
                replies.push((proposed.id, Err(SubmitError::Overloaded)));
                continue;
            }

            if !self.scratch.proposers.contains(&proposed.id.node) {
                self.scratch.proposers.push(proposed.id.node);
            }
            let is_forwarded = proposed.id.node != log_id.leader_id.node_id;
            self.forwarded_redis_requests +=
                u64::from(is_forwarded && proposed.policy == ANY_POLICY);

            let audit = host.audit();
            let needs_outcomes = audit.is_some() || self.proposals.is_awaited(&proposed.id);
            let mut outcomes = needs_outcomes.then(Outcomes::default);
            state.apply_batch(
                &self.scratch.batch,
                now,
                &proposed.refused,
                outcomes.as_mut(),
                &mut self.scratch.details,
            );
            record_counters_set(&*host, &self.scratch.batch);

            if let Some(outcomes) = outcomes {
                let applied = AppliedBatch { outcomes, index: log_id.index, position };
                if let Some(audit) = audit {
                    audit.on_batch_applied(&proposed.id, &self.scratch.batch, &applied);
                }
                replies.push((proposed.id, Ok(applied)));
            }
            position += self.scratch.batch.commands.len() as u32;
        }
        self.complete_all(&mut replies);
        self.stats.counts.record_applied_commands(position.into());
    }

    /// Delivers the replies that were held back, in log order.
    fn complete_all(&self, replies: &mut Vec<(ProposalId, Result<AppliedBatch, SubmitError>)>) {
        for (id, answer) in replies.drain(..) {
            self.proposals.complete_batch(&id, answer);
        }
    }
}

/// Tells the host which counters `batch` has set or cleared.
#[inline]
fn record_counters_set(host: &dyn Host, batch: &CommandBatch) {
    if !batch.commands.iter().any(|command| matches!(command, Command::Amend { .. })) {
        return;
    }

    for (command, operands) in batch.iter() {
        let is_set = matches!(command, Command::Amend { amend: Amend::Set(_), .. });
        for charge in operands.charges {
            if is_set || charge.on == ChargeOn::Clear {
                host.record_counters_set(core::slice::from_ref(charge));
            }
        }
    }
}
