//! Decision metadata, with which a client can order and audit decisions.

use crate::codec::{Reader, Writer};
use crate::error::DecodeError;

/// Decision metadata: the policy version, log position and time at which a request was applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Provenance {
    /// The version of the policy in effect.
    pub policy_version: u64,
    /// The index of the Raft log entry that decided the request, or 0 if there was none, as on a
    /// standalone node.
    pub log_index: u64,
    /// The position of the request within the log entry. Without an entry, this is 0,
    /// [`Provenance::MEMORY_POSITION`] or [`Provenance::LOCAL_POSITION`].
    pub position: u32,
    /// The cluster time of the decision. Cluster time starts at an arbitrary value, so it is not
    /// Unix time. In a cluster, a decision made outside the log has the deciding node's estimate.
    pub cluster_nanos: u64,
}

impl Provenance {
    /// The `position` of a decision made from a node's quota share. No log entry has this many
    /// requests.
    pub const MEMORY_POSITION: u32 = u32::MAX;

    /// The `position` of a decision made by local fallback.
    pub const LOCAL_POSITION: u32 = u32::MAX - 1;

    /// Returns `true` if the node allowed or denied the request by local fallback, because an exact
    /// decision was unavailable.
    pub const fn is_local(&self) -> bool {
        self.position == Self::LOCAL_POSITION
    }

    /// Returns `true` if the node allowed the request from its quota share, before replicating it.
    pub const fn is_from_memory(&self) -> bool {
        self.position == Self::MEMORY_POSITION
    }

    #[inline]
    pub(crate) fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let position = reader.u32("position")?;
        let policy_version = reader.u64("policy version")?;
        let log_index = reader.u64("log index")?;
        let cluster_nanos = reader.u64("cluster time")?;
        Ok(Self { policy_version, log_index, position, cluster_nanos })
    }

    pub(crate) fn write(&self, writer: &mut Writer<'_>) {
        writer.u32(self.position);
        writer.u64(self.policy_version);
        writer.u64(self.log_index);
        writer.u64(self.cluster_nanos);
    }
}
