//! Items that call the store of Redis clients.

use crate::engine::group::{self, Undecided};
use crate::engine::store::CallOutcome;
use crate::service::Problem;

use super::{ItemStage, Operation, Requests};

impl Requests {
    /// Adds encoded [calls](crate::engine::store::Call), which are performed atomically.
    /// `bytes_max` is the store's memory limit.
    pub fn call(&mut self, calls: &[u8], bytes_max: u64) -> usize {
        let calls = self.store_value(calls);
        self.push(Operation::Call { calls, bytes_max })
    }

    /// The calls of an item, if it has any.
    pub(in crate::service) fn calls(&self, index: usize) -> &[u8] {
        match self.items[index].operation {
            Operation::Call { calls, .. } => calls.of(&self.text),
            _ => &[],
        }
    }

    /// The result of each call of an item.
    ///
    /// # Errors
    /// Why they got no decision.
    pub fn called(&self, index: usize) -> Result<&[CallOutcome], Problem> {
        match self.items.get(index).map(|item| item.progress) {
            Some(ItemStage::Counted(outcome))
                if let group::Outcome::Called { from, to } = self.outcomes.list[outcome] =>
            {
                Ok(&self.outcomes.called[from..to])
            }
            Some(ItemStage::Failed(problem)) => Err(problem),
            _ => Err(Problem::Undecided(Undecided::Unknown)),
        }
    }
}
