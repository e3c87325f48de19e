//! The totals of one key, and their memory accounting.

use alloc::boxed::Box;
use alloc::vec::Vec;

use crate::time::{Nanos, Now, Timestamp};

use super::gap::{Gap, Gaps};
use super::series::{Series, SeriesId};
use super::window::Window;
use super::{from_epoch_secs, to_epoch_secs};

/// A customer's vector of totals grows by this many entries at a time.
const GROWTH: usize = 4;

/// The number of gaps per total above which gaps are merged.
const GAPS_MAX: usize = 16;

// Replicas refuse totals based on these sizes, so the sizes must not depend on the compiler.
const METADATA_BYTES: usize = 40;
const GAP_BYTES: usize = 12;
const ORIGINS_BYTES: usize = 40;

/// A customer's usage in one window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Total {
    pub window: Window,
    /// Net of refunds, and including carried units, so the value can be negative.
    pub units: i64,
}

/// The rarely used fields of a [`Total`], stored separately to keep totals small.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TotalMetadata {
    pub window: Window,
    /// The part of the total that corrects earlier windows.
    pub carried: i64,
    /// Gaps that affect only this customer.
    pub gaps: Gaps<GAPS_MAX>,
    pub origins: UnitOrigins,
}

/// A breakdown of where a total's units came from. Requires format 7.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UnitOrigins {
    /// Units of unsettled reservations that were charged at their estimates.
    pub estimated: i64,
    /// Corrections of this window that were carried to a later total.
    pub carried_out: i64,
    /// The part of [`TotalMetadata::carried`] whose original window is known. Release 0.4.0 did not
    /// record that window.
    pub traced: i64,
    /// Units refunded to this link of a chain. Recorded only in a cluster.
    pub refunded: i64,
    /// Units of refunds that passed over a later link, and that `refunded` does not show. The first
    /// link records the units that the middle link took. From format 8 on, each link also records
    /// its units that were carried, or that exceeded what its balance had paid.
    pub refunded_next: i64,
}

/// A record of where units were added to a customer's totals.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TotalsPosting {
    /// `None` if the units went to [`Customer::pending_corrections`].
    pub window: Option<Window>,
    pub units: i64,
    /// Whether the units belong to a window other than `window`.
    pub is_carried: bool,
}

/// The totals of one key in a series.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Customer {
    pub series: SeriesId,
    /// One bit for each part of the key that `name` includes. `None` until the name is recorded.
    pub name_mask: Option<u16>,
    /// The name, in the policy crate's encoding.
    pub name: Box<[u8]>,
    /// Corrections that arrived while the current window was unknown. They go to the next total.
    pub pending_corrections: i64,
    /// The cluster time from which all charges went to the last total.
    pub last_added_at: Timestamp,
    /// Sorted by window, with at most one total per window.
    pub totals: Vec<Total>,
    /// The series' erasure count when this customer was created. It is part of row ids, so an
    /// erased customer who returns gets new ids.
    pub generation: u32,
    /// Sorted by window. Most totals have no entry.
    pub metadata: Box<[TotalMetadata]>,
}

impl Customer {
    /// The memory accounted to a customer, including its part of the page's free slots, but
    /// excluding its name, totals and metadata.
    pub const BYTES: u64 = 240;

    pub const TOTAL_BYTES: u64 = size_of::<Total>() as u64;

    /// Returns the memory accounted to an unnamed customer with this many totals.
    pub const fn bytes_with(totals: u64) -> u64 {
        Self::BYTES + totals.next_multiple_of(GROWTH as u64) * Self::TOTAL_BYTES
    }

    /// Returns the maximum growth of customers that occupy `bytes`, if each gets one more total.
    pub const fn growth_max(bytes: u64) -> u64 {
        bytes / Self::bytes_with(1) * GROWTH as u64 * Self::TOTAL_BYTES
    }

    pub(crate) fn new(series: SeriesId, generation: u32) -> Self {
        Self {
            series,
            name_mask: None,
            name: Box::default(),
            pending_corrections: 0,
            last_added_at: Timestamp::default(),
            totals: Vec::new(),
            generation,
            metadata: Box::default(),
        }
    }

