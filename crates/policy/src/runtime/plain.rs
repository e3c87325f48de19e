//! Resolves requests that need nothing but [prepared charges](super::prepared). The table in
//! [`charge`](super::charge) compares this with the other ways.

use tollkeeper_engine::charge::Charge;
use tollkeeper_engine::key::{Key, ValuesHash};
use tollkeeper_engine::kinds::Boundaries;
use tollkeeper_engine::time::UtcTime;

use crate::maxima::KEY_VALUE_BYTES_MAX;

use super::charge::cost_of;
use super::handle::Handle;
use super::limits::Limits;
use super::prepared::Missing;
use super::request::Facts;
use super::scratch::Scratch;

impl Handle {
    /// Does what [`Handle::resolve`] does, in far less time, if all limits are for all requests,
    /// their charges are prepared, and each counts by one attribute or has no counter. No override
    /// may change them. `value` gives the value in a slot, and `calendar` is
    /// [`Context::calendar`](super::charge::Context::calendar).
    ///
    /// `None`: the request needs [`Handle::resolve`]. The caller drops what was appended then.
    #[inline(always)]
    pub fn resolve_plain<'v>(
        &self,
        value: impl Fn(u16) -> Option<&'v [u8]>,
        costs: &[u64],
        calendar: UtcTime,
        scratch: &mut Scratch,
        charges: &mut Vec<Charge>,
        limits: &mut Vec<u16>,
    ) -> Option<()> {
        let is_plain = self.routing.index.has_all_for_known
            && self.routing.router.is_none()
            && self.rules.scopes.is_empty()
            && self.account.is_none()
            && self.slots.declared.is_empty()
            && self.slots.address.is_none();
        if !is_plain {
            return None;
        }

        let tier = match self.tiers.slot {
            Some(slot) => value(slot).map_or(self.tiers.default, |name| self.tiers.index_of(name)),
            None => None,
        };
        let row = self.prepared.of_tier(tier);
        if row.is_empty() || !row.iter().all(|prepared| prepared.is_plain) {
            return None;
        }

        let mut last_hashed: Option<(u16, ValuesHash)> = None;
        for (index, prepared) in row.iter().enumerate() {
            let key = match (prepared.missing, last_hashed) {
                (Missing::Nothing, _) => Key::NONE,
                (_, Some((slot, hash))) if slot == prepared.key_slot => prepared.mask.key(hash),
                _ => {
                    let value = value(prepared.key_slot);
                    let value = value.filter(|value| value.len() <= KEY_VALUE_BYTES_MAX)?;
                    let hash = self.limits.get(index)?.keys.space.hash_one(value);
                    last_hashed = Some((prepared.key_slot, hash));
                    prepared.mask.key(hash)
                }
            };

            let window = match prepared.missing {
                Missing::KeyAndWindow(_) => {
                    Some(self.limits.fixed_window(index, calendar, scratch)?)
                }
                _ => None,
            };

            let amount = costs.get(usize::from(prepared.meter));
            let cost = cost_of(amount, prepared.charge.cost, prepared.default_cost).ok()?;
            prepared.complete(charges, key, cost, window);
            limits.push(index as u16);
        }
        Some(())
    }
}

impl Limits {
    /// The window of a limit whose calendar needs nothing from the request.
    #[inline(never)]
    fn fixed_window(
        &self,
        index: usize,
        now: UtcTime,
        scratch: &mut Scratch,
    ) -> Option<Boundaries> {
        let calendar = self.get(index)?.capacity.calendar.as_ref()?;
        calendar.at(&Facts::of_tier(None), now, &mut scratch.calendars).ok()
    }
}
