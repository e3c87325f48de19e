//! The checks of one connection that wait for permits (section 6.10 of `SPEC.md`).
//!
//! Every CHECK gets a prompt response, so waiting never holds up a read. A provisional denial puts the
//! check into the node's queue, and gives the client a ticket. Only the response to WAIT is held back,
//! and WAIT charges nothing.

use std::collections::BTreeMap;
use std::task::{Context, Poll};

use tokio::runtime;
use tokio::task::JoinSet;
use tollkeeper_engine::time::Nanos;
use tollkeeper_protocol::Envelope;
use tollkeeper_protocol::wait::{Wait, WaitAnswer};
use tollkeeper_service::{PermitWaits, Ticket};

#[derive(Default)]
pub(super) struct Waits {
    pub(super) checks: PermitWaits,
    /// The call id of each WAIT whose response is held back.
    held: BTreeMap<Ticket, u64>,
    /// For each entry of `held`, a task that yields whether the check is ready.
    timers: JoinSet<(Ticket, bool)>,
}

impl Waits {
    /// Handles a WAIT. Returns its response, unless that is held back.
    pub(super) fn hold(&mut self, call: u64, wait: Wait) -> Option<WaitAnswer> {
        let (ticket, timeout) = (Ticket(wait.ticket.0), Nanos::new(wait.timeout_nanos));
        // A second WAIT for a check can only remove the check.
        let is_repeated = self.held.contains_key(&ticket) && timeout != Nanos::ZERO;
        let ready = if is_repeated { None } else { self.checks.hold(ticket, timeout) };
        let (Some(ready), Ok(runtime)) = (ready, runtime::Handle::try_current()) else {
            return Some(WaitAnswer { is_ready: true });
        };

        self.timers.spawn_on(async move { (ticket, ready.await) }, &runtime);
        self.held.insert(ticket, call);
        None
    }

    #[inline]
    pub(super) fn has_held_responses(&self) -> bool {
        !self.held.is_empty()
    }

    /// Appends the held responses that are due.
    pub(super) fn poll_responses(&mut self, context: &mut Context<'_>, out: &mut Vec<u8>) {
        while let Poll::Ready(Some(Ok((ticket, is_ready)))) = self.timers.poll_join_next(context) {
            if let Some(call) = self.held.remove(&ticket) {
                WaitAnswer { is_ready }.encode(Envelope::Call(call), out);
            }
        }
    }

    /// Removes all checks from the queue, and appends the held responses.
    pub(super) fn end(&mut self, out: &mut Vec<u8>) {
        for call in core::mem::take(self).held.into_values() {
            WaitAnswer { is_ready: true }.encode(Envelope::Call(call), out);
        }
    }
}
