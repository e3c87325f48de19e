//! What [shareholders] tell the log, and the times that they promise to keep.
//!
//! See also [flushes] and [closings].
//!
//! [shareholders]: crate::memory::Shareholder
//! [flushes]: crate::memory
//! [closings]: crate::memory::registry::ShareSuspension

use crate::charge::LimitId;
use crate::time::Nanos;

use super::share::Share;

/// Names a shareholder. A node takes a new random one each time that it joins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ShareHolderId(pub u64);

/// A step together with the shareholder that it concerns.
#[derive(Clone, Copy)]
pub(crate) struct ShareHolderCommand {
    pub(crate) holder: ShareHolderId,
    /// Its number among the commands of that shareholder.
    pub(crate) sequence: u64,
    pub(crate) step: ShareHolderStep,
}

/// What a command of a shareholder, or about one, does.
///
/// The first four kinds are *numbered* from 1. They are applied once, in order and without gaps, so
/// a shareholder can send them again until it has applied them itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShareHolderStep {
    /// Becomes the shareholder of a node that has none.
    Join {
        /// The id of the node on which the shareholder runs.
        node: u64,
        /// For how long the shareholder will answer from memory after a flush.
        lease: Lease,
        /// Whether silence is no reason to write it off while it is a member.
        may_idle: bool,
    },
    /// Takes a share of a limit. It counts from the first flush on, and none can be taken later. It
    /// is refused if the limit's [`ShareBound`](super::ShareBound) is reached.
    Acquire(Share),
    /// A flush: charges what the shareholder has admitted.
    Flush {
        /// The number of the last closing that it knew before it collected its pending units.
        confirmed_suspension: u64,
    },
    /// Gives up all shares. Everything was flushed.
    Leave,
    /// Writes off a shareholder that has been silent for [`Lease::write_off_after`].
    WriteOffSilent,
    /// Writes off a shareholder whose process has ended, as the next run of its node knows.
    WriteOffEnded,
    /// Asks all shareholders to flush, as a closing does. It names no shareholder.
    RequestFlush,
    /// Asks all shareholders to leave for a while, because the cluster is about to lose its
    /// majority or a member.
    Dismiss,
    /// Lets no counter pay for the [write-offs](crate::memory) that a limit has so far. It names no
    /// shareholder.
    Forgive(LimitId),
}

impl ShareHolderStep {
    /// The name under which `log inspect` shows the step.
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Join { .. } => "join",
            Self::Acquire(_) => "hold",
            Self::Flush { .. } => "report",
            Self::Leave => "leave",
            Self::WriteOffSilent | Self::WriteOffEnded => "write-off",
            Self::RequestFlush => "recall",
            Self::Dismiss => "dismiss",
            Self::Forgive(_) => "forgive",
        }
    }
}

/// For how long a shareholder answers from memory after it has sent a flush that it has since
/// applied. All other waits follow from it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lease(pub Nanos);

impl Lease {
    const fn scaled(self, numerator: u64, denominator: u64) -> Nanos {
        Nanos::new((self.0.get() / denominator).saturating_mul(numerator))
    }

    /// How often a shareholder sends a flush at least, to renew its lease.
    pub const fn renewal_interval(self) -> Nanos {
        self.scaled(1, 4)
    }

    /// The same once it has flushed no units for [`Lease::idle_after`]. Each flush costs all nodes
    /// a sync.
    pub const fn idle_renewal_interval(self) -> Nanos {
        self.scaled(3, 4)
    }

    /// See [`Lease::idle_renewal_interval`].
    pub const fn idle_after(self) -> Nanos {
        self.scaled(3, 1)
    }

    /// Shortly before a window ends, checks use the log. A flush would put them into the next one.
    pub const fn window_end_margin(self) -> Nanos {
        self.scaled(1, 40)
    }

    /// How long a check waits for the shareholder to confirm a closing.
    pub const fn wait_max(self) -> Nanos {
        self.scaled(2, 5)
    }

    /// How long a counter stays closed after the last command that needed it.
    pub const fn suspension_duration(self) -> Nanos {
        self.scaled(2, 1)
    }

    /// For how long no shareholder joins after a [`ShareHolderStep::Dismiss`]. A node has stopped
    /// by then.
    pub fn dismissal_duration(self) -> Nanos {
        self.scaled(5, 1).min(Nanos::from_secs(5))
    }

    /// After this long without a flush, the shareholder may be written off. Its clock must count
    /// the lease before the cluster counts this.
    pub const fn write_off_after(self) -> Nanos {
        self.scaled(10, 1)
    }
}

/// What came of a [`ShareHolderStep`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StepOutcome {
    /// It came twice or out of order, or its shareholder is gone.
    Ignored,
    /// It took effect, and the margins are the same.
    Applied,
    /// It took effect, and the margins must be made again.
    SharesChanged,
    /// The shareholders are asked to flush.
    FlushRequested(FlushWait),
}

/// A command's wait for the shareholders to flush. The command is submitted again afterwards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlushWait {
    /// The number of the closing that the shareholders must confirm.
    pub suspension: u64,
    /// After this time the command waits no longer.
    pub wait_max: Nanos,
}

impl FlushWait {
    /// The wait of two commands that are submitted again together.
    pub fn merge(self, other: Option<Self>) -> Self {
        other.map_or(self, |other| Self {
            suspension: self.suspension.max(other.suspension),
            wait_max: self.wait_max.min(other.wait_max),
        })
    }
}
