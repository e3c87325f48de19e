//! Removes a customer's [totals], and the names in them and in the customer's balances.
//!
//! A total is *final* once it can be billed, and *open* until then.
//!
//! [totals]: tollkeeper_engine::billing::totals

use tollkeeper_engine::billing::totals::{NOTES_BYTES_MAX, Note, PAGES, page_of};
use tollkeeper_engine::group::{Command, Details, Group, Undecided};
use tollkeeper_engine::key::Key;

use crate::observe::denial_spans::Whom;
use crate::operator::snapshots::Snapshots;
use crate::{Core, SnapshotFailure};

/// Why totals were not erased.
#[derive(Debug, thiserror::Error)]
pub enum EraseError {
    /// Operator: the cluster has not decided.
    #[error("{}", .0.describe())]
    Undecided(Undecided),
    /// Caller: the customer has totals that nobody can have billed yet.
    #[error("{0} units are not final yet, so nothing was erased")]
    NotFinal(u64),
    /// Caller: a settlement would make a total that has no name.
    #[error("a reservation can still be settled, so nothing was erased")]
    Held,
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
        whom: &Whom,
        only_if_final: bool,
    ) -> Result<ErasedTotals, EraseError> {
        if self.core.state.totals().is_in_use() {
            // A node that lags would miss the customer's latest totals.
            self.perform_notes(Vec::new()).await?;
        }

        let erased = self.find_totals(api, whom).await;
        if only_if_final && erased.open_units > 0 {
            return Err(EraseError::NotFinal(erased.open_units));
        }
        if only_if_final
            && erased.keys.iter().any(|key| self.core.state.reservations().is_held(*key))
        {
            return Err(EraseError::Held);
        }

        // Each note takes one byte for its kind, and a key.
        for keys in erased.keys.chunks(NOTES_BYTES_MAX / (1 + size_of::<Key>())) {
            let mut notes = Vec::new();
            for key in keys {
                Note::Erase(*key).encode(&mut notes);
            }
            self.perform_notes(notes).await?;
        }

        if !erased.keys.is_empty() && !self.core.is_in_cluster() {
            // Two snapshots are kept, and both have the customer's name.
            self.save_erasure().await?;
            self.save_erasure().await?;
        }
        Ok(erased)
    }

    async fn find_totals(self, api: &str, whom: &Whom) -> ErasedTotals {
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
                    && whom.has(customer.series.subject_hash(*key), &customer.name)
                {
                    let open = customer
                        .totals
                        .iter()
                        .filter(|total| !finality.is_final(series, *key, total.window));
                    let units = open.map(|total| total.units).chain([customer.waiting]);
                    erased.open_units =
                        units.map(i64::unsigned_abs).fold(erased.open_units, u64::saturating_add);
                    erased.totals += customer.totals.len();
                    erased.keys.push(*key);
                }
            }

            let page = balances.starting_at(number).take_while(|(key, _)| page_of(*key) == number);
            for (key, balance) in page {
                if finality.head.series.get(&balance.series).is_some_and(|series| series.api == api)
                    && whom.has(balance.series.subject_hash(key), &balance.name)
                {
                    own_balances += 1;
                    erased.keys.push(key);
                }
            }
            tokio::task::yield_now().await;
        }
        // Holds begin once all members know data format 7, so this tests for older members.
        erased.balances = self.core.state.have_holds_begun().then_some(own_balances);
        erased
    }

    async fn perform_notes(self, notes: Vec<u8>) -> Result<(), EraseError> {
        let group = Group::for_store(Command::Notes { bytes: notes.len() as u32 }, notes);
        let Some(log) = self.core.log() else {
            self.core.state.apply_group(
                &group,
                self.core.now(),
                |_| None,
                None,
                &mut Details::default(),
            );
            return Ok(());
        };
        let performed = log.perform(&group, self.core.loaded().policy.log_version(), None, None);
        performed.await.unwrap_or(Err(Undecided::Unknown)).map(drop).map_err(EraseError::Undecided)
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
