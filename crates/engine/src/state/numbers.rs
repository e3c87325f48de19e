//! What the state needs before the number of a limit can pass to another (`numbering.rs`).

use alloc::collections::BTreeSet;

use crate::charge::LimitId;
use crate::memory::Shareholder;
use crate::numbering::{Edition, Numbering};

use super::State;

impl State {
    /// The limits that reservations or shareholders may still charge. They must keep their numbers.
    pub fn limits_in_use(&self) -> BTreeSet<LimitId> {
        let mut limits: BTreeSet<LimitId> = self.reservations().limits().collect();
        let registry = self.registry();
        limits.extend(
            registry.shareholders().iter().flat_map(Shareholder::shares).map(|share| share.limit),
        );
        limits
    }

    /// Drops the [write-offs](crate::memory) of the limits that have lost their numbers after an
    /// edition. All nodes of a cluster must do that at the same entry.
    pub fn drop_write_offs(&self, numbering: &Numbering, since: Edition) {
        self.shareholders
            .change(|registry| registry.renumber(|limit| numbering.current(limit, since)));
    }
}
