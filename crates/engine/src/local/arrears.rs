//! A node's *arrears* are what it owes the log for its local answers: [corrections], and [notes]
//! about totals.
//!
//! It pays them in instalments, each of which is one [`Group`]. A node that stops stores the groups
//! that it would have sent. While it runs with arrears, it stores only the [gaps] that its crash
//! would leave.
//!
//! For example, a node has admitted 30 units of a monthly quota while it was cut off. Back in
//! contact, [`Local::pay`] makes a late charge of 30. The caller sends that to the log, and gives
//! the outcome to [`Local::note_paid`].
//!
//! [corrections]: crate::local::Correction
//! [notes]: crate::billing::totals::Note
//! [gaps]: crate::billing::totals::Gap

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::num::NonZeroU32;

use crate::billing::totals::{Span, Window, seconds_of};
use crate::billing::totals_store::Totals;
use crate::charge::{Amend, Charge, LimitId};
use crate::command::{Command, Outcome};
use crate::group::{Group, Operands, Outcomes, Undecided};
use crate::kinds::Boundaries;
use crate::numbering::Edition;
use crate::quota::Quota;
use crate::reservation::Step;
use crate::time::{Lead, Now, SECOND, Timestamp};

use super::admission::{Admission, is_first_link};
use super::corrections::Correction;
use super::editions::stored_edition;
use super::in_doubt::InDoubtRequest;
use super::stats::Uncharged;
use super::unreported::TRUSTED_LEAD_MAX;
use super::{Local, Resolution};

/// About the most commands and charges in one group.
const GROUP_PARTS_MAX: usize = 1024;

/// Some of a node's arrears, on their way through the log.
#[derive(Default)]
pub struct Instalment {
    /// The commands of the corrections in their order, and then one with notes.
    pub group: Group,
    corrections: Vec<Correction>,
    edition: Edition,
}

impl Instalment {
    /// Whether the group has reached its size, so that more arrears are likely to wait.
    pub fn is_full(&self) -> bool {
        self.group.commands.len() + self.group.charges.len() >= GROUP_PARTS_MAX
    }
}

impl Local {
    /// Takes some arrears, to send them to the log. The caller returns them with
    /// [`Local::note_paid`]. Late charges are taken only if `may_charge`.
    ///
    /// The log refuses a charge that does not know the window at `now`. `window_of` finds that for
    /// a limit, unless it depends on the request.
    pub fn pay(
        &mut self,
        totals: &Totals,
        may_charge: bool,
        now: Now,
        window_of: impl Fn(LimitId) -> Option<Boundaries>,
    ) -> Instalment {
        let mut instalment = Instalment { edition: self.edition, ..Instalment::default() };
        let window_of = |limit| window_of(limit).filter(|_| totals.dates_corrections());
        let current_quota = |charge: &Charge| quota_at(charge, now, window_of);

        let second = seconds_of(now.calendar());
        self.unreported.check_machine_clock(second);
        for mut correction in self.corrections.take(GROUP_PARTS_MAX, may_charge) {
            // Only a wrong clock dates an answer so far ahead. Its window may not have opened yet.
            if let Correction::Charge(admission, _) = &mut correction
                && admission.span().to.saturating_sub(second) > TRUSTED_LEAD_MAX
            {
                admission.move_to(second);
            }
            if matches!(&correction, Correction::Charge(admission, _) if admission.is_early(second))
            {
                // It would open the next window's counter, and so renew the quota of this window.
                self.correct(correction);
            } else if correction.charges().iter().all(|charge| current_quota(charge).is_some()) {
                correction.note_delay(second, &mut self.unreported);
                correction.push_to(&mut instalment.group, totals);
                self.units_sent += correction.owed_units();
                instalment.corrections.push(correction);
            } else {
                correction.give_up(Uncharged::WindowEnded, &mut self.unreported);
            }
        }
        for charge in &mut instalment.group.charges {
            charge.quota = current_quota(charge).unwrap_or(charge.quota);
        }

        self.push_notes(totals, &mut instalment.group);
        instalment.group.is_followed = true;
        self.is_paying = true;
        instalment
    }

