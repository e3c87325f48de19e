//! The billing hook that runs before a command batch is submitted to the log.
//!
//! The log knows customers only by their hashed keys, and knows nothing of the limits that a report
//! has skipped. The hook therefore adds names and gaps to the batch, as totals events.

use tollkeeper_engine::batch::{COMMANDS_MAX, CommandBatch};
use tollkeeper_engine::billing::totals::{EVENTS_BYTES_MAX, TotalsEvent};
use tollkeeper_engine::billing::totals_store::Totals;
use tollkeeper_engine::time::Now;

use crate::check::request::{ItemView, Requests};
use crate::{LoadedPolicy, Service};

use super::mode_gaps::emit_skipped_gaps;
use super::names::{emit_missing_names, is_for_account, lacks_name};

/// The billing of one command batch while the batch is built.
///
/// Call [`Self::admit`] for each request, [`Self::prepare`] just before pushing that request's
/// command, and [`Self::finish`] after the last request.
pub(in crate::check) struct BeforeSubmit<'a> {
    service: &'a Service,
    totals: &'a Totals,
    loaded: &'a LoadedPolicy,
    /// The encoded events that go at the end of the batch.
    events: Vec<u8>,
    /// Whether the request that was last admitted must supply its customer's name.
    needs_name: bool,
}

impl<'a> BeforeSubmit<'a> {
    #[inline]
    pub(in crate::check) fn new(
        service: &'a Service,
        loaded: &'a LoadedPolicy,
        requests: &Requests,
    ) -> Self {
        let totals = service.state.totals();
        totals.prefetch_customers(requests.charges());
        Self { service, totals, loaded, events: Vec::new(), needs_name: false }
    }

    /// Returns false if `batch` has no capacity for the request and its events. They take up to
    /// three commands: the account event, the request itself, and the events at the end.
    #[inline]
    pub(in crate::check) fn admit(&mut self, item: ItemView<'_>, batch: &CommandBatch) -> bool {
        self.needs_name = self.totals.is_in_use() && lacks_name(item, self.loaded, self.totals);
        let has_events =
            self.needs_name || !item.skipped_limits().is_empty() || !self.events.is_empty();
        !has_events
            || self.events.len() < EVENTS_BYTES_MAX && batch.commands.len() + 3 <= COMMANDS_MAX
    }

    /// Returns whether the admitted request has a name that only the log can record.
    #[inline]
    pub(in crate::check) fn needs_name(&self) -> bool {
        self.needs_name
    }

    /// Collects the events of the admitted request.
    #[inline]
    pub(in crate::check) fn prepare(
        &mut self,
        item: ItemView<'_>,
        now: Now,
        batch: &mut CommandBatch,
    ) {
        if self.needs_name || !item.skipped_limits().is_empty() {
            self.collect_events(item, now, batch);
        }
    }

    /// Collects missing names, and the gaps of a report. Those gaps go into the report's own log
    /// entry, so that a crash cannot keep the report and lose the gaps.
    #[cold]
    fn collect_events(&mut self, item: ItemView<'_>, now: Now, batch: &mut CommandBatch) {
        let Self { service, totals, loaded, needs_name, ref mut events } = *self;
        let mut encode = |event: TotalsEvent<'_>| match event {
            TotalsEvent::Gap(scope, gap) => totals.encode_gap(scope, gap, events),
            name => name.encode(events),
        };
        if needs_name {
            // This event applies to the next command, so it cannot wait for the end of the batch.
            if is_for_account(item, loaded) {
                let mut account = Vec::new();
                TotalsEvent::Account.encode(&mut account);
                batch.push_events(&account);
            }
            emit_missing_names(item, loaded, totals, now, &mut encode);
        }
        if !item.skipped_limits().is_empty() {
            emit_skipped_gaps(item, loaded, service.deferred_writes(), now, &mut encode);
        }
    }

    /// Appends the events. If the batch changes totals, the node must learn its outcomes even after
    /// the callers have their responses.
    #[inline]
    pub(in crate::check) fn finish(self, batch: &mut CommandBatch) {
        batch.push_events(&self.events);
        batch.wants_late_outcomes = self.totals.is_in_use()
            && batch.charges.iter().any(|charge| self.totals.series_of(charge.limit).is_some());
    }
}
