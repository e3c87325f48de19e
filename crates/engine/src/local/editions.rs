//! Renumbers a node's [arrears](super::arrears) when a new [edition](crate::numbering) begins. A
//! node that was cut off or stopped may have missed any number of policies.
//!
//! For example, a node owes 5 units on limit number 7. Meanwhile that limit is removed, and a new
//! one gets its number. The 5 units must not be billed to the new limit.

use crate::billing::totals::{Cause, Concerned, Gap, Note};
use crate::billing::totals_store::Totals;
use crate::charge::LimitId;
use crate::command::Command;
use crate::group::{Group, Operands};
use crate::numbering::{Edition, Numbering};

use super::Local;

impl Local {
    /// Brings all arrears up to the policy in force. Call it before arrears are added or taken.
    pub fn follow(&mut self, numbering: &Numbering) {
        if numbering.edition == self.numbering.edition {
            return;
        }

        self.corrections.renumber(numbering, self.edition);
        self.in_doubt.renumber(numbering, self.edition);
        self.unreported.renumber(numbering, self.edition);
        self.numbering = numbering.clone();
        self.edition = self.edition.max(numbering.edition);
    }

    /// The numbering that new arrears must have.
    pub fn numbering(&self) -> &Numbering {
        &self.numbering
    }

    /// Adds the edition to a group of arrears that is to be stored. It is written as the `owner` of
    /// a [`Command::Open`]. That cannot be mistaken, because no correction opens a session.
    pub fn push_edition(&self, group: &mut Group) {
        if self.edition != Edition::default() {
            group.push(Command::Open { owner: self.edition.0.into() }, Operands::default());
        }
    }

    /// Queues encoded notes of an edition for the log.
    pub(super) fn owe_notes_of(&mut self, mut notes: &[u8], edition: Edition) {
        while let Some(mut note) = Note::decode(&mut notes) {
            if let Note::Mark(limit, _) | Note::Gap(Concerned { limit, .. }, _) = &mut note {
                *limit = self.numbering.current(*limit, edition);
            }
            self.unreported.owe(note);
        }
    }

    /// A limit may have been removed and then added again under another number, so that its arrears
    /// no longer find it. Each limit to which that may have happened gets a [`Gap`] for the time of
    /// those arrears.
    pub(super) fn mark_returned_limits(&mut self, totals: &Totals) {
        // Renumbering has put the arrears of all removed limits under `INLINE`.
        let Some(span) = self.unreported.owed.remove(&LimitId::INLINE) else { return };
        let head = totals.lock_head();
        for limit in self.numbering.reused(Edition::default()) {
            let series = totals.series_of(limit).and_then(|id| head.series.get(&id));
            let mut gaps = series.iter().flat_map(|series| series.record.gaps.all());
            if gaps.any(|gap| gap.cause == Cause::NotKept) {
                let gap = Gap { cause: Cause::InDoubt, span };
                self.unreported.owe(Note::Gap(Concerned::all(limit), gap));
            }
        }
    }
}

/// The edition that [`Local::push_edition`] has added to a group.
pub(super) fn stored_edition(group: &Group) -> Edition {
    match group.commands.last() {
        Some(&Command::Open { owner }) => Edition(owner.try_into().unwrap_or_default()),
        _ => Edition::default(),
    }
}
