//! The status that nodes request from each other once a second, and its wire format.

use std::sync::atomic::Ordering;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use tollkeeper_platform::clock::ClockReport;

use crate::host::{Clocks, Host};
use crate::proposals::Proposals;
use crate::stats::NodeStats;
use crate::stats::report::Checksum;

/// A node's report about itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeStatus {
    /// How far the node's system clock is ahead of cluster time, which is the time that leaders
    /// write into entries.
    pub ahead_nanos: u64,
    /// The index of the last applied entry.
    pub applied: u64,
    /// The log index at which `hash` was computed, or 0 if there is no hash yet.
    pub hashed_at: u64,
    pub hash: u64,
    /// The number of counters in the node's table.
    pub keys: u64,
    /// The leader's term if the node has detected that the leader's clock runs fast, and
    /// otherwise 0.
    pub fast_clock_term: u64,
    /// The node's clock readings. Older releases send neither this nor the following fields.
    pub clock: Option<ClockReport>,
    /// Whether the node is connected to a majority and has capacity in its log.
    pub can_lead: bool,
    /// Whether the node receives heartbeats from a leader, but cannot forward requests to it.
    pub cannot_forward: bool,
    /// Whether the node sends early replies while it is the leader.
    pub replies_early: bool,
    /// A random number chosen at startup. 0 for older releases.
    pub incarnation: u64,
    /// The index of a committed entry that the node has on disk. 0 for older releases.
    pub durable_index: u64,
}

/// The first byte of a status request.
pub(crate) const STATUS_REQUEST: u8 = 1;

/// A request for all fields. Older releases send only the first byte, and accept only the first six
/// words.
pub(super) const FULL_STATUS_REQUEST: &[u8] = &[STATUS_REQUEST, 1];

/// The first byte of an invitation to join a cluster. It is followed by the cluster's id and seed.
pub(crate) const INVITATION: u8 = 2;

// The bits of the flags word.
const CAN_LEAD: u64 = 1;
const CANNOT_FORWARD: u64 = 2;
const REPLIES_EARLY: u64 = 4;

impl NodeStatus {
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
            clock: Some(ClockReport {
                system: reading.wall,
                extrapolated,
                received_at_raw: reading.raw,
            }),
            can_lead: stats.report.can_lead.load(Ordering::Relaxed),
            cannot_forward: stats.report.cannot_forward.load(Ordering::Relaxed),
            replies_early: stats.report.replies_early.load(Ordering::Relaxed),
            incarnation: proposals.incarnation(),
            durable_index: stats.report.durable_index.load(Ordering::Relaxed),
        }
    }

    /// Encodes the response to `request`, in the short or the full format.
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

    /// Decodes a status that was received at `received_at_raw` on this node's raw clock. Trailing
    /// bytes are ignored, so that later releases can add fields.
    pub(super) fn decode(mut bytes: Bytes, received_at_raw: u64) -> Option<Self> {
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

        // Older releases omit some or all of the remaining words.
        let system = next_word();
        let extrapolated = next_word().filter(|at| *at > 0);
        status.clock = system.map(|system| ClockReport { system, extrapolated, received_at_raw });

        let flags = next_word().unwrap_or_default();
        status.can_lead = flags & CAN_LEAD != 0;
        status.cannot_forward = flags & CANNOT_FORWARD != 0;

        status.replies_early = flags & REPLIES_EARLY != 0;
        status.incarnation = next_word().unwrap_or_default();
        status.durable_index = next_word().unwrap_or_default();
        Some(status)
    }

    /// Returns how far this node's system clock is ahead of `other`'s, or 0 if either is unknown.
    pub fn seconds_ahead_of(&self, other: &Self) -> f64 {
        let offset =
            |clock: ClockReport| i128::from(clock.system) - i128::from(clock.received_at_raw);
        let nanos = self
            .clock
            .zip(other.clock)
            .map(|(local_clock, other)| offset(local_clock) - offset(other));
        nanos.unwrap_or_default() as f64 / 1e9
    }
}
