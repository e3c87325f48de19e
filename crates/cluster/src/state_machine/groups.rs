//! Performs the groups of commands in an entry, and answers their callers.

use std::sync::Arc;

use tollkeeper_engine::charge::{Amend, ChargeOn};
use tollkeeper_engine::group::{ANY_POLICY, AppliedGroup, Command, Group, Outcomes, Undecided};

use crate::formats::entry::{ProposalId, ProposedGroup, TOO_NEW, decode_group, refusal_at};
use crate::host::Host;
use crate::types::LogId;

use super::StateMachine;

/// Callers are answered together, so that their threads wake once. But no answer waits for groups
/// of more than this many bytes, which take some tens of microseconds.
const ANSWER_AFTER_BYTES: usize = 8 << 10;

impl StateMachine {
    /// Performs the groups of an entry in order, and answers those whose callers wait at this node.
    pub(super) async fn apply_groups(&mut self, log_id: LogId, groups: Vec<ProposedGroup>) {
        let host = Arc::clone(&self.host);
        let now = self.now;
        let state = host.state();
        let version = host.policy_version();

        let mut position = 0;
        let mut answers = Vec::new();
        let mut unanswered_bytes = 0;
        for proposed in groups {
            unanswered_bytes += proposed.bytes();
            let is_current = proposed.policy == version || proposed.policy == ANY_POLICY;
            if unanswered_bytes > ANSWER_AFTER_BYTES || self.is_slice_over() || !is_current {
                self.answer_all(&mut answers);
                unanswered_bytes = 0;
            }

            self.yield_if_due(proposed.bytes()).await;
            if proposed.policy == TOO_NEW {
                self.proposals.answer_group(&proposed.id, Err(Undecided::OlderNode));
                continue;
            }
            if !is_current {
                self.proposals.answer_stale(&proposed.id, version);
                continue;
            }
            if let Err(malformed) = decode_group(proposed.body, &mut self.scratch.group) {
                self.log_skipped(log_id, malformed);
                answers.push((proposed.id, Err(Undecided::Overloaded)));
                continue;
            }

            let is_forwarded = proposed.id.node != log_id.leader_id.node_id;
            self.forwarded_for_store += u64::from(is_forwarded && proposed.policy == ANY_POLICY);

            let audit = host.audit();
            let needs_outcomes = audit.is_some() || self.proposals.is_awaited(&proposed.id);
            let mut outcomes = needs_outcomes.then(Outcomes::default);
            let refused = |command_index| refusal_at(&proposed.refused, command_index);
            state.apply_group(
                &self.scratch.group,
                now,
                refused,
                outcomes.as_mut(),
                &mut self.scratch.details,
            );
            note_sets(&*host, &self.scratch.group);

            if let Some(outcomes) = outcomes {
                let performed = AppliedGroup { outcomes, index: log_id.index, position };
                if let Some(audit) = audit {
                    audit.performed(&proposed.id, &self.scratch.group, &performed);
                }
                answers.push((proposed.id, Ok(performed)));
            }
            position += self.scratch.group.commands.len() as u32;
        }
        self.answer_all(&mut answers);
        self.vitals.counts.applied_commands(position.into());
    }

    /// Gives callers their answers, in the order of the log.
    fn answer_all(&self, answers: &mut Vec<(ProposalId, Result<AppliedGroup, Undecided>)>) {
        for (id, answer) in answers.drain(..) {
            self.proposals.answer_group(&id, answer);
        }
    }
}

/// Tells the host which counters a group has set or cleared.
#[inline]
fn note_sets(host: &dyn Host, group: &Group) {
    if !group.commands.iter().any(|command| matches!(command, Command::Amend { .. })) {
        return;
    }

    for (command, operands) in group.iter() {
        let is_set = matches!(command, Command::Amend { amend: Amend::Set(_), .. });
        for charge in operands.charges {
            if is_set || charge.on == ChargeOn::Clear {
                host.note_set(core::slice::from_ref(charge));
            }
        }
    }
}
