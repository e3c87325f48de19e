//! Planted bugs, to test the tests: the law that a bug breaks must find it. `cargo test --lib
//! mutants -- --nocapture` shows which law finds which bug. The simulation of a cluster finds the
//! cluster's bugs. Only test builds contain them.

/// A bug. It is planted where the code asks [`planted`] for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[allow(dead_code, reason = "only test builds plant any")]
pub(crate) enum Mutant {
    /// A bucket holds one unit too many.
    BucketBurstPlusOne,
    /// A bucket's wait is rounded down to a nanosecond.
    BucketWaitRoundedDown,
    /// Every check cuts debt to a full refill, not only the first by a new quota.
    CheckClampsDebt,
    /// A new quota does not cut the debt that the old one left.
    ConversionForgotten,
    /// Debt may grow without end.
    DebtUnbounded,
    /// A fixed window ends one nanosecond early.
    FixedEndsEarly,
    /// A clock that goes back opens an old window again.
    FixedForgetsOnClockBack,
    /// A sub-window stops counting one sub-window early.
    SlidingExpiresEarly,
    /// Units given back are taken from the newest sub-window.
    SlidingGivesBackNewest,
    /// A sliding window's wait ends a nanosecond early.
    SlidingWaitShort,
    /// The last unit of a lockout begins no block.
    BlockForgotten,
    /// A calendar window lasts a nanosecond into the next.
    CalendarEndsLate,
    /// A calendar counter of the window before still counts.
    CalendarKeepsUsage,
    /// A calendar window opens again for a charge that says it opened a little later.
    CalendarOpensTwice,
    /// A permit expires a nanosecond early.
    PermitExpiresEarly,
    /// Releasing a permit frees one unit more than it held.
    ReleaseFreesMore,
    /// A permit that was released can still be renewed.
    RenewAfterExpiry,
    /// A release trusts what it read before it locked the counter.
    ReleaseTrustsFirstRead,
    /// A level takes one unit too many.
    LevelPlusOne,
    /// Giving back more than a level holds leaves a credit.
    LevelBelowZero,
    /// A cap lets one unit more pass.
    CapPlusOne,
    /// A denied check is charged on the limits that would have allowed it.
    ChargeOnDenial,
    /// A denied check is charged, and then the charge is subtracted again.
    UndoBySubtraction,
    /// `charge = "always"` goes into debt.
    AlwaysIntoDebt,
    /// A limit that reports charge lets a check pass when nothing is left.
    ReportedNeedsNothing,
    /// A check charges a limit that only reports may charge.
    ReportedIsCharged,
    /// A bucket refunds units that have refilled already.
    RefundOfRefilled,
    /// A window refunds units of an earlier window.
    RefundInLaterWindow,
    /// A sliding window refunds from its newest sub-window.
    RefundOfNewest,
    /// A counter refunds units that were reserved before an operator set it.
    RefundAfterSet,
    /// A late settlement refunds what the expiry has returned.
    RefundedTwice,
    /// A settlement above the reservation charges nothing more.
    OverrunForgotten,
    /// An expiry returns nothing.
    ExpiryLeaks,
    /// A repeated request reserves again.
    ReservedTwice,
    /// A shadow limit decides.
    ShadowDecides,
    /// If a key occurs twice in a check, only its first cost is charged.
    SecondCostForgotten,
    /// The sweeper removes counters one second early.
    SweepEarly,
    /// A wide counter stays wide, although a sweep would have made room for a narrow one.
    FreshStaysWide,
    /// A counter that changes during a snapshot is not saved first.
    BeforeImageNotSaved,
    /// A check of several narrow counters writes to one that has changed since it was read.
    SeveralTrustFirstRead,
    /// A check of several narrow counters does not look whether a snapshot runs.
    SnapshotNotChecked,
    /// A permit that is renewed or released during a snapshot is not saved first.
    ShareImageNotSaved,
    /// A counter that is inserted during a snapshot gets no tag.
    NewCounterNotTagged,
    /// A snapshot takes another snapshot's tags for its own.
    TagsNotCleared,
    /// The sweeper removes counters that a snapshot has yet to read.
    SweepDespiteSnapshot,
    /// The log says that entries are on disk before they are.
    EntriesNotSynced,
    /// The log says that a vote is on disk before it is.
    VoteNotSynced,
    /// A leader uses its wall clock as cluster time.
    StampByWall,
    /// A group that was resolved by another policy than the one in force is applied.
    StaleApplied,
    /// A leader answers its own clients when it proposes an entry, not when it applies it.
    AnswerBeforeApply,
    /// A request that was forwarded to one leader is forwarded to the next before it is known to be
    /// lost.
    ForwardTwice,
    /// The sessions of a snapshot are not loaded.
    SessionsNotRestored,
    /// The server does not notice that a client cancels a call just as its answer comes.
    ResetsUnseen,
}

#[cfg(not(test))]
#[inline(always)]
pub(crate) const fn planted(_: Mutant) -> bool {
    false
}

#[cfg(test)]
pub(crate) use planted::{plant, planted};

#[cfg(test)]
mod planted {
    use core::cell::Cell;

    use super::Mutant;

    std::thread_local! {
        static PLANTED: Cell<Option<Mutant>> = const { Cell::new(None) };
    }

    /// Whether this bug is planted in this thread.
    pub(crate) fn planted(mutant: Mutant) -> bool {
        PLANTED.get() == Some(mutant)
    }

    /// Runs `run` with a bug planted in this thread.
    pub(crate) fn plant<R>(mutant: Mutant, run: impl FnOnce() -> R) -> R {
        PLANTED.set(Some(mutant));
        let result = run();
        PLANTED.set(None);
        result
    }
}
