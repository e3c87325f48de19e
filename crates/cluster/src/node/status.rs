//! The status that nodes request from each other once a second, and its wire format.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::atomic::Ordering;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use tollkeeper_platform::clock::ClockReport;

use crate::host::{Clocks, Host};
use crate::placement::{PendingTransfer, PrioritySuspension};
use crate::proposals::Proposals;
use crate::stats::NodeStats;
use crate::stats::report::Checksum;
use crate::unfit::Unfit;

/// A node's report about itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeStatus {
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
    pub clock: ClockReport,
    /// Whether the node is connected to a majority and has capacity in its log.
    pub can_lead: bool,
    /// Whether the node receives heartbeats from a leader, but cannot forward requests to it.
    pub cannot_forward: bool,
    /// Whether the node sends early replies while it is the leader.
    pub replies_early: bool,
    /// A random number chosen at startup.
    pub incarnation: u64,
    /// The index of a committed entry that the node has on disk.
    pub durable_index: u64,
    /// The node's leader priority.
    pub priority: u8,
    /// How many voters the node is connected to, including itself.
    pub linked_voters: u64,
    /// A reading of the node's raw clock.
    pub raw: u64,
    pub suspension: PrioritySuspension,
    /// Set if the node is not ready, is stopping, or has a disk alarm.
    pub fault: Option<Unfit>,
    /// The digest of the node's list of leader priorities.
    pub priorities_digest: u64,
    /// Set if the node is the leader, and a voter has a higher priority.
    pub pending_transfer: Option<PendingTransfer>,
    /// The listen address of the node's admin port.
    pub admin: Option<SocketAddr>,
    /// The node has no deferred writes for requests before this Unix second. 0 if unknown.
    pub flushed_until: u32,
}

/// The first byte of a status request.
pub(crate) const STATUS_REQUEST: u8 = 1;

/// A status request. Without the second byte, a node with peer protocol 12 omits most fields.
pub(super) const FULL_STATUS_REQUEST: &[u8] = &[STATUS_REQUEST, 1];

/// The first byte of an invitation to join a cluster. It is followed by the cluster's id and seed.
pub(crate) const INVITATION: u8 = 2;

/// The first byte of a request that announces a [`PrioritySuspension`].
pub(super) const SUSPENSION: u8 = 6;

/// The size of an encoded status.
const STATUS_BYTES: usize = 27 * size_of::<u64>();

// The bits of the flags word.
const CAN_LEAD: u64 = 1;
const CANNOT_FORWARD: u64 = 2;
const REPLIES_EARLY: u64 = 4;

pub(super) fn encode_suspension(suspension: PrioritySuspension, out: &mut BytesMut) {
    out.put_u64_le(suspension.version);
    out.put_u64_le(suspension.remaining_nanos);
}

pub(super) fn decode_suspension(mut bytes: impl Buf) -> Option<PrioritySuspension> {
    let version = bytes.try_get_u64_le().ok()?;
    Some(PrioritySuspension { version, remaining_nanos: bytes.try_get_u64_le().ok()? })
}

fn encode_pending_transfer(pending: Option<PendingTransfer>, out: &mut BytesMut) {
    let words = pending.map(|pending| {
        let PendingTransfer { to, unfit, failures, probation_seconds, remaining_seconds } = pending;
        [to, Unfit::to_word(unfit), failures.into(), probation_seconds, remaining_seconds]
    });
    for word in words.unwrap_or_default() {
        out.put_u64_le(word);
    }
}

fn decode_pending_transfer(bytes: &mut Bytes) -> Option<PendingTransfer> {
    let mut next_word = || bytes.try_get_u64_le().ok();
    let pending = PendingTransfer {
        to: next_word()?,
        unfit: Unfit::from_word(next_word()?),
        failures: next_word()?.try_into().unwrap_or(u32::MAX),
        probation_seconds: next_word()?,
        remaining_seconds: next_word()?,
    };
    (pending.to != 0).then_some(pending)
}

fn encode_address(address: Option<SocketAddr>, out: &mut BytesMut) {
    let ip = address.map_or(Ipv6Addr::UNSPECIFIED, |address| match address.ip() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    });
    out.put_u128(ip.to_bits());
    out.put_u64_le(address.map_or(0, |address| address.port().into()));
}

fn decode_address(bytes: &mut Bytes) -> Option<SocketAddr> {
    let ip = Ipv6Addr::from_bits(bytes.try_get_u128().ok()?).to_canonical();
    let port = u16::try_from(bytes.try_get_u64_le().ok()?).ok()?;
    (port != 0).then(|| SocketAddr::new(ip, port))
}

