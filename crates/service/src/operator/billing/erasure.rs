//! Removes a customer's [totals], and the names in them and in the customer's balances.
//!
//! A total is *final* once it can be billed, and *open* until then.
//!
//! [totals]: tollkeeper_engine::billing::totals

use tollkeeper_engine::batch::{Command, CommandBatch, CommandDetails, SubmitError};
use tollkeeper_engine::billing::totals::{EVENTS_BYTES_MAX, PAGES, TotalsEvent, page_of};
use tollkeeper_engine::key::Key;

use crate::observe::denial_spans::CustomerFilter;
use crate::operator::snapshots::Snapshots;
use crate::{Core, SnapshotFailure};

/// Why totals were not erased.
#[derive(Debug, thiserror::Error)]
pub enum EraseError {
    /// Operator: the cluster has not decided.
    #[error("{}", .0.describe())]
    Undecided(SubmitError),
    /// Caller: the customer has totals that nobody can have billed yet.
    #[error("{0} units are not final yet, so nothing was erased")]
    NotFinal(u64),
    /// Caller: a settlement would make a total that has no name.
    #[error("a reservation can still be settled, so nothing was erased")]
    HasOpenHolds,
    /// Operator: the totals are gone from memory, but the snapshots still have them.
    #[error("the totals are erased, but a restart would bring them back: {0}")]
    NotSaved(SnapshotFailure),
}

/// The totals of a customer who is erased.
#[derive(Debug, Default)]
pub struct ErasedTotals {
    /// How many totals the customer had.
    pub totals: usize,
    /// The units of the totals that were not final. A refund counts by its size.
    pub open_units: u64,
    /// How many balances have lost the name. `None`: a member of the cluster cannot do that yet.
    pub balances: Option<usize>,
    keys: Vec<Key>,
}

/// Erases a customer from the totals, in memory and in the snapshots.
#[derive(Clone, Copy)]
pub struct Eraser<'a> {
    pub(in crate::operator) core: &'a Core,
    pub(in crate::operator) snapshots: Snapshots<'a>,
}

impl Eraser<'_> {
    /// Erases the totals that a customer has in an API.
    ///
    /// # Errors
    /// See [`EraseError`].
    pub async fn erase_totals(
        self,
        api: &str,
        filter: &CustomerFilter,
        only_if_final: bool,
    ) -> Result<ErasedTotals, EraseError> {
        if self.core.state.totals().is_in_use() {
            // A node that lags would miss the customer's latest totals.
            self.apply_events(Vec::new()).await?;
        }

        let erased = self.find_totals(api, filter).await;
        if only_if_final && erased.open_units > 0 {
            return Err(EraseError::NotFinal(erased.open_units));
        }
        if only_if_final
            && erased.keys.iter().any(|key| self.core.state.reservations().is_held(*key))
        {
            return Err(EraseError::HasOpenHolds);
        }

        // Each note takes one byte for its kind, and a key.
        for keys in erased.keys.chunks(EVENTS_BYTES_MAX / (1 + size_of::<Key>())) {
            let mut events = Vec::new();
            for key in keys {
                TotalsEvent::Erase(*key).encode(&mut events);
            }
            self.apply_events(events).await?;
        }

        if !erased.keys.is_empty() && !self.core.is_in_cluster() {
            // Two snapshots are kept, and both have the customer's name.
            self.save_erasure().await?;
            self.save_erasure().await?;
        }
        Ok(erased)
    }

    async fn find_totals(self, api: &str, filter: &CustomerFilter) -> ErasedTotals {
        let finality = self.core.finality();
        let mut erased = ErasedTotals::default();
        let balances = self.core.state.credits().balances();
        let mut own_balances = 0;
        for number in 0..PAGES {
            for (key, customer) in
                self.core.state.totals().page(number).iter().flat_map(|page| page.iter())
            {
                if let Some(series) = finality.head.series.get(&customer.series)
                    && series.api == api
                    && filter.matches(customer.series.subject_hash(*key), &customer.name)
                {
                    let open = customer
                        .totals
                        .iter()
                        .filter(|total| !finality.is_final(series, *key, total.window));
                    let units = open.map(|total| total.units).chain([customer.pending_corrections]);
                    erased.open_units =
                        units.map(i64::unsigned_abs).fold(erased.open_units, u64::saturating_add);
                    erased.totals += customer.totals.len();
                    erased.keys.push(*key);
                }
            }

            let page =
                balances.iter_from_page(number).take_while(|(key, _)| page_of(*key) == number);
            for (key, balance) in page {
                if finality.head.series.get(&balance.series).is_some_and(|series| series.api == api)
                    && filter.matches(balance.series.subject_hash(key), &balance.name)
                {
                    own_balances += 1;
                    erased.keys.push(key);
                }
            }
            tokio::task::yield_now().await;
        }
        // Holds begin once all members know data format 7, so this tests for older members.
        erased.balances = self.core.state.are_holds_enabled().then_some(own_balances);
        erased
    }

    async fn apply_events(self, events: Vec<u8>) -> Result<(), EraseError> {
        let batch =
            CommandBatch::for_store(Command::TotalsEvents { bytes: events.len() as u32 }, events);
        let Some(log) = self.core.log() else {
            self.core.state.apply_batch(
                &batch,
                self.core.now(),
                |_| None,
                None,
                &mut CommandDetails::default(),
            );
            return Ok(());
        };
        let future = log.submit(&batch, self.core.loaded().policy.log_version(), None, None);
        future
            .await
            .unwrap_or(Err(SubmitError::UnknownOutcome))
            .map(drop)
            .map_err(EraseError::Undecided)
    }

    async fn save_erasure(self) -> Result<(), EraseError> {
        let Some(saved) = self.snapshots.request() else { return Ok(()) };
        saved
            .await
            .unwrap_or(Err(SnapshotFailure::Stopping))
            .map(drop)
            .map_err(EraseError::NotSaved)
    }
}
