//! The keys that clients watch. `WATCH` gives the client a version of each, and `EXEC` runs only if
//! these versions are still here. A change removes a key's version, and a new leader has none. So a
//! transaction aborts unless it is proven that nothing has changed.

use std::collections::HashMap;

use tollkeeper_engine::store::effects::ALL_DATABASES;
use tollkeeper_engine::store::{Location, NEVER, millis};

use super::draft::Draft;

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
    newer: HashMap<Location, Watch>,
    older: HashMap<Location, Watch>,
    last_version: u64,
}

impl Watches {
    /// No two evaluators that a connection can reach may have the same `term`.
    pub(super) fn new(term: u64) -> Self {
        Self { newer: HashMap::new(), older: HashMap::new(), last_version: term << VERSION_BITS }
    }

    /// Appends what `EXEC` must carry for a key.
    pub(super) fn watch(&mut self, draft: &mut Draft<'_>, name: &[u8], out: &mut Vec<u8>) {
        let key = draft.open(name);
        let location = draft.location(key);
        let value = draft.value(key);

        self.last_version += 1;
        // A key that is watched already keeps its version. Its database and expiry are read again,
        // because an earlier `WATCH` may have seen effects that were then lost.
        let watch = Watch {
            version: self.find(location, draft).map_or(self.last_version, |watch| watch.version),
            database: value.map(|_| draft.database),
            expires_at: value.map_or(NEVER, |value| value.expires_at),
        };

        if self.newer.len() >= draft.sizes.watches_min {
            core::mem::swap(&mut self.newer, &mut self.older);
            self.newer.clear();
        }
        self.newer.insert(location, watch);
        out.extend([location.0, watch.version].map(u64::to_le_bytes).as_flattened());
    }

    fn find(&self, location: Location, draft: &Draft<'_>) -> Option<Watch> {
        let watch = self.newer.get(&location).or_else(|| self.older.get(&location))?;
        Some(*watch).filter(|watch| watch.expires_at >= millis(draft.now.time))
    }

    /// Whether none of these keys has changed or expired.
    pub(super) fn are_unchanged(&self, watched: &[u8], draft: &Draft<'_>) -> bool {
        let (numbers, _) = watched.as_chunks::<8>();
        let (pairs, _) = numbers.as_chunks::<2>();
        pairs.iter().all(|pair| {
            let [location, version] = pair.map(u64::from_le_bytes);
            self.find(Location(location), draft).is_some_and(|watch| watch.version == version)
        })
    }

    /// Lets all transactions abort, because their clients may have read effects that are lost.
    pub(super) fn end_all(&mut self) {
        self.newer = HashMap::new();
        self.older = HashMap::new();
    }

    pub(super) fn note_change(&mut self, location: Location) {
        for generation in [&mut self.newer, &mut self.older] {
            if !generation.is_empty() {
                generation.remove(&location);
            }
        }
    }

    pub(super) fn note_clear(&mut self, cleared: u8) {
        let stays = |database| cleared != database && cleared != ALL_DATABASES;
        for generation in [&mut self.newer, &mut self.older] {
            generation.retain(|_, watch| watch.database.is_none_or(stays));
        }
    }
}
