//! Schedules the checksum entries with which nodes detect diverged state. The monitor compares the
//! hashes.
//!
//! A larger state is hashed less often: every 30 monitor rounds below a million keys, every 90 at
//! two million, and every 600 from 19 million.

use tollkeeper_engine::state::State;

use super::ClusterNode;

/// The minimum number of monitor rounds between periodic checksums. Rounds are about a second
/// apart.
pub(super) const ROUNDS_PER_CHECKSUM: u64 = 30;

/// Between two checksums, the leader skips one for each multiple of this many keys, up to
/// [`SKIPPED_HASHES_MAX`].
const KEYS_PER_SKIPPED_HASH: u64 = 1_000_000;

const SKIPPED_HASHES_MAX: u64 = 19;

/// This many bytes of usage totals take about as long to hash as one key.
const TOTALS_BYTES_PER_KEY: u64 = 256;

/// Requests a checksum. If this node is the leader, its next entry makes every node hash its
/// state.
pub fn request_checksum(node: &ClusterNode) {
    node.stats.due.request_checksum();
    node.proposals.wake.notify_one();
}

pub(super) fn rounds_per_checksum(state: &State) -> u64 {
    let keys = state.size() + state.totals().bytes() / TOTALS_BYTES_PER_KEY;
    ROUNDS_PER_CHECKSUM * (1 + SKIPPED_HASHES_MAX.min(keys / KEYS_PER_SKIPPED_HASH))
}
