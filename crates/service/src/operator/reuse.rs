//! Passes the numbers of removed limits and APIs to new ones, which inherit nothing with them.
//! `docs/internals/lifetimes.md` lists all that has such numbers.
//!
//! Counters and metrics know a limit only by its number. If the removed limit `search` had the
//! number 7, and a new limit `upload` gets it, then `upload` must not show the denials of `search`.

use tollkeeper_platform::metrics::cells::APIS_MAX;
use tollkeeper_policy::maxima::METRIC_APIS_MAX;
use tollkeeper_policy::{IdAllocationError, IdRegistry, Policy};

use super::policies::Policies;

const _: () = assert!(METRIC_APIS_MAX == APIS_MAX - 1);

impl Policies<'_> {
    /// Makes room in `numbers` for the next policy, unless a member of the cluster would not.
    pub(super) fn reclaim_ids(
        self,
        id_registry: &mut IdRegistry,
        next: &Policy,
    ) -> Result<(), IdAllocationError> {
        // Holds begin once all members know data format 7. Until then, no number is reused.
        if !self.core.state.are_holds_enabled() {
            return Ok(());
        }
        id_registry.reclaim_ids(next, &self.core.loaded().policy, &self.core.state.limits_in_use())
    }

    /// Keeps old counters from counting against the caps of the next policy's limits. This may read
    /// the whole table.
    pub(super) fn detach_counters(self, next: &Policy) {
        let since = self.core.loaded().policy.numbering().epoch;
        self.core.state.table().detach_limits(next.numbering().reused(since));
    }

    /// Forgets the write-offs, metrics and offenders of the limits whose numbers the next policy
    /// has taken.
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
