//! Replicated changes to usage totals, other than changes to their units.

use crate::charge::{Charge, LimitId};
use crate::key::Key;

use super::gap::{Gap, Span};
use super::sync_state::{LastResponse, MemberSyncState};
use super::window::Window;

/// The totals that a gap affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GapScope {
    pub limit: LimitId,
    /// The one affected total, or `None` for all customers of the limit.
    pub total: Option<(Key, Window)>,
}

impl GapScope {
    pub const fn all(limit: LimitId) -> Self {
        Self { limit, total: None }
    }

    /// Returns the total that `charge` goes to at `second`, or the whole limit if the window is
    /// unknown.
    pub fn for_charge(charge: &Charge, second: u32) -> Self {
        let window = Window::charged_at(charge, second);
        Self { limit: charge.limit, total: window.map(|window| (charge.key, window)) }
    }
}

/// A replicated change to usage totals, other than a change to their units. Release 0.3.0 supports
/// only the first three variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TotalsEvent<'a> {
    /// Sets the [name](super::Customer::name) of an existing customer.
    Name {
        key: Key,
        name_mask: u16,
        name: &'a [u8],
    },
    /// A gap of unknown cause for all customers of a limit. Format 5 has no other kind of gap.
    Mark(LimitId, Span),
    /// Deletes a customer's name and totals.
    Erase(Key),
    Gap(GapScope, Gap),
    /// Marks the next command as being for a recorded account, which has priority for memory.
    Account,
    /// Records since when a node may have decided locally. `None` means that the node has no
    /// deferred writes left from that period.
    Disconnected(u64, Option<u32>),
    /// Updates the sync state of the member with this Raft node id, except for its `contact`.
    /// Requires format 7.
    SyncState(u64, MemberSyncState),
    /// Records the last response of a member that has fallen silent. Requires format 8.
    LastResponse(u64, LastResponse),
    /// Records an operator's statement that a member's process died in this Unix second. A time
    /// before the member's last contact, such as 0, withdraws the statement. Requires format 8.
    Died(u64, u32),
    /// Makes each shorter `keep` take effect now, instead of after its grace period. Requires
    /// format 9.
    EndGracePeriods,
}
