//! The log commands that manage share holders, and the timeouts derived from a holder's lease.

use crate::charge::LimitId;
use crate::time::Nanos;

use super::share::Share;

/// A holder's id. A node picks a new random id each time it joins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ShareHolderId(pub u64);

#[derive(Clone, Copy)]
pub(crate) struct ShareHolderCommand {
    /// The holder that the step applies to.
    pub(crate) holder: ShareHolderId,
    /// Orders the holder's own steps.
    pub(crate) sequence: u64,
    pub(crate) step: ShareHolderStep,
}

/// A log command from or about a share holder.
///
/// `Join`, `Acquire`, `Flush` and `Leave` have sequence numbers, starting at 1. They are applied
/// once, in order and without gaps, so a holder can resend them until it has applied them itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShareHolderStep {
    /// Registers a holder. A node can have only one at a time.
    Join {
        node: u64,
        lease: Lease,
        /// See [`QuotaShareHolder::may_idle`](super::QuotaShareHolder::may_idle).
        may_idle: bool,
    },
    /// Requests a share of one limit. Has no effect after the first flush, or if the limit has
    /// reached its [`ShareBound`](super::ShareBound).
    Acquire(Share),
    /// Charges the units that the holder has admitted, and renews the lease.
    Flush {
        /// The latest suspension that the holder had applied before it drained its pending units.
        confirmed_suspension: u64,
    },
    /// Removes a holder that has flushed everything, without a write-off.
    Leave,
    /// Writes off a holder, provided that it has not flushed for [`Lease::write_off_after`].
    WriteOffSilent,
    /// Writes off a holder whose process has ended, as reported by its node's next incarnation.
    WriteOffEnded,
    /// Asks all holders to flush, as a suspension does. The command's holder id is unused.
    RequestFlush,
    /// Asks all holders to leave for a while, because the cluster is about to lose its quorum or a
    /// member.
    Dismiss,
    /// Cancels a limit's existing write-offs. The command's holder id is unused.
    Forgive(LimitId),
}

impl ShareHolderStep {
    /// Returns the name that `log inspect` prints.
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

/// How long a holder may admit from its shares after sending a flush that it has since applied. The
/// other timeouts are derived from the lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lease(pub Nanos);

impl Lease {
    const fn scaled(self, numerator: u64, denominator: u64) -> Nanos {
        Nanos::new((self.0.get() / denominator).saturating_mul(numerator))
    }

    /// Returns the maximum time between an active holder's flushes.
    pub const fn renewal_interval(self) -> Nanos {
        self.scaled(1, 4)
    }

    /// Returns the longer interval for an idle holder. Each flush costs every node an fsync.
    pub const fn idle_renewal_interval(self) -> Nanos {
        self.scaled(3, 4)
    }

    /// Returns how long a holder must flush no units before it counts as idle.
    pub const fn idle_after(self) -> Nanos {
        self.scaled(3, 1)
    }

    /// Returns how long before the end of a window holders stop admitting, so that their flush
    /// lands in the same window.
    pub const fn window_end_margin(self) -> Nanos {
        self.scaled(1, 40)
    }

    /// Returns how long a check waits for this holder to confirm a suspension.
    pub const fn wait_max(self) -> Nanos {
        self.scaled(2, 5)
    }

    /// Returns how long a counter stays suspended after the last command that needed the
    /// suspension.
    pub const fn suspension_duration(self) -> Nanos {
        self.scaled(2, 1)
    }

    /// Returns how long holders cannot join after [`ShareHolderStep::Dismiss`]. This is enough time
    /// for a node to stop.
    pub fn dismissal_duration(self) -> Nanos {
        self.scaled(5, 1).min(Nanos::from_secs(5))
    }

    /// Returns how long a holder must be silent before it may be written off. Safety requires the
    /// lease to end on the holder's clock before this much cluster time has passed.
    pub const fn write_off_after(self) -> Nanos {
        self.scaled(10, 1)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StepOutcome {
    /// The step was a duplicate, was out of order, or did not apply.
    Ignored,
    Applied,
    /// The step was applied, and the outstanding shares must be republished.
    SharesChanged,
    FlushRequested(FlushWait),
}

/// An instruction to resubmit a command once holders have confirmed `suspension`, or after
/// `wait_max`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlushWait {
    pub suspension: u64,
    pub wait_max: Nanos,
}

impl FlushWait {
    /// Combines the waits of commands that are resubmitted together: the later suspension, and the
    /// shorter timeout.
    pub fn merge(self, other: Option<Self>) -> Self {
        other.map_or(self, |other| Self {
            suspension: self.suspension.max(other.suspension),
            wait_max: self.wait_max.min(other.wait_max),
        })
    }
}
