//! The checks of one connection that wait for permits (section 6.10 of `SPEC.md`).
//!
//! Every CHECK gets a prompt response, so waiting never holds up a read. A provisional denial puts the
//! check into the node's queue, and gives the client a ticket. Only the response to WAIT is held back,
//! and WAIT charges nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::runtime;
use tokio::task::JoinSet;
use tollkeeper_engine::time::{Nanos, Timestamp};
use tollkeeper_protocol::wait::{self, Wait, WaitAnswer};
use tollkeeper_protocol::{Envelope, Flags};
use tollkeeper_service::{ItemView, LoadedPolicy, PermitWaiter, Service, Ticket, WaitStage};

/// The longest timeout of a client that counts. A silent client can hold up a permit for this long.
const TIMEOUT_MAX: Duration = Duration::from_secs(10);

/// The assumed timeout of a client that has not stated one.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(1);

/// At this many waiters, those that have lapsed are forgotten. A node queues far fewer.
const WAITERS_MAX: usize = 1024;

#[derive(Default)]
pub(super) struct PermitWaits {
    waiters: BTreeMap<Ticket, PermitWaiter>,
    /// The call id of each WAIT whose response is held back.
    held: BTreeMap<Ticket, u64>,
    /// For each entry of `held`, a task that yields whether the check is ready.
    timers: JoinSet<(Ticket, bool)>,
}

fn attempt_timeout(timeout: Option<Nanos>) -> Duration {
    timeout.map_or(DEFAULT_TIMEOUT, |timeout| Duration::from_nanos(timeout.get()).min(TIMEOUT_MAX))
}

impl PermitWaits {
    /// Returns the stage and the ticket of a CHECK that arrives at `now`. `resumed` is the ticket in
    /// the frame.
    pub(super) fn begin_attempt(
        &self,
        service: &Service,
        resumed: Option<wait::Ticket>,
        timeout: Option<Nanos>,
        now: Timestamp,
    ) -> (WaitStage, Ticket) {
        let Some(ticket) = resumed.map(|ticket| Ticket(ticket.0)) else {
            return (WaitStage::First, service.permit_queue().issue_ticket(now));
        };
        match self.waiters.get(&ticket) {
            Some(waiter) => {
                waiter.renew(attempt_timeout(timeout));
                (waiter.stage(), ticket)
            }
            None if ticket == Ticket::REFUSED => (WaitStage::Last, ticket),
            // A ticket from the future would never expire.
            None => (WaitStage::Queued, ticket.min(service.permit_queue().issue_ticket(now))),
        }
    }

    /// Queues or removes the check of a finished attempt. If the check goes on, appends its ticket to
    /// the response that begins at `start`.
    #[cold]
    pub(super) fn end_attempt(
        &mut self,
        service: &Arc<Service>,
        item: ItemView<'_>,
        loaded: &LoadedPolicy,
        timeout: Option<Nanos>,
        start: usize,
        out: &mut Vec<u8>,
    ) {
        let Some(ticket) = item.ticket() else { return };
        let previous = self.waiters.remove(&ticket);
        if item.next_attempt().is_none() {
            return previous.into_iter().for_each(|waiter| waiter.finish(item, loaded));
        }

        // The client bounds the wait by leaving.
        let waiter = PermitWaiter::enqueue(service, previous, item, loaded, Nanos::new(u64::MAX));
        let ticket = waiter.as_ref().map_or(Ticket::REFUSED, PermitWaiter::ticket);
        wait::Ticket(ticket.0).append(Flags::WAITING, start, out);
        if let Some(waiter) = waiter {
            if self.waiters.len() >= WAITERS_MAX {
                self.waiters.retain(|_, waiter| waiter.is_queued());
            }
            waiter.renew(attempt_timeout(timeout));
            self.waiters.insert(ticket, waiter);
        }
    }

    /// Handles a WAIT. Returns its response, unless that is held back.
    pub(super) fn hold(&mut self, call: u64, wait: Wait) -> Option<WaitAnswer> {
        let ticket = Ticket(wait.ticket.0);
        let timeout = attempt_timeout(Some(Nanos::new(wait.timeout_nanos)));
        if timeout.is_zero() {
            self.waiters.remove(&ticket);
        }
        let waiter = self.waiters.get(&ticket).filter(|_| !self.held.contains_key(&ticket));
        let (Some(waiter), Ok(runtime)) = (waiter, runtime::Handle::try_current()) else {
            return Some(WaitAnswer { is_ready: true });
        };

        waiter.renew(timeout / 2 + timeout);
        let ready = waiter.ready(timeout / 2);
        self.timers.spawn_on(async move { (ticket, ready.await) }, &runtime);
        self.held.insert(ticket, call);
        None
    }

    #[inline(always)]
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
