//! The cluster's timeouts, all derived from the election timeout.
//!
//! The election timeout changes only how long a node waits, never how often it sends: heartbeats
//! and pings follow the fixed [tick](crate::timing::tick). Nodes with different settings can
//! therefore work together.
//!
//! The *leader lease* is the time after the leader's last message during which followers elect no
//! other leader. It is unrelated to the lease of a share holder.

pub(crate) mod tick;

pub(crate) mod tuning;

pub(crate) mod batch_delay;

use std::time::Duration;

/// The cap on the timeout of a peer request. Clock reports are collected in rounds that wait for
/// every reply, and expire after three seconds.
const REQUEST_TIMEOUT_MAX: Duration = Duration::from_secs(1);

/// A node's assumptions about its network and its machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// The minimum election timeout. Never less than that of [`Timing::DEFAULT`].
    pub election: Duration,
    /// Whether a machine may be suspended with its clock paused. If so, a node's silence does not
    /// prove that it has stopped using its quota shares.
    pub may_suspend: bool,
}

impl Default for Timing {
    fn default() -> Self {
        Self::DEFAULT
    }
}

impl Timing {
    /// The timing for nodes in one region, on machines that do not stall.
    pub const DEFAULT: Self = Self { election: Duration::from_millis(150), may_suspend: false };

    /// Scales a wait that suits the default election timeout, in proportion to the configured one.
    pub const fn scale(self, wait: Duration) -> Duration {
        let nanos = wait.as_nanos() * self.election.as_nanos() / Self::DEFAULT.election.as_nanos();
        Duration::from_nanos(nanos as u64)
    }

    /// Returns the maximum election timeout, which is also the leader lease. A follower waits for
    /// the lease plus a random election timeout before it starts an election.
    pub const fn election_max(self) -> Duration {
        self.election.saturating_mul(2)
    }

    /// Returns the time after which a heartbeat's reply is late, although it still counts. openraft
    /// requires this to be shorter than the election timeout.
    pub const fn heartbeat(self) -> Duration {
        self.election.saturating_sub(Duration::from_millis(100))
    }

    /// Returns how long a leader stays silent after its lease has passed without a reply from a
    /// quorum, so that the other nodes can elect a new leader. The leader then retries for the same
    /// time.
    pub const fn quorum_loss_probe_interval(self) -> Duration {
        self.scale(Duration::from_secs(1))
    }

    /// Returns how long a proposal waits for a leader to accept it.
    pub const fn leader_wait(self) -> Duration {
        self.election_max()
    }

    /// Returns the time without contact after which a leader stops proposing and a follower stops
    /// forwarding. A proposal that is held back for this reason is known not to be charged.
    ///
    /// For a leader, contact is a reply from a quorum. For a follower, it is a heartbeat from the
    /// leader.
    pub const fn contact_timeout(self) -> Duration {
        self.leader_wait()
    }

    /// Returns how long a proposal waits for its outcome once a leader has accepted it.
    ///
    /// If a new leader can be elected at all, it is elected within this time: a leader that loses
    /// its quorum falls silent after its lease, and several elections fit into the remainder. A
    /// caller waits at most this long, plus [`Timing::leader_wait`], plus one check interval of the
    /// batcher.
    pub fn proposal_timeout(self) -> Duration {
        (5 * self.election_max()).max(Duration::from_secs(3))
    }

    /// Returns the wait for a leader or a proposal after which a node stops making callers wait. An
    /// election takes less time than this.
    pub fn stall_threshold(self) -> Duration {
        self.stall_timeout(Duration::from_secs(1))
    }

    /// Returns the longest span of early replies that a failover may lose.
    pub const fn early_reply_loss_max(self) -> Duration {
        self.scale(Duration::from_millis(100))
    }

    /// Returns how long the target of a leadership transfer may take to become the leader. If the
    /// target fails to, the other nodes hold an election.
    pub const fn transfer_timeout(self) -> Duration {
        self.election_max().saturating_mul(3)
    }

    /// Returns the timeout of a peer request, which is shorter than [`Timing::leader_wait`].
    pub fn request_timeout(self) -> Duration {
        self.scale(Duration::from_millis(200)).min(REQUEST_TIMEOUT_MAX)
    }

    /// Returns the timeout for connecting and handshaking, which take several round trips.
    pub fn handshake_timeout(self) -> Duration {
        5 * self.request_timeout()
    }

    /// Returns how long a peer or a disk may stall before this node gives up on it. This is as long
    /// as followers wait for a silent leader, and at least `min_duration`.
    pub fn stall_timeout(self, min_duration: Duration) -> Duration {
        (2 * self.election_max()).max(min_duration)
    }

    /// Returns [`Timing::stall_timeout`] as a number of ticks of length `period`.
    pub fn stall_ticks(self, min_ticks: u32, period: Duration) -> u32 {
        let ticks = self.stall_timeout(min_ticks * period).as_nanos().div_ceil(period.as_nanos());
        u32::try_from(ticks).unwrap_or(u32::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_waits_follow_from_the_election_timeout() {
        for (election, millis, ticks) in [
            (150, [300, 50, 1000, 300, 3000, 900, 200, 1000], 4),
            (1000, [2000, 900, 6666, 2000, 10_000, 6000, 1000, 5000], 16),
            (30_000, [60_000, 29_900, 200_000, 60_000, 300_000, 180_000, 1000, 5000], 469),
        ] {
            let timing = Timing { election: Duration::from_millis(election), ..Timing::DEFAULT };
            let waits = [
                timing.election_max(),
                timing.heartbeat(),
                timing.quorum_loss_probe_interval(),
                timing.leader_wait(),
                timing.proposal_timeout(),
                timing.transfer_timeout(),
                timing.request_timeout(),
                timing.handshake_timeout(),
            ];
            assert_eq!(waits.map(|wait| wait.as_millis()), millis);
            assert_eq!(timing.stall_ticks(4, Duration::from_millis(256)), ticks);
        }
    }
}
