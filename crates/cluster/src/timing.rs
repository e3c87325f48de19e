//! How long a node waits for other nodes. All these waits follow from its election timeout.
//!
//! The setting changes only how long a node waits, never how often it sends: heartbeats and pings
//! keep to the [tick](crate::timing::tick). So nodes with different settings work together.
//!
//! The leader's *lease* is the time after its last message in which followers elect no other
//! leader. It is not the lease of `shareholder.rs`.

pub(crate) mod tick;

pub(crate) mod tuning;

pub(crate) mod batch_delay;

use std::time::Duration;

/// The longest wait for the reply to a peer request. The clocks of the nodes are collected in
/// rounds that wait for every reply, and count only for three seconds.
const REQUEST_TIMEOUT_MAX: Duration = Duration::from_secs(1);

/// What a node assumes about its network and its machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// The shortest election timeout. It is at least that of [`Timing::DEFAULT`].
    pub election: Duration,
    /// Whether a machine may be suspended while its clock stands still. Then silence does not show
    /// that a node has stopped answering from memory.
    pub may_suspend: bool,
}

impl Default for Timing {
    fn default() -> Self {
        Self::DEFAULT
    }
}

impl Timing {
    /// For nodes in one region, on machines that do not stall.
    pub const DEFAULT: Self = Self { election: Duration::from_millis(150), may_suspend: false };

    /// Stretches a wait that suits the default election timeout, in proportion to this one.
    pub const fn scale(self, wait: Duration) -> Duration {
        let nanos = wait.as_nanos() * self.election.as_nanos() / Self::DEFAULT.election.as_nanos();
        Duration::from_nanos(nanos as u64)
    }

    /// The longest election timeout, which is also the leader's lease. A follower waits out the
    /// lease and then a random election timeout before it starts an election.
    pub const fn election_max(self) -> Duration {
        self.election.saturating_mul(2)
    }

    /// After this long, the answer to a heartbeat is late, though it still counts. openraft wants
    /// it shorter than an election timeout.
    pub const fn heartbeat(self) -> Duration {
        self.election.saturating_sub(Duration::from_millis(100))
    }

    /// A leader that no majority has answered during its lease sends nothing for this long, so
    /// that the others can elect a new one. Then it tries again for as long.
    pub const fn quorum_loss(self) -> Duration {
        self.scale(Duration::from_secs(1))
    }

    /// How long a proposal waits for a leader that takes it.
    pub const fn leader_wait(self) -> Duration {
        self.election_max()
    }

    /// A leader that no majority has answered for this long proposes nothing. A follower that has
    /// not heard from its leader for this long forwards nothing. A proposal that was kept back in
    /// this way is known not to be charged.
    pub const fn contact_timeout(self) -> Duration {
        self.leader_wait()
    }

    /// How long a proposal waits for its outcome once a leader took it.
    ///
    /// If a new leader can be elected at all, it is elected within this time: a leader that loses
    /// its majority falls silent after its lease, and several elections fit into the rest. A caller
    /// waits at most for this long, plus [`Timing::leader_wait`], plus one check interval of the
    /// batcher.
    pub fn proposal_timeout(self) -> Duration {
        (5 * self.election_max()).max(Duration::from_secs(3))
    }

    /// A node that has waited this long for a leader, or for a proposal, lets no caller wait any
    /// more. An election ends sooner.
    pub fn stall_threshold(self) -> Duration {
        self.stall_timeout(Duration::from_secs(1))
    }

    /// The longest span of early replies that a failover may lose.
    pub const fn early_reply_loss_max(self) -> Duration {
        self.scale(Duration::from_millis(100))
    }

    /// How long another node may take to become the leader after a transfer. The others elect one
    /// of themselves if it does not.
    pub const fn transfer(self) -> Duration {
        self.election_max().saturating_mul(3)
    }

    /// How long to wait for the reply to a peer request. It is shorter than [`Timing::leader_wait`].
    pub fn request_timeout(self) -> Duration {
        self.scale(Duration::from_millis(200)).min(REQUEST_TIMEOUT_MAX)
    }

    /// The time limit for connecting and the handshake, which take several round trips.
    pub fn handshake_timeout(self) -> Duration {
        5 * self.request_timeout()
    }

    /// How long a peer or a disk may stall before this node gives up on it: at least `least`, and
    /// as long as followers wait for a silent leader.
    pub fn stall_timeout(self, min_duration: Duration) -> Duration {
        (2 * self.election_max()).max(min_duration)
    }

    /// Like [`Timing::stall_timeout`], counted in ticks of this `period`.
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
                timing.quorum_loss(),
                timing.leader_wait(),
                timing.proposal_timeout(),
                timing.transfer(),
                timing.request_timeout(),
                timing.handshake_timeout(),
            ];
            assert_eq!(waits.map(|wait| wait.as_millis()), millis);
            assert_eq!(timing.stall_ticks(4, Duration::from_millis(256)), ticks);
        }
    }
}
