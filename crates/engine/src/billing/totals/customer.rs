//! The totals of one key.
//!
//! See also [carried units].
//!
//! [carried units]: crate::billing::totals_store::booking

use alloc::boxed::Box;
use alloc::vec::Vec;

use crate::time::{Nanos, Now, Timestamp};

use super::gap::{Gap, Gaps};
use super::series::{Series, SeriesId};
use super::window::Window;
use super::{from_epoch_secs, to_epoch_secs};

/// A customer's list grows by this many totals at a time.
const GROWTH: usize = 4;

/// The most gaps that one total has for itself.
const GAPS_MAX: usize = 16;

// Replicas refuse totals by these sizes, so they must not depend on a compiler.
const METADATA_BYTES: usize = 40;
const GAP_BYTES: usize = 12;
const ORIGINS_BYTES: usize = 40;

/// What one [`Customer`] was charged in one calendar window, kept for billing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Total {
    /// The window.
    pub window: Window,
    /// The units charged, less refunds. They are negative if more was refunded than charged.
    pub units: i64,
}

/// What a total has besides its units. Few totals need this, so it is stored apart from them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TotalMetadata {
    /// The window of the total.
    pub window: Window,
    /// The part of its units that corrects earlier windows.
    pub carried: i64,
    /// The gaps that concern only this customer.
    pub gaps: Gaps<GAPS_MAX>,
    /// Where its units came from and went to.
    pub origins: UnitOrigins,
}

/// What data format 7 has added to a [`TotalMetadata`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UnitOrigins {
    /// The units that were booked for reservations which nobody settled.
    pub estimated: i64,
    /// The corrections of this window that were carried to later ones.
    pub carried_out: i64,
    /// The part of `carried` whose window is known. 0.4.0 did not record it.
    pub traced: i64,
    /// What refunds have taken off a link's total, in a cluster
    /// (`billing/totals_store/posting.rs`).
    pub refunded: i64,
    /// What refunds on its whole chain have taken off the next link, if another follows that.
    pub refunded_next: i64,
}

/// Where totals have put some units.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TotalsPosting {
    /// The window of the total. `None`: the units wait for the customer's next total.
    pub window: Option<Window>,
    /// By how much the total has changed.
    pub units: i64,
    /// Whether the units correct an earlier window.
    pub is_carried: bool,
}

/// One key of a [kept limit](super::RetainedLimit), with its totals.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Customer {
    /// The limit to which the key belongs.
    pub series: SeriesId,
    /// Which parts of the key `name` has, one bit each. `None`: no request has brought a name yet.
    pub name_mask: Option<u16>,
    /// Its name, in the encoding of the policy.
    pub name: Box<[u8]>,
    /// Corrections that came while the current window was not known. They wait for the next total.
    pub pending_corrections: i64,
    /// The cluster time from which charges have gone to its last total.
    pub last_added_at: Timestamp,
    /// The customer's totals, in the order of their windows.
    pub totals: Vec<Total>,
    /// How many customers of its limit were erased before it came. That is a part of the ids of its
    /// totals.
    pub generation: u32,
    /// The remarks on some of the totals, in the order of their windows.
    pub metadata: Box<[TotalMetadata]>,
}

impl Customer {
    /// The memory of a customer without name, totals and remarks, with its share of the free slots
    /// of its page.
    pub const BYTES: u64 = 240;

    /// The memory of one total.
    pub const TOTAL_BYTES: u64 = size_of::<Total>() as u64;

    /// The memory of a customer with this many totals, without name and remarks.
    pub const fn bytes_with(totals: u64) -> u64 {
        Self::BYTES + totals.next_multiple_of(GROWTH as u64) * Self::TOTAL_BYTES
    }

    /// The most that customers of this size grow if each gets one more total.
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

    /// An upper bound of the customer's memory. It is the same on all machines.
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

    /// The units of a window, if it has a total.
    pub fn units(&self, window: Window) -> Option<i64> {
        self.find(window).ok().map(|index| self.totals[index].units)
    }

    /// The part of a window's units that corrects earlier windows.
    pub fn carried(&self, window: Window) -> i64 {
        self.metadata(window).map_or(0, |metadata| metadata.carried)
    }

    /// How many of a window's units are estimates that nobody settled.
    pub fn estimated(&self, window: Window) -> i64 {
        self.metadata(window).map_or(0, |metadata| metadata.origins.estimated)
    }

    pub(crate) fn origins(&self, window: Window) -> UnitOrigins {
        self.metadata(window).map_or_else(UnitOrigins::default, |metadata| metadata.origins)
    }