    /// Returns an upper bound on the customer's memory, which is the same on all replicas.
    pub fn bytes(&self) -> u64 {
        let totals = self.totals.len().next_multiple_of(GROWTH) as u64;
        let gaps: usize =
            self.metadata.iter().map(|metadata| 2 * metadata.gaps.all().len() + 2).sum();
        let origins =
            self.metadata.iter().filter(|metadata| metadata.origins != UnitOrigins::default());
        let metadata_bytes = self.metadata.len() * METADATA_BYTES
            + gaps * GAP_BYTES
            + origins.count() * ORIGINS_BYTES;
        Self::BYTES + (self.name.len() + metadata_bytes) as u64 + totals * Self::TOTAL_BYTES
    }

    pub fn units(&self, window: Window) -> Option<i64> {
        self.find(window).ok().map(|index| self.totals[index].units)
    }

    pub fn carried(&self, window: Window) -> i64 {
        self.metadata(window).map_or(0, |metadata| metadata.carried)
    }

    pub fn estimated(&self, window: Window) -> i64 {
        self.metadata(window).map_or(0, |metadata| metadata.origins.estimated)
    }

    pub(crate) fn origins(&self, window: Window) -> UnitOrigins {
        self.metadata(window).map_or_else(UnitOrigins::default, |metadata| metadata.origins)
    }

    /// Returns `None` if there is no total for `window`.
    pub(crate) fn origins_mut(&mut self, window: Window) -> Option<&mut UnitOrigins> {
        self.units(window)?;
        Some(&mut self.metadata_mut(window).origins)
    }

    /// Returns the units that belong to `window`, with carried corrections moved back to their
    /// original windows. Returns `None` if there is no such total.
    pub(crate) fn paid_in(&self, window: Window) -> Option<i64> {
        let carried_out = self.metadata(window).map_or(0, |metadata| metadata.origins.carried_out);
        Some(self.units(window)?.saturating_sub(self.carried(window)).saturating_add(carried_out))
    }

    /// Returns the sum of the units paid in windows after `window`.
    pub(crate) fn paid_after(&self, window: Window) -> u64 {
        let later = self.totals.iter().filter(|total| total.window > window);
        let paid = later.filter_map(|total| self.paid_in(total.window));
        paid.fold(0, |sum, units| sum.saturating_add_signed(units.max(0)))
    }

    /// Returns the total's gaps, excluding the gaps of the whole series.
    pub fn own_gaps(&self, window: Window) -> &[Gap] {
        self.metadata(window).map_or(&[], |metadata| metadata.gaps.all())
    }

    /// Returns the total's own gaps merged with those of `series`, in time order.
    pub fn gaps(&self, window: Window, series: &Series) -> Vec<Gap> {
        let unmerged = series.gaps(window).chain(self.own_gaps(window).iter().copied());
        let mut gaps = unmerged.collect::<Gaps<{ 2 * GAPS_MAX }>>().all().to_vec();
        gaps.sort_by_key(|gap| gap.span);
        gaps
    }

    fn find(&self, window: Window) -> Result<usize, usize> {
        self.totals.binary_search_by_key(&window, |total| total.window)
    }

    fn metadata(&self, window: Window) -> Option<&TotalMetadata> {
        let index = self.metadata.binary_search_by_key(&window, |metadata| metadata.window).ok()?;
        Some(&self.metadata[index])
    }

    fn metadata_mut(&mut self, window: Window) -> &mut TotalMetadata {
        let searched = self.metadata.binary_search_by_key(&window, |metadata| metadata.window);
        if let Err(index) = searched {
            let mut entries = core::mem::take(&mut self.metadata).into_vec();
            let origins = UnitOrigins::default();
            entries.insert(
                index,
                TotalMetadata { window, carried: 0, gaps: Gaps::default(), origins },
            );
            self.metadata = entries.into();
        }

        let (Ok(index) | Err(index)) = searched;
        &mut self.metadata[index]
    }

    /// Inserts `total` at its sorted position, `index`. If it becomes the last total, it has all
    /// charges from `counts_from` on.
    pub(super) fn insert(&mut self, index: usize, total: Total, counts_from: Timestamp) {
        debug_assert_eq!(self.find(total.window), Err(index), "totals stay in order, one a window");

        let length = self.totals.len();
        self.totals.reserve_exact((length + 1).next_multiple_of(GROWTH) - length);
        self.totals.insert(index, total);
        if index == length {
            self.last_added_at = counts_from;
        }
    }

