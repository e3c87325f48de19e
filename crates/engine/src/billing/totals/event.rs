//! What a command says about [totals], besides units.
//!
//! [totals]: crate::billing::totals::Total

use crate::charge::{Charge, LimitId};
use crate::key::Key;

use super::gap::{Gap, Span};
use super::sync_state::MemberSyncState;
use super::window::Window;

/// The totals that a gap concerns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GapScope {
    /// Their limit.
    pub limit: LimitId,
    /// One customer's window. `None`: all totals that the gap overlaps.
    pub total: Option<(Key, Window)>,
}

impl GapScope {
    /// All totals of a limit.
    pub const fn all(limit: LimitId) -> Self {
        Self { limit, total: None }
    }

    /// The total for a charge that was made at `second`, or all totals of its limit if the window
    /// is not known.
    pub fn for_charge(charge: &Charge, second: u32) -> Self {
        let window = Window::charged_at(charge, second);
        Self { limit: charge.limit, total: window.map(|window| (charge.key, window)) }
    }
}

/// A statement about totals that travels through the log beside a command. 0.3.0 knows only the
/// first three.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TotalsEvent<'a> {
    /// Names a customer, if it has totals.
    Name {
        /// The customer.
        key: Key,
        /// See [`Customer::name_mask`](super::Customer::name_mask).
        name_mask: u16,
        /// See [`Customer::name`](super::Customer::name).
        name: &'a [u8],
    },
    /// A gap without a cause, for all customers of a limit.
    Mark(LimitId, Span),
    /// Removes a customer, with its name and all its totals.
    Erase(Key),
    /// These totals may differ from what callers were told.
    Gap(GapScope, Gap),
    /// The next command is for an account that an operator has recorded.
    Account,
    /// A node may have answered by itself since this second. `None`: it owes nothing for that any
    /// more.
    Disconnected(u64, Option<u32>),
    /// The new standing of a member. It needs data format 7.
    SyncState(u64, MemberSyncState),
}
