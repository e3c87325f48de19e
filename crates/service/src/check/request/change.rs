//! Describes changes to counters, for responses and the audit log.

use tollkeeper_engine::billing::adjustment::LimitAdjustment;
use tollkeeper_engine::charge::Amend;
use tollkeeper_engine::decision::Reading;
use tollkeeper_engine::kinds::CounterStorage;
use tollkeeper_policy::{Handle, Limit, SlotUse, printable_quoted, short_hash};

use crate::observe::audit::ChangeText;
use crate::{Author, LoadedPolicy};

use super::{ItemStage, ItemView, Operation};

/// Attribute values are truncated to this length in the audit log.
const VALUE_BYTES_MAX: usize = 128;

impl<'a> ItemView<'a> {
    /// Returns how an adjustment changed each limit, or `None` unless the item is an applied
    /// adjustment. A replay returns the changes of the first attempt.
    pub fn changes(self, handle: &Handle) -> Option<Vec<(&Limit, LimitAdjustment)>> {
        let Operation::Amend { amend, .. } = self.operation else {
            return None;
        };
        let ItemStage::Counted(outcome) = *self.stage() else {
            return None;
        };
        let charges = self.charges();
        let with_limit = |limit_adjustment: &LimitAdjustment| {
            let charge =
                charges.iter().find(|charge| charge.key.short() == limit_adjustment.key)?;
            Some((handle.limit(charge.limit)?, *limit_adjustment))
        };
        amend
            .is_adjustment()
            .then(|| self.requests.outcomes.adjustments(outcome).filter_map(with_limit).collect())
    }

    /// Returns the author if the item is audited. Checks and reports are not.
    pub(crate) fn author(self) -> Option<&'a Author> {
        match self.operation {
            Operation::Amend { amend: Amend::AddCost, .. } => None,
            Operation::Amend { .. } | Operation::AmendInline(..) => {
                self.requests.changes.author.as_ref()
            }
            _ => None,
        }
    }
}

/// Describes the counters that `item` changed, before and after.
///
/// `outcome` is `None` if the cluster did not respond, in which case the change is in doubt.
pub(crate) fn describe_change(
    item: ItemView<'_>,
    loaded: &LoadedPolicy,
    outcome: Option<usize>,
) -> ChangeText {
    let before = item.requests.changes.before.iter().rfind(|(index, _)| *index == item.index);
    let before = before.map(|(_, outcome)| item.requests.outcomes.readings(*outcome));
    let after = outcome.map(|outcome| item.requests.outcomes.readings(outcome));
    let operation = item.operation();
    let what = match *operation {
        Operation::Amend { part, limit, windows, .. } => {
            describe_counters(item, loaded, part, limit, windows)
        }
        _ => "counter of an inline limit".to_owned(),
    };

    ChangeText {
        what,
        before: describe_state(before, operation),
        after: describe_state(after, operation),
    }
}

fn describe_state(readings: Option<&[Reading]>, operation: &Operation) -> String {
    match (readings, operation) {
        (None, _) => "unknown, because the cluster did not answer".to_owned(),
        // A client may reset an inline counter without stating its quota.
        (Some(readings), Operation::AmendInline(Amend::Set(0), _)) => {
            let is_unused = readings.iter().all(|reading| reading.fill.is_fresh());
            if is_unused { "unused" } else { "used" }.to_owned()
        }
        (Some(readings), _) => describe_remaining(readings),
    }
}

/// Names a part's counters by its attributes.
///
/// Values may be secret or personal, so only those that the policy allows in logs are shown. Of the
/// others, a method or path that only routing needs is omitted, and the rest are hashed.
fn describe_counters(
    item: ItemView<'_>,
    loaded: &LoadedPolicy,
    part: usize,
    limit: Option<u16>,
    windows: u8,
) -> String {
    let inputs = &item.requests.inputs;
    let part = &inputs.parts[part];
    let Some(handle) = item.handle(loaded) else { return String::new() };
    let limit = limit.and_then(|limit| handle.limits().get(usize::from(limit)));
    let limit = match limit {
        None => String::new(),
        Some(limit) if windows > 1 => format!(".{}", limit.name),
        Some(limit) => format!(".{}", limit.qualified_name()),
    };

    let mut text = format!("counters of {}{limit}", handle.api());
    part.values(&inputs.text).with_slots(|values| {
        for (index, (slot, value)) in handle.slots().iter().zip(values).enumerate() {
            let Some(value) = value else { continue };
            if handle.slots().logged().any(|logged| logged == index) {
                let shown = String::from_utf8_lossy(&value[..value.len().min(VALUE_BYTES_MAX)]);
                text += &format!(" {}={}", slot.name, printable_quoted(&shown));
            } else if slot.slot_use != SlotUse::Route {
                let hash = loaded.policy.identity_hash(handle.api(), &slot.name, value);
                text += &format!(" {} {}", slot.name, short_hash(&hash));
            }
        }
    });
    text
}

fn describe_remaining(readings: &[Reading]) -> String {
    let counters =
        readings.iter().filter(|reading| reading.quota.storage() != CounterStorage::None);
    let counters =
        counters.map(|reading| format!("{} of {} left", reading.remaining(), reading.limit()));
    counters.collect::<Vec<_>>().join(", ")
}