    fn push_notes(&mut self, totals: &Totals, group: &mut Group) {
        let mut notes = Vec::new();
        self.mark_returned_limits(totals);
        self.unreported.take_gaps(totals, &mut notes);
        // Names go last, because a customer can be named only after a charge has created it.
        if self.corrections.is_empty() && self.awaited == 0 {
            self.unreported.take_last_notes(&mut notes);
        }
        group.push_notes(&notes);
    }

    /// Notes what came of an instalment. `now` has the wall time of its log entry.
    pub fn note_paid(
        &mut self,
        instalment: Instalment,
        outcomes: Result<&Outcomes, Undecided>,
        now: Now,
    ) {
        self.is_paying = false;
        for (index, mut correction) in instalment.corrections.into_iter().enumerate() {
            correction.renumber(&self.numbering, instalment.edition);
            let outcome = outcomes
                .and_then(|outcomes| outcomes.list.get(index).copied().ok_or(Undecided::Unknown));
            self.note_outcome(correction, outcome, now);
        }

        if outcomes.is_err() {
            self.owe_notes_of(&instalment.group.calls, instalment.edition);
        }
    }

    /// Acts on the outcome of one correction. It is sent again only if that cannot perform it
    /// twice.
    fn note_outcome(
        &mut self,
        correction: Correction,
        outcome: Result<Outcome, Undecided>,
        now: Now,
    ) {
        self.units_sent = self.units_sent.saturating_sub(correction.owed_units());
        let reason = match outcome {
            Err(Undecided::Unknown) if !correction.may_repeat() => Uncharged::UnknownOutcome,
            Err(_) | Ok(Outcome::Waiting(_)) => return self.correct(correction),
            Ok(Outcome::BadId(_)) => Uncharged::UnknownOutcome,
            Ok(Outcome::Refused(refusal)) => Uncharged::of_refusal(refusal),
            Ok(_) => {
                let Some(mut admission) = correction.into_admission() else { return };
                let at = admission.at;
                let ended = admission.split_off(|charge| {
                    charge.quota.window_at(at.into()) != charge.quota.window_at(now.into())
                });
                self.unreported.stats.count_uncharged(Uncharged::WindowEnded, &ended.charges);
                return self.settle(admission, Resolution::Charged, now);
            }
        };
        correction.give_up(reason, &mut self.unreported);
    }

    /// Notes an answer that the machine's clock has moved from the start of `span` to its end, and
    /// so to another window. The next instalment checks that clock against the cluster's.
    pub fn note_dated_by_machine(&mut self, charges: &[Charge], span: Span) {
        self.unreported.note_dated_by_machine(charges, span);
    }

    /// Queues encoded notes for the log.
    pub fn owe_notes(&mut self, notes: &[u8]) {
        self.owe_notes_of(notes, self.edition);
    }

    /// Whether an answered request or an instalment waits for its outcome.
    pub fn awaits_log(&self) -> bool {
        self.awaited > 0 || self.is_paying
    }

    /// Whether something is under way that a little time may end. In-doubt requests take longer,
    /// and do not count.
    pub fn is_settling(&self) -> bool {
        self.awaits_log() || !self.corrections.is_empty() || self.unreported.has_gaps()
    }

    /// For each calendar limit, when its totals would be wrong if this node were lost at the second
    /// `now`.
    pub fn at_risk(&mut self, now: u32) -> BTreeMap<LimitId, Span> {
        if !self.is_settling() {
            self.unreported.owed.clear();
            self.in_doubt.note_arrears(&mut self.unreported);
        }
        if self.awaited > 0 {
            // The log may charge an awaited request at any time.
            for span in self.unreported.owed.values_mut() {
                span.to = span.to.max(now);
            }
        }
        self.unreported.owed.clone()
    }

