//! Reuses the ids of removed limits and APIs.
//!
//! Ids are finite, so a long-lived cluster must recycle them. Counters and metrics identify a limit
//! only by its id, and a new limit must not inherit the key count, write-offs or metrics of the
//! id's previous owner. `docs/internals/lifetimes.md` lists everything that stores such ids.

use tollkeeper_engine::rules;
use tollkeeper_platform::metrics::cells::APIS_MAX;
use tollkeeper_policy::maxima::METRIC_APIS_MAX;
use tollkeeper_policy::{IdAllocationError, IdRegistry, Policy};

use super::policies::Policies;

const _: () = assert!(METRIC_APIS_MAX == APIS_MAX - 1);

impl Policies<'_> {
    /// Frees ids for the new limits of `next`. Entries of earlier rules free none.
    pub(super) fn reclaim_ids(
        self,
        id_registry: &mut IdRegistry,
        next: &Policy,
    ) -> Result<(), IdAllocationError> {
        if self.core.state.rules_version() < rules::LIMIT_ID_REUSE {
            return Ok(());
        }
        id_registry.reclaim_ids(next, &self.core.loaded().policy, &self.core.state.limits_in_use())
    }

    /// Stops counting old counters towards the key caps of the limits that reuse an id in `next`.
    /// May scan the whole table.
    pub(super) fn detach_counters(self, next: &Policy) {
        let since = self.core.loaded().policy.numbering().epoch;
        self.core.state.table().detach_limits(next.numbering().reused(since));
    }

    /// Clears the write-offs and statistics of the ids that `next` reuses.
    pub(super) fn forget_old_limits(self, next: &Policy) {
        let since = self.core.loaded().policy.numbering().epoch;
        let numbering = next.numbering();
        if numbering.reused(since).next().is_none() {
            return;
        }

        self.core.state.drop_write_offs(numbering, since);
        self.activity
            .forget_offenders(&|limit| numbering.is_reused(limit, since), self.core.uptime());
        for limit in numbering.reused(since) {
            self.cells.reset_limit(limit.0);
            self.refused_keys.reset(limit);
        }
    }
}
