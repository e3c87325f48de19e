//! The keys that clients watch. `WATCH` gives the client a version of each, and `EXEC` runs only if
//! these versions are still here. A change removes a key's version, and a new leader has none. So a
//! transaction aborts unless it is proven that nothing has changed.

use std::collections::HashMap;

use tollkeeper_engine::store::effects::ALL_DATABASES;
use tollkeeper_engine::store::{Location, NEVER, millis};

use super::staged_writes::StagedWrites;

/// The bytes that `EXEC` carries for each key: its [`Location`] and its version.
pub const WATCH_BYTES: usize = 16;

/// The low bits of a version count watches. The others are the leader's term.
const VERSION_BITS: u32 = 40;

#[derive(Clone, Copy)]
struct Watch {
    version: u64,
    /// The key's database if it exists.
    database: Option<u8>,
    expires_at: i64,
}

pub(super) struct Watches {
    /// Once it is full, it replaces `older`, whose watches are forgotten.
    current: HashMap<Location, Watch>,
    previous: HashMap<Location, Watch>,
    last_version: u64,
}

impl Watches {
    /// No two evaluators that a connection can reach may have the same `term`.
    pub(super) fn new(term: u64) -> Self {
        Self {
            current: HashMap::new(),
            previous: HashMap::new(),
            last_version: term << VERSION_BITS,
        }
    }

    /// Appends what `EXEC` must carry for a key.
    pub(super) fn watch(&mut self, staged: &mut StagedWrites<'_>, name: &[u8], out: &mut Vec<u8>) {
        let key = staged.open(name);
        let location = staged.location(key);
        let value = staged.value(key);

        self.last_version += 1;
        // A key that is watched already keeps its version. Its database and expiry are read again,
        // because an earlier `WATCH` may have seen effects that were then lost.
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

    /// Whether none of these keys has changed or expired.
    pub(super) fn are_unchanged(&self, watched: &[u8], staged: &StagedWrites<'_>) -> bool {
        let (numbers, _) = watched.as_chunks::<8>();
        let (pairs, _) = numbers.as_chunks::<2>();
        pairs.iter().all(|pair| {
            let [location, version] = pair.map(u64::from_le_bytes);
            self.find(Location(location), staged).is_some_and(|watch| watch.version == version)
        })
    }

    /// Lets all transactions abort, because their clients may have read effects that are lost.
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

    pub(super) fn record_clear(&mut self, cleared: u8) {
        let stays = |database| cleared != database && cleared != ALL_DATABASES;
        for generation in [&mut self.current, &mut self.previous] {
            generation.retain(|_, watch| watch.database.is_none_or(stays));
        }
    }
}
