//! Gives the totals of kept limits their names, and counts direct checks in them.
//!
//! The engine knows a customer only by a key. So a request whose key has no name yet brings one:
//!
//! | answered | the name |
//! | --- | --- |
//! | on a single node | is stored at once |
//! | through the log | follows in the same group |
//! | from memory | is there already, because the first request takes the log |
//! | locally | follows the late charge |

use tollkeeper_engine::charge::Charge;
use tollkeeper_engine::decision::{Decision, Reading, Verdict};
use tollkeeper_engine::group::Outcome;
use tollkeeper_engine::state::Totals;
use tollkeeper_engine::time::Now;
use tollkeeper_engine::totals::{Note, seconds_of, units_of_check};
use tollkeeper_policy::{Handle, Limit, Scratch, WhenUnavailable};

use crate::LoadedPolicy;

use super::decide::{Charged, Decider, WithRequest};
use super::request::Requests;

/// Makes the names of one request.
struct Namer<'a> {
    handle: &'a Handle,
    with_request: WithRequest<'a>,
    loaded: &'a LoadedPolicy,
    now: Now,
}

impl Namer<'_> {
    /// Passes the note that names the charge at this position to `take`.
    #[cold]
    fn name(
        &self,
        position: usize,
        charge: &Charge,
        limit: &Limit,
        take: &mut dyn FnMut(Note<'_>),
    ) {
        let (mut name, context) = (Vec::new(), self.loaded.context(self.now));
        (self.with_request)(position, &mut |request| {
            self.handle.write_key_name(
                limit,
                request,
                &context,
                &mut Scratch::default(),
                &mut name,
            );
        });
        take(Note::Name { key: charge.key, shown: limit.shown, name: &name });
    }
}

impl Requests {
    /// Those charges of an item that may add to a total without a name, with their positions.
    fn unnamed<'a>(
        &'a self,
        index: usize,
        handle: &'a Handle,
        totals: &'a Totals,
    ) -> impl Iterator<Item = (usize, &'a Charge, &'a Limit)> {
        let costs_as_charged = self.is_check(index) && self.items[index].step.is_none();
        let charges = self.operands(index).charges.iter().enumerate();
        charges.filter_map(move |(position, charge)| {
            let limit = handle.limit(charge.limit).filter(|limit| limit.keep.is_some())?;
            let is_on_standby =
                self.readings(index).get(position).is_some_and(Reading::is_on_standby);
            let may_add = (charge.cost > 0 || !costs_as_charged) && !is_on_standby;
            (may_add && !totals.is_named(charge.key, limit.shown))
                .then_some((position, charge, limit))
        })
    }

    /// Whether an item may add to a total that has no name.
    #[inline]
    pub(super) fn lacks_name(&self, index: usize, loaded: &LoadedPolicy, totals: &Totals) -> bool {
        totals.is_in_use()
            && self.is_charged(index)
            && self.handle(loaded, index).is_some_and(|handle| {
                handle.keeps() && self.unnamed(index, handle, totals).next().is_some()
            })
    }

    /// Passes the notes to `take` that give those totals their names.
    #[cold]
    pub(super) fn name(
        &self,
        index: usize,
        loaded: &LoadedPolicy,
        totals: &Totals,
        now: Now,
        take: &mut dyn FnMut(Note<'_>),
    ) {
        let Some(handle) = self.handle(loaded, index) else { return };
        let with_request: WithRequest<'_> =
            &|position, take| self.with_request(index, Some(position), take);
        let namer = Namer { handle, with_request, loaded, now };
        for (position, charge, limit) in self.unnamed(index, handle, totals) {
            namer.name(position, charge, limit, take);
        }
    }
}

impl Decider {
    /// Counts a check that was decided straight on the table. `limits` has the index in the handle of each
    /// charge's limit.
    #[inline(always)]
    pub(super) fn keep_direct(
        &self,
        charged: Charged<'_>,
        limits: &[u16],
        decision: &Decision,
        loaded: &LoadedPolicy,
    ) {
        let Charged { handle, charges, readings, with_request } = charged;
        let (totals, now) = (self.service.state.totals(), decision.now);
        let second = seconds_of(now.calendar());
        for (position, ((charge, reading), index)) in
            charges.iter().zip(readings).zip(limits).enumerate()
        {
            let units = units_of_check(charge, reading, decision.verdict);
            if let Some(limit) = handle.limits().get(usize::from(*index))
                && limit.keep.is_some()
                && !totals.count_again(charge.key, units, second, limit.shown)
            {
                let namer = Namer { handle, with_request, loaded, now };
                self.keep_first(&namer, position, *charge, limit, units);
            }
        }
    }

    /// Counts a charge that may need a new total, or a name.
    #[cold]
    fn keep_first(
        &self,
        namer: &Namer<'_>,
        position: usize,
        charge: Charge,
        limit: &Limit,
        units: u64,
    ) {
        let (totals, now) = (self.service.state.totals(), namer.now);
        let shown = totals.count_charge(&charge, units, now, self.gate.totals_room);
        if shown.is_some_and(|shown| shown != Some(limit.shown)) {
            namer.name(position, &charge, limit, &mut |note| totals.take_note(note, now));
        }
    }

    /// Names the totals of an item that was performed without the log.
    #[inline(never)]
    pub(super) fn keep(
        &self,
        requests: &Requests,
        index: usize,
        outcome: usize,
        loaded: &LoadedPolicy,
    ) {
        let (service, totals) = (&*self.service, self.service.state.totals());
        let is_local = service.is_in_cluster() && requests.items[index].local.is_some();
        if is_local
            && !matches!(
                requests.outcomes.list[outcome],
                Outcome::Decided(Decision { verdict: Verdict::Deny, .. })
            )
        {
            let now = service.now();
            let is_waived = |charge: &&Charge| {
                requests.when_unavailable(loaded, index, charge) == WhenUnavailable::Allow
            };
            let waived: Vec<Charge> =
                requests.operands(index).charges.iter().filter(is_waived).copied().collect();
            self.note_passed(requests, index, &waived, now);
            requests
                .name(index, loaded, totals, now, &mut |note| service.check.local.lock().owe(note));
        } else if !service.is_in_cluster() && requests.lacks_name(index, loaded, totals) {
            let now = service.now();
            requests.name(index, loaded, totals, now, &mut |note| totals.take_note(note, now));
        }
    }

    /// Notes that an item has passed in a cluster, and that these of its charges are counted nowhere.
    #[cold]
    pub(super) fn note_passed(
        &self,
        requests: &Requests,
        index: usize,
        charges: &[Charge],
        now: Now,
    ) {
        let service = &self.service;
        if service.state.totals().is_in_use() && requests.is_charged(index) {
            service.check.local.lock().note_passed(charges, now);
            service.check.local.wake.notify_one();
        }
    }
}
