//! Loom models of the races between decisions from quota shares and the application of log entries.

use alloc::sync::Arc;
use alloc::vec::Vec;

use loom::thread;

use crate::charge::{Charge, LimitId};
use crate::shares::{
    CostMode, Lease, OutstandingSharesMap, PendingCharges, PendingUnits, Share, ShareBound,
    ShareHolderCommand, ShareHolderId, ShareHolderStep, ShareRegistry, ShareTerms, StepOutcome,
};
use crate::table::Table;
use crate::time::Nanos;

use super::{bucket, charge, check_property, moment, passes, table};

/// Each share holder has one unit of the only counter.
const SHARE: Share =
    Share { limit: LimitId(1), units: 1, lifetime: Nanos::from_secs(16), is_paid_late: true };

fn units(cost: u64) -> Charge {
    Charge { cost, ..charge(1, bucket(16)) }
}

/// A node's replicated state.
struct Replica {
    table: Arc<Table>,
    registry: ShareRegistry,
    outstanding: Arc<OutstandingSharesMap>,
}

/// The state that a share holder's threads use.
#[derive(Clone)]
struct ShareHolder {
    table: Arc<Table>,
    terms: Arc<ShareTerms>,
    pending: Arc<PendingUnits>,
}

impl Replica {
    fn with_units_left(left: u64) -> Self {
        let (table, registry) = (table(1024), ShareRegistry::default());
        assert!(passes(&table, units(16 - left), 1));
        Self {
            table,
            outstanding: Arc::new(registry.outstanding_shares(Some(ShareBound::STANDALONE))),
            registry,
        }
    }

    fn apply(
        &mut self,
        share_holder: u64,
        sequence: u64,
        step: ShareHolderStep,
        charges: &[Charge],
    ) {
        let command = ShareHolderCommand { holder: ShareHolderId(share_holder), sequence, step };
        let pinned = self.table.pin();
        if let StepOutcome::SharesChanged =
            self.registry.apply(command, charges, &self.outstanding, &pinned, moment(1))
        {
            self.outstanding.invalidate();
            self.outstanding =
                Arc::new(self.registry.outstanding_shares(Some(ShareBound::STANDALONE)));
        }
    }

    fn join(&mut self, node: u64) -> ShareHolder {
        let join =
            ShareHolderStep::Join { node, lease: Lease(Nanos::from_secs(1)), may_idle: false };
        for (sequence, step) in (1..).zip([
            join,
            ShareHolderStep::Acquire(SHARE),
            ShareHolderStep::Flush { confirmed_suspension: 0 },
        ]) {
            self.apply(node, sequence, step, &[]);
        }
        let (outstanding, shares) = (Arc::clone(&self.outstanding), [SHARE].into());
        let terms = ShareTerms {
            applied_at: moment(1),
            outstanding,
            shares,
            window_end_margin: Nanos::ZERO,
        };
        ShareHolder {
            table: Arc::clone(&self.table),
            terms: Arc::new(terms),
            pending: Arc::default(),
        }
    }

    /// Applies the first report that the first share holder sends after joining.
    fn apply_report(&mut self, share_holder: &ShareHolder, seen: u64, admitted: &PendingCharges) {
        self.apply(1, 4, ShareHolderStep::Flush { confirmed_suspension: seen }, &admitted.charges);
        share_holder.pending.release(admitted);
    }

    /// Returns whether a check through the log must wait for the share holders.
    fn waits(&mut self, cost: u64) -> bool {
        let pinned = self.table.pin();
        let passage = self.registry.guard_charges(
            &[units(cost)],
            CostMode::WholeCost,
            &self.outstanding,
            &pinned,
            moment(1),
            &mut Vec::new(),
        );
        passage.unwrap().flush_wait.is_some()
    }
}

impl ShareHolder {
    fn admits(&self, thread: usize) -> bool {
        let mut journal = self.pending.journal(thread);
        let pinned = self.table.pin();
        self.terms
            .admit(&[units(1)], &mut journal, &pinned, moment(1), moment(1).time, &mut Vec::new())
            .is_some()
    }

    fn admits_on_other_thread(&self) -> thread::JoinHandle<bool> {
        let share_holder = self.clone();
        thread::spawn(move || share_holder.admits(1))
    }
}

fn require(is_kept: bool, what: &str) -> Result<(), String> {
    if is_kept { Ok(()) } else { Err(what.to_owned()) }
}

#[test]
fn two_threads_have_one_share() {
    check_property("memory/memory", || {
        let share_holder = Replica::with_units_left(8).join(1);
        let other = share_holder.admits_on_other_thread();
        require(share_holder.admits(0) != other.join().unwrap(), "the share was not admitted once")
    });
}

#[test]
fn a_unit_is_pending_or_in_the_table() {
    check_property("memory/report", || {
        let mut replica = Replica::with_units_left(1);
        let share_holder = replica.join(1);
        assert!(share_holder.admits(0));
        let admitted = share_holder.pending.drain();
        let other = share_holder.admits_on_other_thread();
        replica.apply_report(&share_holder, 0, &admitted);
        require(!other.join().unwrap(), "the last unit was admitted twice")
    });
}

#[test]
fn a_check_sees_a_suspension_or_is_in_the_report() {
    check_property("memory/closing", || {
        let mut replica = Replica::with_units_left(2);
        let share_holder = replica.join(1);
        let other = share_holder.admits_on_other_thread();
        assert!(replica.waits(2));
        let seen = replica.registry.last_suspension();
        replica.apply_report(&share_holder, seen, &share_holder.pending.drain());
        assert!(!replica.waits(2));
        // The flag must make a check from a quota share fail, so the log's check only reads the
        // table.
        let fits = super::remaining(&replica.table, units(0), 1) == 2;
        require(fits != other.join().unwrap(), "the log may take a unit that was admitted")
    });
}

#[test]
fn a_check_leaves_capacity_for_a_share_holder_that_has_joined() {
    check_property("memory/join", || {
        let mut replica = Replica::with_units_left(2);
        let first = replica.join(1);
        assert!(first.admits(0));
        let admitted = first.pending.drain();
        let other = first.admits_on_other_thread();
        assert!(replica.join(2).admits(0));
        replica.apply_report(&first, 0, &admitted);
        require(!other.join().unwrap(), "three of two units were admitted")
    });
}
