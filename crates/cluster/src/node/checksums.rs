//! When the nodes hash their tables. [`super::monitor`] compares the hashes.
//!
//! A larger state is hashed less often: every 30 rounds of status requests below a million keys,
//! every 90 with two million, and every 600 from 19 million on.

use tollkeeper_engine::state::State;

use super::ClusterNode;

/// After this many rounds of status requests, the leader has all nodes hash their tables.
pub(super) const ROUNDS_PER_CHECKSUM: u64 = 30;

/// For each so many keys of the state, the leader leaves out one hash, but at most 19 in a row.
const KEYS_PER_SKIPPED_HASH: u64 = 1_000_000;

const SKIPPED_HASHES_MAX: u64 = 19;

/// So many bytes of totals take about as long to hash as one key.
const TOTALS_BYTES_PER_KEY: u64 = 256;

/// Nodes of 0.4.0 apply no entry while they hash. So a larger state is not hashed until they are
/// gone.
const CHECKSUM_KEYS_MAX: u64 = 200_000;

/// The state is too large to be hashed.
#[derive(Debug, thiserror::Error)]
#[error(
    "the state has {0} counters and keys, but at most {CHECKSUM_KEYS_MAX} are hashed until all nodes are upgraded"
)]
pub struct TooLargeToHash(u64);

impl ClusterNode {
    /// If this node leads, its next entry makes all nodes hash their tables.
    ///
    /// # Errors
    /// See [`TooLargeToHash`].
    pub fn request_hash(&self) -> Result<(), TooLargeToHash> {
        let size = self.host.state().size();
        if size > CHECKSUM_KEYS_MAX && !self.host.state().are_holds_enabled() {
            return Err(TooLargeToHash(size));
        }

        self.stats.due.request_checksum();
        self.proposals.wake.notify_one();
        Ok(())
    }
}

/// After how many rounds a state of this size is hashed.
pub(super) fn rounds_per_checksum(state: &State) -> u64 {
    let keys = state.size() + state.totals().bytes() / TOTALS_BYTES_PER_KEY;
    ROUNDS_PER_CHECKSUM * (1 + SKIPPED_HASHES_MAX.min(keys / KEYS_PER_SKIPPED_HASH))
}
