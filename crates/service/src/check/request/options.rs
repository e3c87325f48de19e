//! The options that a frontend sets on an [item](crate::ItemView) after it has added it.

use tollkeeper_engine::charge::Amend;
use tollkeeper_engine::delay::MaxDelay;
use tollkeeper_engine::time::{Nanos, Timestamp};

use super::{Attempt, ItemMut, Operation, RequestRate};

impl ItemMut<'_> {
    /// Sets the time from which the client no longer waits for the item. The item is not performed
    /// if by then it has not been decided here or, in a cluster, taken by a leader.
    pub fn set_deadline(self, deadline: Timestamp) {
        if let Some(item) = self.requests.items.get_mut(self.index) {
            item.deadline = Some(deadline);
        }
    }

    /// Says whether the client sends the item again if it gets no exact decision.
    pub fn set_attempt(self, attempt: Attempt) {
        if let Some(item) = self.requests.items.get_mut(self.index) {
            item.attempt = attempt;
        }
    }

    /// Lets limits with a `delay` make a check wait up to this long, in place of denying it. The
    /// item must not be resolved yet. A reservation is never delayed.
    pub fn set_max_delay(self, max_delay: Nanos) {
        if let Some(item) = self.requests.items.get_mut(self.index) {
            item.max_delay = MaxDelay::new(max_delay);
        }
    }

    /// Ties the permit of a check to the client's connection. When the connection closes, the
    /// frontend performs [`release_on_close`](tollkeeper_engine::group::Command::release_on_close) for it.
    pub fn tie_to_connection(self) {
        if let Some(item) = self.requests.items.get_mut(self.index) {
            item.is_tied_to_connection = true;
        }
    }

    /// Lets a check be answered from memory although it has an id. The id is not remembered then.
    pub fn set_id_optional(self) {
        if let Some(item) = self.requests.items.get_mut(self.index) {
            item.is_id_optional = true;
        }
    }

    /// Replaces an adjustment by another one of the same counters.
    pub fn set_amend(self, other: Amend) {
        if let Operation::Amend { amend, .. } = &mut self.requests.items[self.index].operation {
            *amend = other;
        }
    }

    /// Lets the amendment of one limit concern `count` of its windows. They follow each other in
    /// the handle.
    pub fn set_windows(self, count: u8) {
        if let Operation::Amend { windows, .. } = &mut self.requests.items[self.index].operation {
            *windows = count;
        }
    }

    /// Lets an adjustment concern only the link that it names, and not the rest of its split chain.
    /// The item must not be resolved yet.
    pub fn set_single_limit(self) {
        if let Operation::Amend { is_single_limit, .. } =
            &mut self.requests.items[self.index].operation
        {
            *is_single_limit = true;
        }
    }

    /// Sets the rate of one part of a check or an amendment. An amendment has only part 0. The item
    /// must not be resolved yet.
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
