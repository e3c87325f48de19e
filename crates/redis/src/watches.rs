//! Optimistic locking for `WATCH` and `EXEC`.
//!
//! The evaluator keeps no state per connection. `WATCH` returns a token with the key's location and
//! version, and `EXEC` sends the token back. Changing a key removes its version, and a new leader
//! starts with none. A transaction runs only if all of its versions are still present, which proves
//! that nothing changed. Forgetting a version is therefore always safe.

use std::collections::HashMap;

use tollkeeper_engine::store::effects::ALL_DATABASES;
use tollkeeper_engine::store::{Location, NEVER, millis};

use super::staged_writes::StagedWrites;

/// The size of a token: the location and the version, each a little-endian `u64`.
pub const WATCH_BYTES: usize = 16;

/// The bits of a version below the Raft term, which keeps different leaders' versions distinct.
const VERSION_BITS: u32 = 40;

#[derive(Clone, Copy)]
struct Watch {
    version: u64,
    /// `None` if the key does not exist, so that clearing the database does not change it.
    database: Option<u8>,
    /// In milliseconds of cluster time. Expiry counts as a change.
    expires_at: i64,
}

/// The versions of watched keys. Memory is bounded by keeping two generations, and dropping the
/// older when the current one is full.
pub(super) struct Watches {
    current: HashMap<Location, Watch>,
    previous: HashMap<Location, Watch>,
    last_version: u64,
}

impl Watches {
    /// Creates an empty set. `term` must be unique among the evaluators that a connection can
    /// reach.
    pub(super) fn new(term: u64) -> Self {
        Self {
            current: HashMap::new(),
            previous: HashMap::new(),
            last_version: term << VERSION_BITS,
        }
    }

    /// Watches the key `name`, and appends its token to `out`.
    pub(super) fn watch(&mut self, staged: &mut StagedWrites<'_>, name: &[u8], out: &mut Vec<u8>) {
        let key = staged.open(name);
        let location = staged.location(key);
        let value = staged.value(key);

        self.last_version += 1;
        // A key that is already watched keeps its version. Its database and expiry are refreshed,
        // because an earlier `WATCH` may have seen effects that were later lost.
        let watch = Watch {
            version: self.find(location, staged).map_or(self.last_version, |watch| watch.version),
            database: value.map(|_| staged.database),
            expires_at: value.map_or(NEVER, |value| value.expires_at),
        };

        if self.current.len() >= staged.thresholds.watches_min {
            core::mem::swap(&mut self.current, &mut self.previous);
            self.current.clear();
        }
        self.current.insert(location, watch);
        out.extend([location.0, watch.version].map(u64::to_le_bytes).as_flattened());
    }

    fn find(&self, location: Location, staged: &StagedWrites<'_>) -> Option<Watch> {
        let watch = self.current.get(&location).or_else(|| self.previous.get(&location))?;
        Some(*watch).filter(|watch| watch.expires_at >= millis(staged.now.time))
    }

    /// Returns whether every token in `watched` is still valid.
    pub(super) fn are_unchanged(&self, watched: &[u8], staged: &StagedWrites<'_>) -> bool {
        let (numbers, _) = watched.as_chunks::<8>();
        let (pairs, _) = numbers.as_chunks::<2>();
        pairs.iter().all(|pair| {
            let [location, version] = pair.map(u64::from_le_bytes);
            self.find(Location(location), staged).is_some_and(|watch| watch.version == version)
        })
    }

    /// Invalidates every watch, for when clients may have read effects that were lost.
    pub(super) fn invalidate_all(&mut self) {
        self.current = HashMap::new();
        self.previous = HashMap::new();
    }

    pub(super) fn record_change(&mut self, location: Location) {
        for generation in [&mut self.current, &mut self.previous] {
            if !generation.is_empty() {
                generation.remove(&location);
            }
        }
    }

    /// Invalidates the watches on all existing keys in the database `cleared`.
    pub(super) fn record_clear(&mut self, cleared: u8) {
        let is_unaffected = |database| cleared != database && cleared != ALL_DATABASES;
        for generation in [&mut self.current, &mut self.previous] {
            generation.retain(|_, watch| watch.database.is_none_or(is_unaffected));
        }
    }
}
