//! Prefetches the customers and totals that a batch of checks will use.
//!
//! Adding to a total misses the cache on the customer, and then on the customer's list of totals.
//! The CPU cannot overlap the misses of different checks by itself, because locking a page waits for
//! all earlier loads. So each pass here first collects the addresses for several charges, and then
//! prefetches them together, with no lock in between.

use core::ptr::from_ref;

use smallvec::SmallVec;

use crate::billing::totals::page_of;
use crate::charge::Charge;
use crate::table::prefetch;

use super::Totals;

/// The number of charges whose cache misses overlap.
const STEP: usize = 32;

impl Totals {
    /// Prefetches what [`Self::is_named`] reads for `charges`.
    #[inline]
    pub fn prefetch_customers(&self, charges: &[Charge]) {
        for step in self.prefetch_steps(charges) {
            self.prefetch_entries(step);
        }
    }

    /// Prefetches what adding `charges` to their current totals reads and writes.
    #[inline]
    pub fn prefetch_totals(&self, charges: &[Charge]) {
        self.prefetch_customers(charges);
        for step in self.prefetch_steps(charges) {
            self.prefetch_last_totals(step);
        }
    }

    /// Splits `charges` into steps. Returns none if no totals are kept, or if there are too few
    /// charges to benefit.
    #[inline]
    fn prefetch_steps<'c>(&self, charges: &'c [Charge]) -> impl Iterator<Item = &'c [Charge]> {
        let is_worthwhile = self.is_in_use() && charges.len() >= STEP / 4;
        if is_worthwhile { charges } else { &[] }.chunks(STEP)
    }

    #[inline(never)]
    fn prefetch_entries(&self, step: &[Charge]) {
        let mut addresses = SmallVec::<[*const u8; 3], STEP>::new();
        for charge in step.iter().filter(|charge| self.series_of(charge.limit).is_some()) {
            if let Some(page) = &*self.lock_page(page_of(charge.key))
                && let Some((key, customer)) = page.probable_entry(&charge.key)
            {
                addresses.push([
                    from_ref(key).cast(),
                    from_ref(&customer.name_mask).cast(),
                    from_ref(&customer.totals).cast(),
                ]);
            }
        }
        for address in addresses.as_flattened() {
            prefetch(*address);
        }
    }

    #[inline(never)]
    fn prefetch_last_totals(&self, step: &[Charge]) {
        let mut addresses = SmallVec::<_, STEP>::new();
        for charge in step.iter().filter(|charge| self.series_of(charge.limit).is_some()) {
            let last = self.with_customer(charge.key, |known| known.totals.last().map(from_ref));
            if let Some(Some(last)) = last {
                addresses.push(last);
            }
        }
        for address in &addresses {
            prefetch(*address);
        }
    }
}