    /// Creates the total for `window` if it is missing. A new total receives the pending
    /// corrections, unless its window has ended.
    pub(crate) fn ensure_total(&mut self, window: Window, now: Now) {
        let Err(index) = self.find(window) else { return };
        // A total that is created early gets no charges until its window opens.
        let early = from_epoch_secs(window.opens_at) - now.calendar();
        self.insert(index, Total { window, units: 0 }, now.time.after(early));

        if self.pending_corrections != 0 && now.calendar() < from_epoch_secs(window.ends_at) {
            let units = core::mem::take(&mut self.pending_corrections);
            self.post(TotalsPosting { window: Some(window), units, is_carried: true });
        }
    }

    /// Records a charge to `window`. If a later total was created early, this keeps a refund of the
    /// charge from going to that total, however long calendar time is paused.
    pub(crate) fn record_charge(&mut self, window: Window, now: Now) {
        let is_last = self.totals.last().is_some_and(|last| last.window == window);
        if !is_last && window.contains(to_epoch_secs(now.calendar())) {
            self.last_added_at = self.last_added_at.max(now.time.after(Nanos::new(1)));
        }
    }

    /// Adds the posting's units. If the posting names a window, its total must exist.
    pub(crate) fn post(&mut self, TotalsPosting { window, units, is_carried }: TotalsPosting) {
        let Some((window, index)) =
            window.and_then(|window| Some((window, self.find(window).ok()?)))
        else {
            debug_assert_eq!(window, None);
            self.pending_corrections = self.pending_corrections.saturating_add(units);
            return;
        };

        self.totals[index].units = self.totals[index].units.saturating_add(units);
        if is_carried {
            let metadata = self.metadata_mut(window);
            metadata.carried = metadata.carried.saturating_add(units);
        }
    }

    pub(crate) fn record_estimate(&mut self, window: Window, units: i64) {
        if self.find(window).is_ok() {
            let origins = &mut self.metadata_mut(window).origins;
            origins.estimated = origins.estimated.saturating_add(units);
        }
    }

    /// Records that the carried `posting` belongs to the window `corrected`.
    pub(crate) fn record_carry_origin(
        &mut self,
        posting: TotalsPosting,
        corrected: Option<Window>,
    ) {
        let Some(window) = posting.window else { return };
        let origins = &mut self.metadata_mut(window).origins;
        origins.traced = origins.traced.saturating_add(posting.units);

        if let Some(corrected) = corrected.filter(|corrected| self.find(*corrected).is_ok()) {
            let origins = &mut self.metadata_mut(corrected).origins;
            origins.carried_out = origins.carried_out.saturating_add(posting.units);
        }
    }

    pub(crate) fn record_gap(&mut self, window: Window, gap: Gap) {
        self.metadata_mut(window).gaps.insert(Gap { span: gap.span.clamp_to(window), ..gap });
    }

    /// Returns the window of the latest total that contains `second`.
    pub(crate) fn window_at(&self, second: u32) -> Option<Window> {
        self.totals.iter().map(|total| total.window).rfind(|window| window.contains(second))
    }

    /// Returns the window of the total that received a charge at `charged_at`. `earliest` is the
    /// charge's calendar time, or an earlier time if wall time was stepped.
    pub(crate) fn window_of_charge(&self, charged_at: Timestamp, earliest: u32) -> Option<Window> {
        if charged_at >= self.last_added_at {
            self.totals.last().map(|total| total.window)
        } else {
            self.window_at(earliest)
        }
    }

    /// Drops the totals whose windows ended before `second`.
    pub(crate) fn prune_before(&mut self, second: u32) {
        self.totals.retain(|total| total.window.ends_at >= second);
        self.totals.shrink_to(self.totals.len().next_multiple_of(GROWTH));
        let entries = core::mem::take(&mut self.metadata).into_iter();
        self.metadata = entries.filter(|metadata| metadata.window.ends_at >= second).collect();
    }
}
