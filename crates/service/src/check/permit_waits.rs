//! Takes checks that may wait for a permit from one attempt to the next.
//!
//! Every frontend follows section 6.10 of `SPEC.md`. A provisional denial puts a check into the node's
//! queue, and yields a ticket. Once the check is ready, its next attempt resumes the wait with that
//! ticket. A binary client sends each attempt itself, and `parking.rs` does so for other callers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tollkeeper_engine::time::{Nanos, Timestamp};

use crate::{LoadedPolicy, Service};

use super::permit_queue::PermitWaiter;
use super::request::{ItemView, Requests, Ticket, WaitStage};

/// The longest timeout of a client that counts. A silent client can hold up a permit for this long.
const TIMEOUT_MAX: Duration = Duration::from_secs(10);

/// The assumed timeout of a client that has not stated one.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(1);

/// At this many waiters, those that have lapsed are forgotten. A node queues far fewer.
const WAITERS_MAX: usize = 1024;

/// What ends a wait, besides the `delay` of the limits.
#[derive(Clone, Copy)]
pub enum WaitBound {
    /// The caller is parked in this process, and waits for at most this long in total.
    Parked(Nanos),
    /// The client is remote, and its check lapses if it is silent for its timeout.
    Remote { timeout: Option<Nanos> },
}

/// The waiting checks of one connection or parked call. Dropping this removes them from the queue.
#[derive(Default)]
pub struct PermitWaits {
    waiters: BTreeMap<Ticket, PermitWaiter>,
}

impl PermitWaits {
    /// Makes the unresolved check at `index` an attempt. `resumed` is the ticket from its last attempt.
    pub fn begin_attempt(
        &self,
        service: &Service,
        requests: &mut Requests,
        index: usize,
        resumed: Option<Ticket>,
        bound: WaitBound,
        now: Timestamp,
    ) {
        let (stage, ticket) = match resumed {
            None => (WaitStage::First, service.permit_queue().issue_ticket(now)),
            Some(ticket) if let Some(waiter) = self.waiters.get(&ticket) => {
                bound.renew(waiter);
                (waiter.stage(), ticket)
            }
            Some(Ticket::REFUSED) => (WaitStage::Last, Ticket::REFUSED),
            // A ticket from the future would never expire.
            Some(ticket) => {
                (WaitStage::Queued, ticket.min(service.permit_queue().issue_ticket(now)))
            }
        };
        requests.set_wait_stage(index, stage, ticket);
    }

    /// Queues or removes the check of a finished attempt. Returns a ticket if another attempt must follow.
    pub fn end_attempt(
        &mut self,
        service: &Arc<Service>,
        item: ItemView<'_>,
        loaded: &LoadedPolicy,
        bound: WaitBound,
    ) -> Option<Ticket> {
        let previous = self.waiters.remove(&item.ticket()?);
        if item.next_attempt().is_none() {
            previous?.finish(item, loaded);
            return None;
        }

        let max_wait = match bound {
            WaitBound::Parked(max_wait) => max_wait,
            WaitBound::Remote { .. } => Nanos::new(u64::MAX),
        };
        let Some(waiter) = PermitWaiter::enqueue(service, previous, item, loaded, max_wait) else {
            return Some(Ticket::REFUSED);
        };
        if self.waiters.len() >= WAITERS_MAX {
            self.waiters.retain(|_, waiter| waiter.is_queued());
        }
        bound.renew(&waiter);
        let ticket = waiter.ticket();
        self.waiters.insert(ticket, waiter);
        Some(ticket)
    }

    /// Handles a remote client's request to go on waiting, or to leave if `timeout` is zero.
    ///
    /// Returns `None` if the check is not waiting. The future yields whether the check is ready for its
    /// next attempt, within half of the timeout.
    pub fn hold(
        &mut self,
        ticket: Ticket,
        timeout: Nanos,
    ) -> Option<impl Future<Output = bool> + Send + use<>> {
        if timeout == Nanos::ZERO {
            self.waiters.remove(&ticket);
        }
        let (waiter, timeout) = (self.waiters.get(&ticket)?, bounded(timeout));
        waiter.renew(timeout / 2 + timeout);
        Some(waiter.ready(timeout / 2))
    }

    pub(super) fn waiter(&self, ticket: Ticket) -> Option<&PermitWaiter> {
        self.waiters.get(&ticket)
    }
}

impl WaitBound {
    fn renew(self, waiter: &PermitWaiter) {
        if let Self::Remote { timeout } = self {
            waiter.renew(timeout.map_or(DEFAULT_TIMEOUT, bounded));
        }
    }
}

fn bounded(timeout: Nanos) -> Duration {
    Duration::from_nanos(timeout.get()).min(TIMEOUT_MAX)
}
