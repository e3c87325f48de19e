//! Grants and revokes prepaid [credits].
//!
//! The node that is asked first rehearses the orders on a copy of their balances, which shows what
//! is wrong and how much memory they need. Applying them never fails for lack of memory.
//!
//! [credits]: tollkeeper_engine::billing::credits

use std::time::Duration;

use tollkeeper_engine::billing::credits::{Credits, Order, OrderError, Ordered, SavedCredits};
use tollkeeper_engine::billing::totals::SeriesId;
use tollkeeper_engine::state::headroom::OperatorRecord;
use tollkeeper_policy::{ChangeResult, CreditOrders, OperatorChange};

use crate::budget::MemoryBudget;
use crate::observe::audit::Author;
use crate::operator::change_queue::{ChangeQueue, NoCapacity};
use crate::operator::growth::CapacityError;
use crate::operator::order_text::id_of;
use crate::operator::records::{ChangeError, InvalidChange};
use crate::operator::submit::{RowsError, Submitter};
use crate::{Core, NewerChange};

/// A change takes no more orders once their [sizes](Order::bytes_max) add up to this. They are
/// smaller on disk.
const CHANGE_BYTES: u64 = 192 << 10;

/// While too many orders are in no snapshot yet, further ones wait in pauses of this length.
const SNAPSHOT_PAUSE: Duration = Duration::from_millis(50);

const SNAPSHOT_PAUSES_MAX: usize = 6000;

/// The most balances that one order gives up, since checks wait meanwhile.
const GIVEN_UP_MAX: usize = 250;

/// What orders would do.
#[derive(Clone, Debug, Default)]
pub struct Rehearsal {
    /// The outcome of each order.
    pub outcomes: Vec<Result<Ordered, OrderError>>,
    /// For each order, whether its id is new.
    pub are_new: Vec<bool>,
    /// For each order, whether it changes what is stored under its id.
    pub are_changes: Vec<bool>,
    /// The most memory that the orders add.
    pub bytes: u64,
}

/// Rehearses, admits and places [`Order`]s for prepaid credits.
#[derive(Clone, Copy)]
pub struct Orders<'a> {
    pub(in crate::operator) core: &'a Core,
    pub(in crate::operator) submitter: Submitter<'a>,
    pub(in crate::operator) memory: MemoryBudget<'a>,
    pub(in crate::operator) change_queue: &'a ChangeQueue,
}

impl Orders<'_> {
    /// Waits until this node has every order and charge that its cluster has answered.
    ///
    /// # Errors
    /// A member does not know credits, or the cluster did not decide.
    pub async fn catch_up(self) -> Result<(), RowsError> {
        if let Some(obstacle) = self.core.peers().obstacle_to(NewerChange::Credits) {
            return Err(InvalidChange::CreditsNeedUpgrade { obstacle }.into());
        }
        self.submitter.catch_up().await
    }

    /// Tests whether all members can apply these orders.
    ///
    /// # Errors
    /// A member runs a release that cannot read one of them.
    pub fn check_for_members(self, orders: &[Order]) -> Result<(), RowsError> {
        if !self.core.state.have_holds_begun() && orders.iter().any(Order::needs_format_7) {
            self.submitter.require_of_members(NewerChange::PartialRevocation)?;
        }
        Ok(())
    }

    /// Says what orders would do, one after the other. Changes nothing.
    pub fn rehearse(self, orders: &[Order]) -> Rehearsal {
        let mut touched = SavedCredits::default();
        for order in orders {
            let credits = self.core.state.credits();
            let owner = credits.find(order.series(), id_of(order)).map(|(key, _)| key);
            let customer = if let Order::Grant(grant) = order { Some(grant.key) } else { None };
            for key in owner.into_iter().chain(customer) {
                if touched.get(key).is_none()
                    && let Some(balance) = credits.balance(key)
                {
                    touched.insert(key, (*balance).clone());
                }
            }
        }

        let now = self.core.credits_time();
        let mut copy = Credits::new(self.core.state.seed(), touched);
        let before = copy.bytes();
        let mut rehearsal = Rehearsal::default();
        for order in orders {
            let known = copy.find(order.series(), id_of(order));
            let outcome = copy.perform(order, now);
            let is_change = match outcome {
                Ok(Ordered::UnknownId) => copy.find(order.series(), id_of(order)) != known,
                _ => outcome == Ok(Ordered::Done),
            };

            rehearsal.outcomes.push(outcome);
            rehearsal.are_new.push(known.is_none());
            rehearsal.are_changes.push(is_change);
        }
        Rehearsal { bytes: copy.bytes().saturating_sub(before), ..rehearsal }
    }

    /// The orders that drop all balances of a limit, each for a change of its own. It reads all
    /// balances.
    pub fn giving_up(self, series: SeriesId) -> Vec<Order> {
        let balances = self.core.state.credits().balances();
        if balances.iter().nth(GIVEN_UP_MAX).is_none() || !self.core.state.have_holds_begun() {
            return vec![Order::GiveUp(series)];
        }
        let keys = balances.keys_of(series);
        keys.chunks(GIVEN_UP_MAX).map(|keys| Order::GiveUpSome(series, keys.to_vec())).collect()
    }

    /// Tests whether the balances may grow by `bytes`.
    ///
    /// # Errors
    /// There is no memory for `bytes` more.
    pub fn admit(self, bytes: u64) -> Result<(), ChangeError> {
        self.memory.has_room_for_records(OperatorRecord::Grant, bytes).map_err(|_| {
            let setting = self.memory.stats().setting();
            CapacityError::GrantMemory { bytes, setting }.into()
        })
    }

    /// Performs orders that are rehearsed and admitted, and waits until they are on disk.
    ///
    /// # Errors
    /// Some orders may be in force despite an error. It is safe to send them again.
    pub async fn place(
        self,
        by: Author,
        orders: Vec<Order>,
    ) -> Result<Vec<Result<Ordered, OrderError>>, RowsError> {
        let mut outcomes = Vec::new();
        for orders in changes_of(orders) {
            self.wait_for_snapshots().await?;
            let change =
                OperatorChange::Credits(CreditOrders { at: self.core.credits_time(), orders });
            if let ChangeResult::Credits(made) =
                self.submitter.make_change(by.clone(), change).await?
            {
                outcomes.extend(made);
            }
            tokio::task::yield_now().await;
        }
        Ok(outcomes)
    }

    async fn wait_for_snapshots(self) -> Result<(), ChangeError> {
        for _ in 0..SNAPSHOT_PAUSES_MAX {
            if !self.change_queue.waits_for_snapshots() {
                return Ok(());
            }
            tokio::time::sleep(SNAPSHOT_PAUSE).await;
        }
        Err(NoCapacity::InQueue.into())
    }
}

/// Divides orders into changes. An imported grant stays with its revocation, so that it never pays.
fn changes_of(orders: Vec<Order>) -> Vec<Vec<Order>> {
    let mut changes = Vec::new();
    let mut change: Vec<Order> = Vec::new();
    let mut bytes = 0;
    for order in orders {
        let is_pair = matches!((change.last(), &order), (Some(Order::Grant(_)), Order::Revoke(..)));
        if bytes >= CHANGE_BYTES && !is_pair {
            changes.push(core::mem::take(&mut change));
            bytes = 0;
        }
        bytes += order.bytes_max();
        change.push(order);
    }
    if !change.is_empty() {
        changes.push(change);
    }
    changes
}
