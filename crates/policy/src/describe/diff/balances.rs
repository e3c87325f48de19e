//! Reports whether prepaid balances survive a policy change.
//!
//! If `credits` is renamed to `wallet` with `was = "credits"`, then `wallet` inherits the balances.
//! Without `was`, no limit can reach the balances, and they are orphaned.

use crate::compiled::Policy;
use crate::describe::entry::PageSection;

use super::{Change, CounterEffect};

const ORPHANED: &str = "warning: this orphans the limit's balances, so a server that has any \
                        rejects the policy; keep `per` and `meter`, and set `was` on a renamed \
                        limit";

/// Marks each prepaid limit as keeping its balances if a new limit inherits them, and adds a
/// warning otherwise.
pub(super) fn annotate(old: &Policy, new: &Policy, changes: &mut [Change]) {
    for (api, limit) in old.api_limits().filter(|(_, limit)| limit.is_prepaid()) {
        let handle = new.find_handle(api.api(), None);
        let heir = handle.and_then(|handle| {
            handle.limits().iter().find(|next| next.inherits_counters_from(limit))
        });

        for change in changes.iter_mut() {
            if change.api != api.api() || change.section != PageSection::Limit.name() {
                continue;
            }
            let has_old_name = *change.name == *limit.name;
            match heir {
                None if has_old_name => change.details.push(ORPHANED.to_owned()),
                Some(heir) if has_old_name || *change.name == *heir.name => {
                    change.counters = Some(CounterEffect::Kept);
                }
                _ => {}
            }
        }
    }
}
