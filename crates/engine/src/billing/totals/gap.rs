//! Gaps: times at which [totals] may differ from what callers were told, each with its cause.
//!
//! [totals]: crate::billing::totals::Total

use alloc::vec::Vec;

use super::window::Window;

/// Gaps of one cause are merged if they are at most this many seconds apart.
const MERGE_DISTANCE_SECS: u32 = 60;

/// A span of time, in seconds since the epoch. Both of its ends belong to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Span {
    /// Its first second.
    pub from: u32,
    /// Its last second.
    pub to: u32,
}

impl Span {
    /// One second.
    pub const fn at(second: u32) -> Self {
        Self { from: second, to: second }
    }

    /// All seconds of a window.
    pub fn from_window(window: Window) -> Self {
        Self { from: window.opens_at, to: window.ends_at.saturating_sub(1).max(window.opens_at) }
    }

    /// The shortest span that has both.
    pub fn union(self, other: Self) -> Self {
        Self { from: self.from.min(other.from), to: self.to.max(other.to) }
    }

    /// Whether it has all seconds of another.
    pub fn covers(self, other: Self) -> bool {
        self.union(other) == self
    }

    /// Its part in a window, if it has one.
    pub fn intersect(self, window: Window) -> Option<Self> {
        (self.from < window.ends_at && self.to >= window.opens_at).then(|| self.clamp_to(window))
    }

    /// The part of the span in a window, or else the nearest second of the window.
    pub fn clamp_to(self, window: Window) -> Self {
        let Self { from, to } = Self::from_window(window);
        Self { from: self.from.clamp(from, to), to: self.to.clamp(from, to) }
    }
}

/// Why there is a gap. Logs and snapshots have these numbers, and `docs/guides/history.md` explains
/// each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum GapCause {
    /// 0.3.0 has marked the window, and has recorded no cause.
    Unknown = 0,
    /// [`GapCause::NoCapacity`] before data format 7. It may also stand for a missed refund.
    OldNoCapacity = 1,
    /// A node that answered from memory was written off.
    WriteOff = 2,
    /// An earlier state was restored.
    Restore = 3,
    /// A single node has crashed.
    Crash = 4,
    /// [`GapCause::Off`] before data format 7. It may also stand for a missed refund.
    OldOff = 5,
    /// [`GapCause::Shadow`] before data format 7. The link may have paid in place of earlier ones.
    OldShadow = 6,
    /// The limit had no `keep`.
    NotKept = 7,
    /// [`GapCause::Uncounted`] before data format 7. The log may have charged a later window.
    OldUncounted = 8,
    /// A node could not make the log agree with its answers.
    InDoubt = 9,
    /// A node ended while it owed the log, or was removed while it may have.
    NodeLost = 10,
    /// The limit counted another meter than the one of the row.
    OtherMeter = 11,
    /// As [`GapCause::InDoubt`], for an allowed request that the log may not have charged.
    MaybeUncharged = 12,
    /// As [`GapCause::InDoubt`], for a denied request that the log may have charged.
    MaybeUnrefunded = 13,
    /// There was no memory for a total or its counter.
    NoCapacity = 14,
    /// Requests passed while the limit was off.
    Off = 15,
    /// Requests passed that a limit in shadow mode would have denied.
    Shadow = 16,
    /// Requests passed that the log will never be charged for.
    Uncounted = 17,
    /// As [`GapCause::NotKept`], in a window that had `keep` before. A refund of those earlier units
    /// may have gone elsewhere. It is derived from that cause, and never stored.
    NoLongerKept = 18,
}

/// How a total may differ from what callers were told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GapDirection {
    /// It may lack units, so a bill can only favour the customer.
    TooLow,
    /// It may have too many units.
    TooHigh,
    /// It may be too low or too high.
    Both,
}

impl GapDirection {
    /// The direction of a total with these gaps. `None`: there are none.
    pub fn from_gaps(gaps: &[Gap]) -> Option<Self> {
        let directions = gaps.iter().map(|gap| gap.cause.direction());
        directions.reduce(|one, other| if one == other { one } else { Self::Both })
    }

    /// Its word in exports.
    pub const fn name(self) -> &'static str {
        match self {
            Self::TooLow => "too_low",
            Self::TooHigh => "too_high",
            Self::Both => "both",
        }
    }
}

impl GapCause {
    /// All causes with their words in exports, in the order of their numbers.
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

    /// How its gap may have changed a total. Whatever can lose a refund can make one too high.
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

    /// The cause that stands for it in data format 6.
    pub(crate) fn in_format_6(self) -> Self {
        match self {
            Self::MaybeUncharged | Self::MaybeUnrefunded => Self::InDoubt,
            _ => self.legacy_form().unwrap_or(self),
        }
    }

    /// Its form before data format 7, which does not promise that a total is only too low.
    pub(super) const fn legacy_form(self) -> Option<Self> {
        match self {
            Self::NoCapacity => Some(Self::OldNoCapacity),
            Self::Off => Some(Self::OldOff),
            Self::Shadow => Some(Self::OldShadow),
            Self::Uncounted => Some(Self::OldUncounted),
            _ => None,
        }
    }

    /// The cause of which it is the [older](GapCause::legacy_form) form.
    pub(super) fn current_form(self) -> Option<Self> {
        Self::ALL
            .into_iter()
            .map(|(cause, _)| cause)
            .find(|cause| cause.legacy_form() == Some(self))
    }

    /// Its word in exports.
    pub const fn name(self) -> &'static str {
        let (_, name) = Self::ALL[self as usize];
        name
    }
}

/// A time in which a total may lack units, or have too many.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Gap {
    /// Why the total may be wrong.
    pub cause: GapCause,
    /// The seconds whose units may be wrong.
    pub span: Span,
}

impl Gap {
    /// Its part in a window, if it has one.
    pub fn intersect(self, window: Window) -> Option<Self> {
        self.span.intersect(window).map(|span| Self { span, ..self })
    }
}

/// At most `MAX` gaps, or else one of each cause. They are sorted by cause and then by time, and
/// those of one cause are apart from each other.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Gaps<const MAX: usize>(Vec<Gap>);

impl<const MAX: usize> Gaps<MAX> {
    /// All gaps, by cause and then by time.
    pub fn all(&self) -> &[Gap] {
        &self.0
    }

    /// Whether one has a cause that data format 6 cannot store.
    pub(super) fn need_format_7(&self) -> bool {
        self.0
            .iter()
            .any(|gap| matches!(gap.cause, GapCause::MaybeUncharged | GapCause::MaybeUnrefunded))
    }

    /// The parts of the gaps that lie in a window.
    pub fn within(&self, window: Window) -> impl Iterator<Item = Gap> {
        self.0.iter().filter_map(move |gap| gap.intersect(window))
    }

    /// Adds a gap. If that makes more than `MAX`, the two nearest of one cause become one.
    pub fn insert(&mut self, Gap { cause, span }: Gap) {
        // The new gap absorbs its neighbours of the same cause.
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

    /// Removes the gaps that ended before this second.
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