    /// Takes all arrears, for [`Local::resume`] in the next run. Nothing may be awaited or being
    /// paid.
    pub fn take_arrears(&mut self, totals: &Totals) -> Vec<Group> {
        self.unreported.doubt_machine_clock();
        let may_charge = true;
        let mut groups = Vec::new();
        loop {
            let mut group = Group::default();
            for correction in self.corrections.take(GROUP_PARTS_MAX, may_charge) {
                // The next run may begin at any time, so assume the longest delay.
                correction.note_delay(u32::MAX, &mut self.unreported);
                correction.push_to(&mut group, totals);
            }

            // An in-doubt request is stored as a refund of 0 units with its id. `resume` can tell
            // it from the refund of a correction, which never has an id.
            for _ in 0..GROUP_PARTS_MAX {
                let Some(InDoubtRequest { id, charges, at, second }) = self.in_doubt.pop() else {
                    break;
                };
                let amend =
                    Amend::Refund { units: 0, charged_at: at, charged_on: NonZeroU32::new(second) };
                let command = Command::Amend { charges: charges.len() as u16, amend, id: Some(id) };
                group.push(command, Operands { charges: &charges, ..Operands::default() });
            }

            self.push_notes(totals, &mut group);
            if group.commands.is_empty() {
                return groups;
            }
            self.push_edition(&mut group);
            groups.push(group);
        }
    }

    /// Takes over a group that an earlier run has stored.
    pub fn resume(&mut self, group: &Group) {
        let edition = stored_edition(group);
        self.edition = self.edition.max(edition);
        let mut group = group.clone();
        self.numbering.renumber(&mut group.charges, edition);

        self.owe_notes_of(&group.calls, edition);
        for (command, Operands { charges, step, .. }) in group.iter() {
            if let Command::Amend {
                amend: Amend::Refund { charged_at, charged_on, .. },
                id: Some(id),
                ..
            } = command
            {
                let second = charged_on.map_or(0, NonZeroU32::get);
                self.watch_in_doubt(InDoubtRequest {
                    id,
                    charges: charges.to_vec(),
                    at: charged_at,
                    second,
                });
            } else if let Some(correction) = stored_correction(command, charges, step) {
                self.correct(correction);
            }
        }
    }
}

/// The quota of a charge, moved on to the window at `now`. `None`: that window is unknown.
fn quota_at(
    charge: &Charge,
    now: Now,
    window_of: impl Fn(LimitId) -> Option<Boundaries>,
) -> Option<Quota> {
    match charge.quota {
        Quota::Calendar(mut calendar) if !calendar.is_for(now) => {
            calendar.move_to(window_of(charge.limit)?);
            Some(Quota::Calendar(calendar))
        }
        quota => Some(quota),
    }
}

/// The correction that a command was made from. When its requests came is known only by their
/// windows.
fn stored_correction(
    command: Command,
    charges: &[Charge],
    step: Option<&Step>,
) -> Option<Correction> {
    let window = charges.iter().filter_map(Window::first).max().map_or(Span::at(0), Span::of);
    Some(match (command, step) {
        (Command::Amend { amend: Amend::Late(at), id, .. }, _) => {
            let lead = Lead {
                seconds: ((at.aligned - at.calendar).get() / SECOND) as u32,
                calendar_at: 0,
            };
            let paid = charges.iter().filter(|charge| !is_first_link(charge)).copied().collect();
            let admitted_at = Now { time: Timestamp::default(), utc: at.calendar, lead };
            let mut admission = Admission::uncounted(paid, charges, admitted_at);
            admission.note_asked(window.from);
            Correction::Charge(admission, id)
        }
        (Command::Amend { amend: Amend::Refund { charged_at, charged_on, .. }, .. }, _) => {
            let to = charged_on.map_or(window.to, NonZeroU32::get);
            Correction::Refund {
                charges: charges.to_vec(),
                charged_at,
                span: Span { from: window.from.min(to), to },
            }
        }
        (Command::Revoke { id, is_repeat, .. }, _) => {
            Correction::Revoke { charges: charges.to_vec(), id, span: window, is_repeat }
        }
        (Command::Release(permit), _) => Correction::Release(permit),
        (_, Some(Step::Cancel(id))) => {
            Correction::Cancel { id: *id, charges: Vec::new(), span: window }
        }
        _ => return None,
    })
}
