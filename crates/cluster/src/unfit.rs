//! The reasons why a voter should not take over as the leader.

/// The reason that a voter should not take over. Nodes exchange the discriminants, so never change
/// or reuse one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unfit {
    /// A reason that a later release has added.
    #[error("it reports a fault; run `tollkeeper cluster status` on that node")]
    Other = 1,

    // What a node finds about itself.
    #[error("it is shutting down")]
    Stopping = 2,
    #[error("its log is full")]
    LogFull = 3,
    #[error("it has the alarm `disk_low`")]
    DiskLow = 4,
    #[error("it has the alarm `snapshot_failed`")]
    SnapshotFailed = 5,
    #[error("it has the alarm `damaged_file`")]
    DamagedFile = 6,
    #[error("it hears from no leader")]
    NoLeader = 7,
    #[error("it cannot forward requests to the leader")]
    CannotForward = 8,
    #[error("it has yet to catch up with the leader")]
    CatchingUp = 9,
    #[error("its requests take too long to commit")]
    SlowLog = 10,
    #[error("it is not a voter yet")]
    NotVoter = 11,

    // What the leader finds about a node.
    #[error("it does not respond")]
    Unresponsive = 12,
    #[error("it is connected to fewer voters than the leader is")]
    FewerLinks = 13,
    #[error("its clock runs fast")]
    FastClock = 14,
    #[error("its log is behind")]
    Lagging = 15,
}

impl Unfit {
    const ALL: [Self; 15] = [
        Self::Other,
        Self::Stopping,
        Self::LogFull,
        Self::DiskLow,
        Self::SnapshotFailed,
        Self::DamagedFile,
        Self::NoLeader,
        Self::CannotForward,
        Self::CatchingUp,
        Self::SlowLog,
        Self::NotVoter,
        Self::Unresponsive,
        Self::FewerLinks,
        Self::FastClock,
        Self::Lagging,
    ];

    /// Encodes `unfit`, with 0 for `None`.
    pub(crate) fn to_word(unfit: Option<Self>) -> u64 {
        unfit.map_or(0, |unfit| unfit as u64)
    }

    pub(crate) fn from_word(word: u64) -> Option<Self> {
        let known = Self::ALL.into_iter().find(|unfit| *unfit as u64 == word);
        (word != 0).then(|| known.unwrap_or(Self::Other))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_known_word_round_trips_and_an_unknown_one_is_still_a_fault() {
        for word in 0..=15 {
            assert_eq!(Unfit::to_word(Unfit::from_word(word)), word);
        }
        assert_eq!(Unfit::from_word(99), Some(Unfit::Other));
    }
}
