//! Options that a frontend sets on an item after adding it.

use tollkeeper_engine::charge::Amend;
use tollkeeper_engine::delay::MaxDelay;
use tollkeeper_engine::time::{Nanos, Timestamp};

use super::{Attempt, ItemMut, Operation, RequestRate};

impl ItemMut<'_> {
    /// Sets when the client stops waiting. The item fails if by then it has not been decided here
    /// or, in a cluster, accepted by a leader.
    #[inline]
    pub fn set_deadline(self, deadline: Timestamp) {
        if let Some(item) = self.requests.items.get_mut(self.index) {
            item.deadline = Some(deadline);
            self.requests.submission.has_deadlines = true;
        }
    }

    #[inline]
    pub fn set_attempt(self, attempt: Attempt) {
        if let Some(item) = self.requests.items.get_mut(self.index) {
            item.attempt = attempt;
        }
    }

    /// Allows limits with a `delay` to delay a check by up to `max_delay` instead of denying it.
    ///
    /// Must be called before the item is resolved. A reservation is never delayed.
    #[inline]
    pub fn set_max_delay(self, max_delay: Nanos) {
        if let Some(item) = self.requests.items.get_mut(self.index) {
            item.max_delay = MaxDelay::new(max_delay);
        }
    }

    /// Ties a check's permit to the connection. When the connection closes, the frontend applies
    /// [`release_on_close`](tollkeeper_engine::batch::Command::release_on_close) for it.
    pub fn tie_to_connection(self) {
        if let Some(item) = self.requests.items.get_mut(self.index) {
            item.is_tied_to_connection = true;
        }
    }

    /// Allows a check to be decided from a quota share although it has an idempotency key. The key
    /// is then not remembered.
    #[inline]
    pub fn set_id_optional(self) {
        if let Some(item) = self.requests.items.get_mut(self.index) {
            item.is_id_optional = true;
        }
    }

    /// Replaces an adjustment with another of the same counters.
    pub fn set_amend(self, other: Amend) {
        if let Operation::Amend { amend, .. } = &mut self.requests.items[self.index].operation {
            *amend = other;
        }
    }

    /// Extends an amendment to `count` windows of the named limit, which are consecutive in the
    /// handle.
    pub fn set_windows(self, count: u8) {
        if let Operation::Amend { windows, .. } = &mut self.requests.items[self.index].operation {
            *windows = count;
        }
    }

    /// Restricts an adjustment to the named limit, rather than the rest of its split chain. Must be
    /// called before the item is resolved.
    pub fn set_single_limit(self) {
        if let Operation::Amend { is_single_limit, .. } =
            &mut self.requests.items[self.index].operation
        {
            *is_single_limit = true;
        }
    }

    /// Sets the rate of one part of a check or amendment. An amendment has only part 0. Must be
    /// called before the item is resolved.
    pub fn set_rate(self, part: usize, rate: RequestRate) {
        let parts = match self.requests.items.get(self.index).map(|item| &item.operation) {
            Some(Operation::Check { parts, .. }) => parts.clone(),
            Some(Operation::Amend { part, .. }) => *part..part + 1,
            _ => return,
        };
        if let Some(part) = self.requests.inputs.parts[parts].get_mut(part) {
            part.rate = Some(rate);
        }
    }
}
