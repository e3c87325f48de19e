//! Gaps: periods in which a total may differ from what was served.
//!
//! Each gap has a cause, which determines whether the total may be too low, too high or either. The
//! number of gaps is bounded by merging them. Merging can widen a gap, but never loses one.

use alloc::vec::Vec;

use super::window::Window;

/// Gaps with the same cause are merged if they are at most this far apart.
const MERGE_DISTANCE_SECS: u32 = 60;

/// A range of Unix seconds that includes both ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Span {
    pub from: u32,
    pub to: u32,
}

impl Span {
    pub const fn at(second: u32) -> Self {
        Self { from: second, to: second }
    }

    pub fn from_window(window: Window) -> Self {
        Self { from: window.opens_at, to: window.ends_at.saturating_sub(1).max(window.opens_at) }
    }

    /// Returns the smallest span that covers both spans.
    pub fn union(self, other: Self) -> Self {
        Self { from: self.from.min(other.from), to: self.to.max(other.to) }
    }

    pub fn covers(self, other: Self) -> bool {
        self.union(other) == self
    }

    pub fn intersect(self, window: Window) -> Option<Self> {
        (self.from < window.ends_at && self.to >= window.opens_at).then(|| self.clamp_to(window))
    }

    /// Moves both ends into `window`, even if the span lies entirely outside the window.
    pub fn clamp_to(self, window: Window) -> Self {
        let Self { from, to } = Self::from_window(window);
        Self { from: self.from.clamp(from, to), to: self.to.clamp(from, to) }
    }
}

/// The reason for a gap. The discriminants are stored in snapshots and the log.
/// `docs/reference/billing.md#causes-of-gaps` explains each cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum GapCause {
    /// The gap comes from format 5, which records no causes.
    Unknown = 0,
    /// [`Self::NoCapacity`] before format 7. It may also represent a missed refund.
    OldNoCapacity = 1,
    /// A share holder was lost, and may have admitted units that it never flushed.
    WriteOff = 2,
    /// An earlier state was restored, such as a backup or the previous snapshot.
    Restore = 3,
    /// A standalone node crashed, and lost the changes since its last snapshot.
    Crash = 4,
    /// [`Self::Off`] before format 7. It may also represent a missed refund.
    OldOff = 5,
    /// [`Self::Shadow`] before format 7. The link may also have paid instead of earlier links.
    OldShadow = 6,
    /// The limit had no `keep`.
    NotKept = 7,
    /// [`Self::Uncounted`] before format 7. The log may have charged a later window instead.
    OldUncounted = 8,
    /// A node could not reconcile its responses with the log.
    InDoubt = 9,
    /// A node exited with deferred writes, or was removed while it may have had some.
    NodeLost = 10,
    /// The limit counted a different meter for part of the window.
    OtherMeter = 11,
    /// An allowed request may not have been charged.
    MaybeUncharged = 12,
    /// A denied request may have been charged and not refunded.
    MaybeUnrefunded = 13,
    /// There was no memory for the total or its counter.
    NoCapacity = 14,
    /// Requests passed while the limit was off.
    Off = 15,
    /// Requests passed that a limit in shadow mode would have denied.
    Shadow = 16,
    /// Requests passed that will never be charged through the log.
    Uncounted = 17,
    /// The limit lost its `keep` during the window, so a refund of earlier units may have gone
    /// elsewhere. Derived from [`Self::NotKept`] on read, and never stored.
    NoLongerKept = 18,
}

/// The direction in which a total with a gap may be wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GapDirection {
    /// Units may be missing, so any error in the bill favours the customer.
    TooLow,
    TooHigh,
    Both,
}

impl GapDirection {
    /// Returns the combined direction of `gaps`, or `None` if there are no gaps.
    pub fn from_gaps(gaps: &[Gap]) -> Option<Self> {
        let directions = gaps.iter().map(|gap| gap.cause.direction());
        directions.reduce(|one, other| if one == other { one } else { Self::Both })
    }

    pub const fn name(self) -> &'static str {
        match self {
            Self::TooLow => "too_low",
            Self::TooHigh => "too_high",
            Self::Both => "both",
        }
    }
}

