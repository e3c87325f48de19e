//! The part of the `Bills` and `Plans` scenarios in which refunds race with corrections.

use tollkeeper_cluster::Host;
use tollkeeper_engine::billing::totals::{Gap, GapCause, Span, Window, to_epoch_secs};

use crate::invariants::totals::TotalsViolation;
use crate::refund_clients::{Customer, Race, RefundClients};

use super::World;
use super::ledger::{DAY, totals_row};

impl World {
    pub(super) fn add_refund_clients(&mut self) {
        self.oracle.lock().unwrap().has_refund_clients = true;
        let has_credits = !self.subscribers.is_empty();
        self.refund_clients = Some(RefundClients::new(self.random.fork(), has_credits));
    }

    /// Returns whether a running node has the cluster's time.
    pub(crate) fn has_time(&self) -> bool {
        self.nodes.iter().flat_map(|node| &node.process).any(|up| up.now().is_some())
    }

    pub(super) fn check_refunds(&mut self) -> Result<(), TotalsViolation> {
        self.await_quiescence()?;
        for customer in self.refund_clients.take().unwrap().finished {
            self.check_refunded_customer(&customer).map_err(|TotalsViolation(reason)| {
                TotalsViolation(format!("{:?}: {reason}", customer.account))
            })?;
        }
        Ok(())
    }

    fn check_refunded_customer(&mut self, customer: &Customer) -> Result<(), TotalsViolation> {
        let Customer { account, ledger, .. } = customer;
        let margin = self.skew.as_secs_ceil() as u32;
        let active = Span {
            from: to_epoch_secs(ledger.started_at) - margin,
            to: to_epoch_secs(ledger.ended_at) + margin,
        };
        // Around midnight, a caller cannot tell which day its refund belongs to.
        if ledger.is_unknown || active.from / DAY != active.to / DAY {
            return Ok(());
        }

        let midnight = to_epoch_secs(self.wall_time()) / DAY * DAY;
        let days =
            [midnight - DAY, midnight].map(|opens_at| Window { opens_at, ends_at: opens_at + DAY });
        let links = account.resolve_links(self.enter(0).host.service());
        let totals = self.running_node(0).host.state().totals();
        let rows = [0, 1, 2].map(|rank| totals_row(totals, &[links[rank]], &days));
        let own_gaps =
            |key| totals.with_customer(key, |own| days.map(|day| own.own_gaps(day).to_vec()));
        let own_gaps: Vec<Gap> =
            links.iter().filter_map(|link| own_gaps(link.key)).flatten().flatten().collect();

        let is_in_doubt = own_gaps.iter().any(|gap| gap.cause == GapCause::InDoubt);
        if self.is_mild && account.race == Race::Correction && is_in_doubt {
            return Err(TotalsViolation(format!("a correction was not applied: {rows:?}")));
        }
        self.tally.overtaken_late_charges += u64::from(ledger.has_overtaken_late_charge());

        let overlaps = |gap: &Gap| gap.span.from <= active.to + 1 && active.from <= gap.span.to + 1;
        if !own_gaps.is_empty() || rows.iter().flat_map(|row| &row.gaps).any(overlaps) {
            return Ok(());
        }
        self.tally.overtaken_corrections += u64::from(ledger.has_overtaken_correction());
        ledger.check(rows.map(|row| row.units))
    }
}