    /// `None` if the window has no total.
    pub(crate) fn origins_mut(&mut self, window: Window) -> Option<&mut UnitOrigins> {
        self.units(window)?;
        Some(&mut self.metadata_mut(window).origins)
    }

    /// What was used in a window, with its corrections wherever they were booked.
    pub(crate) fn paid_in(&self, window: Window) -> Option<i64> {
        let carried_out = self.metadata(window).map_or(0, |metadata| metadata.origins.carried_out);
        Some(self.units(window)?.saturating_sub(self.carried(window)).saturating_add(carried_out))
    }

    /// The same for all windows after this one.
    pub(crate) fn paid_after(&self, window: Window) -> u64 {
        let later = self.totals.iter().filter(|total| total.window > window);
        let paid = later.filter_map(|total| self.paid_in(total.window));
        paid.fold(0, |sum, units| sum.saturating_add_signed(units.max(0)))
    }

    /// The gaps of a window that concern only this customer.
    pub fn own_gaps(&self, window: Window) -> &[Gap] {
        self.metadata(window).map_or(&[], |metadata| metadata.gaps.all())
    }

    /// All gaps of a window, the earliest first.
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

    /// Inserts a total. If it is the last one, it has the charges from `counts_from` on.
    pub(super) fn insert(&mut self, index: usize, total: Total, counts_from: Timestamp) {
        debug_assert_eq!(self.find(total.window), Err(index), "totals stay in order, one a window");

        let length = self.totals.len();
        self.totals.reserve_exact((length + 1).next_multiple_of(GROWTH) - length);
        self.totals.insert(index, total);
        if index == length {
            self.last_added_at = counts_from;
        }
    }

    /// Gives a window a total, unless it has one.
    pub(crate) fn ensure_total(&mut self, window: Window, now: Now) {
        let Err(index) = self.find(window) else { return };
        // A total that is opened ahead of its window has none of the charges until then.
        let early = from_epoch_secs(window.opens_at) - now.calendar();
        self.insert(index, Total { window, units: 0 }, now.time.after(early));

        if self.pending_corrections != 0 && now.calendar() < from_epoch_secs(window.ends_at) {
            let units = core::mem::take(&mut self.pending_corrections);
            self.post(TotalsPosting { window: Some(window), units, is_carried: true });
        }
    }

    /// Notes that a window is being charged. If the total of a later window was opened early, it
    /// must not seem to have this charge, however long the calendar stands still.
    pub(crate) fn record_charge(&mut self, window: Window, now: Now) {
        let is_last = self.totals.last().is_some_and(|last| last.window == window);
        if !is_last && window.contains(to_epoch_secs(now.calendar())) {
            self.last_added_at = self.last_added_at.max(now.time.after(Nanos::new(1)));
        }
    }

    /// Changes a total, which must exist. Units without a window wait for the next total.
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

    /// Notes that these units of a total are an estimate.
    pub(crate) fn record_estimate(&mut self, window: Window, units: i64) {
        if self.find(window).is_ok() {
            let origins = &mut self.metadata_mut(window).origins;
            origins.estimated = origins.estimated.saturating_add(units);
        }
    }

    /// Notes which window a carried booking corrects.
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

    /// Gives a total a gap.
    pub(crate) fn record_gap(&mut self, window: Window, gap: Gap) {
        self.metadata_mut(window).gaps.insert(Gap { span: gap.span.clamp_to(window), ..gap });
    }

    /// The window of the total that has this second.
    pub(crate) fn window_at(&self, second: u32) -> Option<Window> {
        self.totals.iter().map(|total| total.window).rfind(|window| window.contains(second))
    }

    /// The window of a charge. `earliest` is its second, or an earlier one if wall time has
    /// skipped.
    pub(crate) fn window_of_charge(&self, charged_at: Timestamp, earliest: u32) -> Option<Window> {
        if charged_at >= self.last_added_at {
            self.totals.last().map(|total| total.window)
        } else {
            self.window_at(earliest)
        }
    }

    /// Removes the totals whose windows ended before this second.
    pub(crate) fn prune_before(&mut self, second: u32) {
        self.totals.retain(|total| total.window.ends_at >= second);
        self.totals.shrink_to(self.totals.len().next_multiple_of(GROWTH));
        let entries = core::mem::take(&mut self.metadata).into_iter();
        self.metadata = entries.filter(|metadata| metadata.window.ends_at >= second).collect();
    }
}
