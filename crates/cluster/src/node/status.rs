//! What each node reports about itself. Nodes ask each other for it once a second.
//!
//! *Cluster time* is the time that leaders write into entries.
//!
//! A status that arrives is stamped with the [raw time] of its receiver.
//!
//! [raw time]: crate::Clocks::raw

use std::sync::atomic::Ordering;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use tollkeeper_platform::clock::ClockReport;

use crate::host::{Clocks, Host};
use crate::proposals::Proposals;
use crate::stats::NodeStats;
use crate::stats::report::Checksum;

/// What a node reports about itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeStatus {
    /// By how much its wall clock is ahead of cluster time, in nanoseconds.
    pub ahead_nanos: u64,
    /// The index of the last entry that it applied.
    pub applied: u64,
    /// The log index at which it last hashed its table; 0 if it never did.
    pub hashed_at: u64,
    /// The hash of its table at `hashed_at`.
    pub hash: u64,
    /// The number of counters in its table.
    pub keys: u64,
    /// The leader's term, if this node finds that the leader's clock runs fast; otherwise 0.
    pub fast_clock_term: u64,
    /// The readings of its clocks. Older versions send neither these nor the following fields.
    pub clock: Option<ClockReport>,
    /// Whether it could serve as the leader: it is connected to a majority, and its log can grow.
    pub can_lead: bool,
    /// Whether it hears from a leader, but cannot send it requests.
    pub cannot_forward: bool,
    /// Whether it gives early replies while it leads.
    pub replies_early: bool,
    /// A random number that it chose when it started. Older versions give 0 for this and for
    /// `durable_index`.
    pub incarnation: u64,
    /// The index of a committed entry that it has on disk.
    pub durable_index: u64,
}

/// First byte of the peer request that asks a node for its status.
pub(crate) const STATUS_REQUEST: u8 = 1;

/// The whole request. Older versions send only the first byte, and take only the first six numbers.
pub(super) const FULL_STATUS_REQUEST: &[u8] = &[STATUS_REQUEST, 1];

/// First byte of an invitation to join a cluster. The id and the seed of the cluster follow.
pub(crate) const INVITATION: u8 = 2;

// The bits in the word of flags.
const CAN_LEAD: u64 = 1;
const CANNOT_FORWARD: u64 = 2;
const REPLIES_EARLY: u64 = 4;

impl NodeStatus {
    /// This node's status now.
    pub(super) fn collect(
        proposals: &Proposals,
        stats: &NodeStats,
        host: &dyn Host,
        clocks: &dyn Clocks,
    ) -> Self {
        let applied = proposals.applied();
        let reading = clocks.read();
        let passed = reading.raw.saturating_sub(applied.raw);
        let time = applied.now.time.as_nanos().saturating_add(passed);
        let Checksum { index: hashed_at, hash } = stats.report.checksum().unwrap_or_default();

        let extrapolated =
            applied.now_at(reading.raw).filter(|_| stats.majority_clock().has_caught_up());
        let extrapolated = extrapolated.map(|now| now.aligned().as_nanos());

        Self {
            ahead_nanos: reading.wall.saturating_sub(time),
            applied: applied.log_id.map_or(0, |log_id| log_id.index),
            hashed_at,
            hash,
            keys: host.state().table().keys(),
            fast_clock_term: stats.report.fast_clock_term(),
            clock: Some(ClockReport { system: reading.wall, extrapolated, raw: reading.raw }),
            can_lead: stats.report.can_lead.load(Ordering::Relaxed),
            cannot_forward: stats.report.cannot_forward.load(Ordering::Relaxed),
            replies_early: stats.report.replies_early.load(Ordering::Relaxed),
            incarnation: proposals.incarnation(),
            durable_index: stats.report.durable_index.load(Ordering::Relaxed),
        }
    }

    /// The answer to `request`.
    pub(super) fn encode(&self, request: &[u8]) -> Bytes {
        let mut out = BytesMut::new();
        let Self { ahead_nanos, applied, hashed_at, hash, keys, fast_clock_term, .. } = *self;
        for word in [ahead_nanos, applied, hashed_at, hash, keys, fast_clock_term] {
            out.put_u64_le(word);
        }

        if let Some(clock) = self.clock.filter(|_| request.starts_with(FULL_STATUS_REQUEST)) {
            out.put_u64_le(clock.system);
            out.put_u64_le(clock.extrapolated.unwrap_or_default());
            let can_lead = if self.can_lead { CAN_LEAD } else { 0 };
            let cannot_forward = if self.cannot_forward { CANNOT_FORWARD } else { 0 };
            let replies_early = if self.replies_early { REPLIES_EARLY } else { 0 };
            out.put_u64_le(can_lead | cannot_forward | replies_early);
            out.put_u64_le(self.incarnation);
            out.put_u64_le(self.durable_index);
        }
        out.freeze()
    }

    /// Decodes an answer that has arrived at the raw time `raw`. Later versions may say more.
    pub(super) fn decode(mut bytes: Bytes, raw: u64) -> Option<Self> {
        let mut next_word = || bytes.try_get_u64_le().ok();
        let mut status = Self {
            ahead_nanos: next_word()?,
            applied: next_word()?,
            hashed_at: next_word()?,
            hash: next_word()?,
            keys: next_word()?,
            fast_clock_term: next_word()?,
            ..Self::default()
        };

        // An older version sends none of the rest, or only its first words.
        let system = next_word();
        let extrapolated = next_word().filter(|at| *at > 0);
        status.clock = system.map(|system| ClockReport { system, extrapolated, raw });

        let flags = next_word().unwrap_or_default();
        status.can_lead = flags & CAN_LEAD != 0;
        status.cannot_forward = flags & CANNOT_FORWARD != 0;

        status.replies_early = flags & REPLIES_EARLY != 0;
        status.incarnation = next_word().unwrap_or_default();
        status.durable_index = next_word().unwrap_or_default();
        Some(status)
    }

    /// By how many seconds the node's clock is ahead of another one's.
    pub fn seconds_ahead_of(&self, other: &Self) -> f64 {
        let offset = |clock: ClockReport| i128::from(clock.system) - i128::from(clock.raw);
        let nanos = self
            .clock
            .zip(other.clock)
            .map(|(local_clock, other)| offset(local_clock) - offset(other));
        nanos.unwrap_or_default() as f64 / 1e9
    }
}
