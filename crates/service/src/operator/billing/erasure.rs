//! Erases a customer's usage totals, and removes the customer's name from prepaid balances.
//!
//! A total is *final* once it can be billed, and *open* until then.

use tollkeeper_engine::batch::{Command, CommandBatch, CommandDetails, SubmitError};
use tollkeeper_engine::billing::totals::{EVENTS_BYTES_MAX, PAGES, TotalsEvent, page_of};
use tollkeeper_engine::key::Key;

use crate::observe::denial_spans::CustomerFilter;
use crate::operator::snapshots::Snapshots;
use crate::{Core, SnapshotFailure};

#[derive(Debug, thiserror::Error)]
pub enum EraseError {
    /// The log did not confirm a step. Some totals may have been erased.
    #[error("{}", .0.describe())]
    Undecided(SubmitError),
    #[error("{0} units are not final yet, so nothing was erased")]
    NotFinal(u64),
    /// Settling the reservation would create a total without a name.
    #[error("a reservation can still be settled, so nothing was erased")]
    HasOpenHolds,
    #[error("the totals are erased, but a restart would restore them: {0}")]
    NotSaved(SnapshotFailure),
}

/// A summary of what was erased.
#[derive(Debug, Default)]
pub struct ErasedTotals {
    pub totals: usize,
    /// Units in totals that were not final. A refund counts by its absolute value.
    pub open_units: u64,
    /// The number of balances whose name was removed.
    pub balances: usize,
    keys: Vec<Key>,
}

/// A handle for erasing a customer's billing data.
#[derive(Clone, Copy)]
pub struct Eraser<'a> {
    pub(in crate::operator) core: &'a Core,
    pub(in crate::operator) snapshots: Snapshots<'a>,
}

impl Eraser<'_> {
    /// Erases the totals of the customers of `api` that match `filter`.
    ///
    /// With `only_if_final`, erases nothing if any of their units may still change.
    pub async fn erase_totals(
        self,
        api: &str,
        filter: &CustomerFilter,
        only_if_final: bool,
    ) -> Result<ErasedTotals, EraseError> {
        // An empty command acts as a read barrier. A lagging node would miss the latest totals.
        if self.core.state.totals().is_in_use() {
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

        // Each event is a one-byte tag and a key.
        for keys in erased.keys.chunks(EVENTS_BYTES_MAX / (1 + size_of::<Key>())) {
            let mut events = Vec::new();
            for key in keys {
                TotalsEvent::Erase(*key).encode(&mut events);
            }
            self.apply_events(events).await?;
        }

        if !erased.keys.is_empty() && !self.core.is_in_cluster() {
            // Two snapshots are retained, and both contain the customer's name.
            self.save_erasure().await?;
            self.save_erasure().await?;
        }
        Ok(erased)
    }

    async fn find_totals(self, api: &str, filter: &CustomerFilter) -> ErasedTotals {
        let finality = self.core.finality();
        let mut erased = ErasedTotals::default();
        let balances = self.core.state.credits().balances();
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
                    erased.balances += 1;
                    erased.keys.push(key);
                }
            }
            tokio::task::yield_now().await;
        }
        erased
    }

    /// Applies encoded `TotalsEvent`s, through the log in a cluster.
    async fn apply_events(self, events: Vec<u8>) -> Result<(), EraseError> {
        let batch =
            CommandBatch::for_store(Command::TotalsEvents { bytes: events.len() as u32 }, events);
        let Some(log) = self.core.log() else {
            self.core.state.apply_batch(
                &batch,
                self.core.now(),
                &[],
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

    /// Takes a snapshot, if snapshots are enabled.
    async fn save_erasure(self) -> Result<(), EraseError> {
        let Some(saved) = self.snapshots.request() else { return Ok(()) };
        saved
            .await
            .unwrap_or(Err(SnapshotFailure::Stopping))
            .map(drop)
            .map_err(EraseError::NotSaved)
    }
}