impl GapCause {
    /// Every cause with its exported name, indexed by discriminant.
    pub const ALL: [(Self, &'static str); 19] = [
        (Self::Unknown, "unknown"),
        (Self::OldNoCapacity, "no_room"),
        (Self::WriteOff, "write_off"),
        (Self::Restore, "restore"),
        (Self::Crash, "crash"),
        (Self::OldOff, "off"),
        (Self::OldShadow, "shadow"),
        (Self::NotKept, "not_kept"),
        (Self::OldUncounted, "uncounted"),
        (Self::InDoubt, "in_doubt"),
        (Self::NodeLost, "node_lost"),
        (Self::OtherMeter, "other_meter"),
        (Self::MaybeUncharged, "in_doubt"),
        (Self::MaybeUnrefunded, "in_doubt"),
        (Self::NoCapacity, "no_room"),
        (Self::Off, "off"),
        (Self::Shadow, "shadow"),
        (Self::Uncounted, "uncounted"),
        (Self::NoLongerKept, "not_kept"),
    ];

    /// Returns how a total may be wrong. Any cause that can lose a refund can make a total too
    /// high.
    pub const fn direction(self) -> GapDirection {
        match self {
            Self::NoCapacity
            | Self::WriteOff
            | Self::Off
            | Self::Shadow
            | Self::NotKept
            | Self::Uncounted
            | Self::MaybeUncharged => GapDirection::TooLow,
            Self::MaybeUnrefunded => GapDirection::TooHigh,
            Self::Unknown
            | Self::Restore
            | Self::Crash
            | Self::InDoubt
            | Self::NodeLost
            | Self::NoLongerKept
            | Self::OldNoCapacity
            | Self::OldOff
            | Self::OldShadow
            | Self::OldUncounted
            | Self::OtherMeter => GapDirection::Both,
        }
    }

    /// Returns the closest cause that format 6 can store.
    pub(crate) fn in_format_6(self) -> Self {
        match self {
            Self::MaybeUncharged | Self::MaybeUnrefunded => Self::InDoubt,
            _ => self.legacy_form().unwrap_or(self),
        }
    }

    /// Returns the cause's form before format 7, which does not guarantee that the total is only
    /// too low.
    pub(super) const fn legacy_form(self) -> Option<Self> {
        match self {
            Self::NoCapacity => Some(Self::OldNoCapacity),
            Self::Off => Some(Self::OldOff),
            Self::Shadow => Some(Self::OldShadow),
            Self::Uncounted => Some(Self::OldUncounted),
            _ => None,
        }
    }

    /// Returns the cause whose legacy form is `self`, if there is one.
    pub(super) fn current_form(self) -> Option<Self> {
        Self::ALL
            .into_iter()
            .map(|(cause, _)| cause)
            .find(|cause| cause.legacy_form() == Some(self))
    }

    pub const fn name(self) -> &'static str {
        let (_, name) = Self::ALL[self as usize];
        name
    }
}

/// A period in which a total may be wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Gap {
    pub cause: GapCause,
    pub span: Span,
}

impl Gap {
    pub fn intersect(self, window: Window) -> Option<Self> {
        self.span.intersect(window).map(|span| Self { span, ..self })
    }
}

/// A set of gaps, sorted by cause and then by time. Gaps with the same cause are disjoint.
///
/// The set exceeds `MAX` gaps only if all its gaps have different causes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Gaps<const MAX: usize>(Vec<Gap>);

impl<const MAX: usize> Gaps<MAX> {
    pub fn all(&self) -> &[Gap] {
        &self.0
    }

    /// Returns the parts of the gaps that lie within `window`.
    pub fn within(&self, window: Window) -> impl Iterator<Item = Gap> {
        self.0.iter().filter_map(move |gap| gap.intersect(window))
    }

    /// Inserts a gap, and merges it with nearby gaps that have the same cause. If there are then
    /// more than `MAX` gaps, the two closest with the same cause are merged.
    pub fn insert(&mut self, Gap { cause, span }: Gap) {
        let near_from = (cause, span.from.saturating_sub(MERGE_DISTANCE_SECS));
        let near_to = (cause, span.to.saturating_add(MERGE_DISTANCE_SECS));
        let first = self.0.partition_point(|known| (known.cause, known.span.to) < near_from);
        let end = self.0.partition_point(|known| (known.cause, known.span.from) <= near_to);
        let span =
            self.0.drain(first..end.max(first)).map(|known| known.span).fold(span, Span::union);
        self.0.insert(first, Gap { cause, span });

        if self.0.len() > MAX {
            self.merge_nearest();
        }
        debug_assert!(
            self.0.len() <= MAX.max(GapCause::ALL.len()),
            "two gaps of one cause could be joined"
        );
    }

    fn merge_nearest(&mut self) {
        let pairs = self.0.array_windows().enumerate();
        let nearest = pairs
            .filter(|(_, [earlier, later])| earlier.cause == later.cause)
            .min_by_key(|(_, [earlier, later])| later.span.from.saturating_sub(earlier.span.to));
        if let Some((index, _)) = nearest {
            let later = self.0.remove(index + 1);
            self.0[index].span.to = later.span.to;
        }
    }

    /// Drops the gaps that ended before `second`.
    pub(crate) fn prune_before(&mut self, second: u32) {
        self.0.retain(|gap| gap.span.to >= second);
    }
}

impl<const MAX: usize> FromIterator<Gap> for Gaps<MAX> {
    fn from_iter<I: IntoIterator<Item = Gap>>(unmerged: I) -> Self {
        let mut gaps = Self::default();
        for gap in unmerged {
            gaps.insert(gap);
        }
        gaps
    }
}
