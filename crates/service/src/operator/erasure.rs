//! Removes a customer's totals, with the names in them.

use tollkeeper_engine::group::{Details, Group, Undecided};
use tollkeeper_engine::totals::{NOTES_BYTES_MAX, Note, PAGES};

use crate::Service;
use crate::observe::episodes::Whom;

/// Why totals were not erased.
#[derive(Debug, thiserror::Error)]
pub enum EraseError {
    /// Operator: the cluster has not decided.
    #[error("{}", .0.describe())]
    Undecided(Undecided),
    /// Operator: they are gone from memory, but no snapshot says so.
    #[error("the totals are erased, but a restart would bring them back: {0}")]
    NotSaved(String),
}

impl Service {
    /// Erases the totals that a customer has in an API. Returns how many there were.
    ///
    /// # Errors
    /// If the cluster has not decided, or a single node could not save the change.
    pub async fn erase_totals(&self, api: &str, whom: &Whom) -> Result<usize, EraseError> {
        let (totals, mut count) = (self.state.totals(), 0);
        let (head, mut batches) = (totals.head(), vec![Vec::new()]);
        for number in 0..PAGES {
            for (key, customer) in totals.page(number).iter().flat_map(|page| page.iter()) {
                if head.series.get(&customer.series).is_some_and(|series| series.api == api)
                    && whom.has(customer.series.subject_hash(*key), &customer.name)
                    && let Some(notes) = batches.last_mut()
                {
                    Note::Erase(*key).encode(notes);
                    count += customer.totals.len();
                    let is_full = notes.len() >= NOTES_BYTES_MAX;
                    batches.extend(is_full.then(Vec::new));
                }
            }
            tokio::task::yield_now().await;
        }
        for notes in batches.iter().filter(|notes| !notes.is_empty()) {
            let mut group = Group::default();
            group.push_notes(notes);
            let Some(log) = self.log() else {
                self.state.apply_group(&group, self.now(), |_| None, None, &mut Details::default());
                continue;
            };
            let performed = log.perform(&group, self.loaded().policy.version(), None, None);
            performed.await.unwrap_or(Err(Undecided::Unknown)).map_err(EraseError::Undecided)?;
        }
        if count > 0
            && !self.is_in_cluster()
            && let Some(saved) = self.request_snapshot()
            && let Ok(Err(why)) = saved.await
        {
            return Err(EraseError::NotSaved(why));
        }
        Ok(count)
    }
}