impl NodeStatus {
    pub(super) fn collect(
        proposals: &Proposals,
        stats: &NodeStats,
        host: &dyn Host,
        clocks: &dyn Clocks,
    ) -> Self {
        let applied = proposals.applied();
        let reading = clocks.read();
        let Checksum { index: hashed_at, hash } = stats.report.checksum().unwrap_or_default();

        let extrapolated =
            applied.now_at(reading.raw).filter(|_| stats.majority_clock().has_caught_up());
        let extrapolated = extrapolated.map(|now| now.aligned().as_nanos());

        Self {
            applied: applied.log_id.map_or(0, |log_id| log_id.index),
            hashed_at,
            hash,
            keys: host.state().table().keys(),
            fast_clock_term: stats.report.fast_clock_term(),
            clock: ClockReport { system: reading.wall, extrapolated, received_at_raw: reading.raw },
            can_lead: stats.report.can_lead.load(Ordering::Relaxed),
            cannot_forward: stats.report.cannot_forward.load(Ordering::Relaxed),
            replies_early: stats.report.replies_early.load(Ordering::Relaxed),
            incarnation: proposals.incarnation(),
            durable_index: stats.report.durable_index.load(Ordering::Relaxed),
            priority: stats.report.priority.load(Ordering::Relaxed),
            linked_voters: stats.report.linked_voters.load(Ordering::Relaxed),
            raw: reading.raw,
            suspension: stats.placement().suspension(reading.raw),
            fault: stats.report.fault(),
            priorities_digest: stats.report.priorities_digest.load(Ordering::Relaxed),
            pending_transfer: stats.report.pending_transfer(),
            admin: stats.report.admin.get().copied(),
            flushed_until: stats.report.flushed_until.load(Ordering::Relaxed),
        }
    }

    pub(super) fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        let can_lead = if self.can_lead { CAN_LEAD } else { 0 };
        let cannot_forward = if self.cannot_forward { CANNOT_FORWARD } else { 0 };
        let replies_early = if self.replies_early { REPLIES_EARLY } else { 0 };
        for word in [
            0, // Unused.
            self.applied,
            self.hashed_at,
            self.hash,
            self.keys,
            self.fast_clock_term,
            self.clock.system,
            self.clock.extrapolated.unwrap_or_default(),
            can_lead | cannot_forward | replies_early,
            self.incarnation,
            self.durable_index,
            self.priority.into(),
            self.linked_voters,
            self.raw,
        ] {
            out.put_u64_le(word);
        }
        encode_suspension(self.suspension, &mut out);
        out.put_u64_le(Unfit::to_word(self.fault));
        out.put_u64_le(self.priorities_digest);
        encode_pending_transfer(self.pending_transfer, &mut out);
        encode_address(self.admin, &mut out);
        out.put_u64_le(self.flushed_until.into());
        out.freeze()
    }

    /// Decodes a status that was received at `received_at_raw` on this node's raw clock. Trailing
    /// bytes are ignored, so that later releases can add fields.
    pub(super) fn decode(mut bytes: Bytes, received_at_raw: u64) -> Option<Self> {
        if bytes.len() < STATUS_BYTES {
            return None;
        }
        let [_, applied, hashed_at, hash, keys, fast_clock_term] = read_words(&mut bytes);
        let [system, extrapolated, flags, incarnation, durable_index] = read_words(&mut bytes);
        let [priority, linked_voters, raw] = read_words(&mut bytes);
        let extrapolated = (extrapolated > 0).then_some(extrapolated);
        Some(Self {
            applied,
            hashed_at,
            hash,
            keys,
            fast_clock_term,
            clock: ClockReport { system, extrapolated, received_at_raw },
            can_lead: flags & CAN_LEAD != 0,
            cannot_forward: flags & CANNOT_FORWARD != 0,
            replies_early: flags & REPLIES_EARLY != 0,
            incarnation,
            durable_index,
            priority: priority.try_into().unwrap_or(u8::MAX),
            linked_voters,
            raw,
            suspension: decode_suspension(&mut bytes)?,
            fault: Unfit::from_word(bytes.get_u64_le()),
            priorities_digest: bytes.get_u64_le(),
            pending_transfer: decode_pending_transfer(&mut bytes),
            admin: decode_address(&mut bytes),
            flushed_until: bytes.get_u64_le().try_into().unwrap_or_default(),
        })
    }

    /// Returns how far this node's system clock is ahead of `other`'s.
    pub fn seconds_ahead_of(&self, other: &Self) -> f64 {
        let offset =
            |clock: ClockReport| i128::from(clock.system) - i128::from(clock.received_at_raw);
        (offset(self.clock) - offset(other.clock)) as f64 / 1e9
    }
}

fn read_words<const N: usize>(bytes: &mut Bytes) -> [u64; N] {
    core::array::from_fn(|_| bytes.get_u64_le())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_decodes_only_if_it_is_complete() {
        let status = NodeStatus {
            clock: ClockReport { system: 1, extrapolated: None, received_at_raw: 9 },
            can_lead: true,
            durable_index: 2,
            priority: 3,
            linked_voters: 4,
            raw: 5,
            suspension: PrioritySuspension { version: 6, remaining_nanos: 7 },
            fault: Some(Unfit::DiskLow),
            priorities_digest: 8,
            admin: Some(([10, 0, 0, 1], 7442).into()),
            pending_transfer: Some(PendingTransfer {
                to: 2,
                unfit: Some(Unfit::FastClock),
                failures: 1,
                probation_seconds: 15,
                remaining_seconds: 12,
            }),
            flushed_until: 8,
            ..NodeStatus::default()
        };
        let bytes = status.encode();
        for length in 0..bytes.len() {
            assert_eq!(NodeStatus::decode(bytes.slice(..length), 9), None, "{length}");
        }
        assert_eq!(NodeStatus::decode(bytes, 9), Some(status));
    }
}
