//! The calendar windows that an account is in when an operator changes its anchor or zone, and the
//! records of their [transitions](super::transition). The caller finds out what was used.

use tollkeeper_engine::charge::{Charge, LimitId};
use tollkeeper_engine::kinds::{Boundaries, UNLIMITED};
use tollkeeper_engine::quota::Quota;
use tollkeeper_engine::totals::seconds_of;

use super::calendar::{CalendarCache, CalendarWindow, NoWindow};
use super::charge::Context;
use super::handle::Handle;
use super::identities::{Account, Identity};
use super::key::KeyPart;
use super::limit::Limit;
use super::request::{Facts, Recorded};
use super::scratch::Scratch;
use super::transition::{ProratedWindow, Transition};

/// An attribute of an account that gets another value.
#[derive(Clone, Copy, Debug)]
pub struct AttributeChange<'a> {
    /// Name of the account, in normal form.
    pub account: &'a [u8],
    /// Name of the attribute.
    pub attribute: &'a str,
    /// `None` removes the value, so that the default counts.
    pub value: Option<&'a str>,
}

/// The window that an account is in, for all limits with the same period, zone and anchor.
#[derive(Clone, Debug)]
pub struct RunningWindow {
    /// The qualified names of those limits.
    pub limits: Vec<String>,
    /// Charges that read the account's counters.
    pub counters: Vec<Charge>,
    /// The limits whose keys need more than is recorded for the account.
    pub unreadable: Vec<LimitId>,
    window: ProratedWindow,
    earlier: Option<Transition>,
    /// The record of a transition, without its text.
    blank_record: Identity,
}

impl RunningWindow {
    /// When it has opened, and when it ends.
    pub fn boundaries(&self) -> Boundaries {
        self.window.at
    }

    /// When the last window before an earlier change ends, if there was one.
    pub fn earlier_end(&self) -> Option<u32> {
        self.earlier.map(|earlier| earlier.ends_at)
    }

    /// The record of the transition for an account whose last window with usage ends at this
    /// second. It is stored as an [`Identity`], with its text in the place of the tier.
    pub fn record(&self, used_until: u32) -> Identity {
        let transition = if used_until > self.window.at.opens_at {
            Transition::after(self.window)
        } else {
            Transition::since(used_until)
        };
        let mut record = self.blank_record.clone();
        record.account.tier = Some(transition.encode().into());
        record
    }
}

impl Handle {
    /// Whether an attribute of accounts is the anchor or the zone of some limit.
    pub fn moves_windows(&self, attribute: &str) -> bool {
        let Some(slot) = self.slot(attribute) else { return false };
        let mut calendars = self.limits.iter().filter_map(|limit| limit.capacity.calendar.as_ref());
        self.is_of_account(slot as u16) && calendars.any(|calendar| calendar.reads(slot as u16))
    }

    /// The windows that a change would move. `context` has the records before the change.
    pub fn running_windows(
        &self,
        change: AttributeChange<'_>,
        context: &Context<'_>,
        scratch: &mut Scratch,
    ) -> Vec<RunningWindow> {
        let Some(slots) = &self.account else { return Vec::new() };
        let recorded = Recorded { attributes: &slots.attributes, identities: context.identities };
        let slot = self.slot(change.attribute);
        let Some(attribute) = slot.and_then(|slot| recorded.attribute(slot as u16)) else {
            return Vec::new();
        };

        let facts = Facts {
            account_slot: Some(slots.account),
            account: Some(change.account),
            recorded: Some(recorded),
            ..Facts::of_tier(None)
        };
        let value = change.value.map(str::as_bytes).or(attribute.default.as_deref());
        if facts.value(attribute.slot) == value {
            return Vec::new();
        }

        let mut all: Vec<RunningWindow> = Vec::new();
        for limit in &self.limits {
            let calendar =
                limit.capacity.calendar.as_ref().filter(|found| found.reads(attribute.slot));
            let Some(calendar) = calendar else { continue };

            let is_same = |known: &RunningWindow| {
                known.blank_record.attribute == calendar.identity_index_name
            };
            if !all.iter().any(is_same) {
                all.extend(self.running_window(calendar, &facts, context, &mut scratch.calendars));
            }
            if let Some(running) = all.iter_mut().find(|known| is_same(known)) {
                self.add_limit(running, limit, &facts);
            }
        }
        all
    }

    /// `None` if the account's records and the defaults do not make a window.
    fn running_window(
        &self,
        calendar: &CalendarWindow,
        facts: &Facts<'_>,
        context: &Context<'_>,
        cache: &mut CalendarCache,
    ) -> Option<RunningWindow> {
        let now = context.calendar;
        let window = match calendar.at(facts, now, cache) {
            Ok(at) => ProratedWindow::whole(at),
            Err(NoWindow::Displaced) => calendar.in_transition(facts, now, cache)?,
            Err(_) => return None,
        };

        let earlier = calendar.values(facts).ok()?.transition;
        let attribute = facts.recorded?.attribute(calendar.main_slot()?)?;
        let blank_record = Identity {
            api: self.api.clone(),
            attribute: calendar.identity_index_name.clone(),
            value: attribute.hasher.hash(facts.account?).into(),
            // The record outlasts all others of the account, so it must not have its name.
            account: Account { account: "".into(), tier: None },
        };

        Some(RunningWindow {
            limits: Vec::new(),
            counters: Vec::new(),
            unreadable: Vec::new(),
            window,
            earlier: earlier.and_then(|text| Transition::decode(text, seconds_of(now))),
            blank_record,
        })
    }

    fn add_limit(&self, running: &mut RunningWindow, limit: &Limit, facts: &Facts<'_>) {
        let is_recorded = |part: &KeyPart| match part {
            KeyPart::Slot(slot) => facts.account_slot == Some(*slot) || self.is_of_account(*slot),
            _ => false,
        };

        running.limits.push(limit.qualified_name());
        if !limit.keys.parts.iter().all(is_recorded) {
            running.unreadable.push(limit.id);
        } else if let Some(key) = limit.keys.key_for(facts)
            && let Some(calendar) = &limit.capacity.calendar
            && let Ok(quota) = Quota::calendar(UNLIMITED, calendar.period, running.window.at)
        {
            running.counters.push(Charge::new(key, quota, 1, limit.id));
        }
    }
}
