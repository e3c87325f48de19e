//! Records the outcome of each key, so that a key counts once even if it is scanned repeatedly.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};

use tollkeeper_engine::cold_sort::ColdSort;

use crate::error::Error;

/// Each key takes 20 to 40 bytes of memory.
const KEYS_MAX: usize = 500_000_000;

/// Lower than `KEYS_MAX`, because the name of every failed key is kept.
const FAILURES_MAX: usize = 1_000_000;

const NAME_BYTES_SHOWN: usize = 1024;

#[derive(Clone, Copy)]
pub(crate) struct Key<'a> {
    pub(crate) database: u32,
    pub(crate) name: &'a [u8],
}

pub(crate) enum Outcome {
    Copied {
        has_replaced: bool,
    },
    SkippedExisting,
    /// The key expired or was deleted after the scan.
    NotFound,
    Failed(String),
}

#[derive(Default)]
pub struct KeyTally {
    /// In a dry run, the keys that would be copied.
    pub copied: u64,
    /// How many of the copied keys already existed at the target.
    pub replaced: u64,
    /// Keys that the target already had, and that `--keep-existing` left unchanged.
    pub skipped_existing: u64,
    pub not_found: u64,
    /// Messages about parts of the source that could not be scanned. The number of keys missed is
    /// unknown.
    pub unscanned: BTreeSet<String>,
    /// For each scanned server, the number of keys in each database that the address excludes.
    pub servers: BTreeMap<String, BTreeMap<u32, u64>>,
    /// The fingerprints of the keys that the counts above include.
    finished: HashSet<u128>,
    /// The name and error of each failed key, by fingerprint. A failed key is retried if a later
    /// scan finds it.
    failures: HashMap<u128, String>,
    hashers: [RandomState; 2],
}

impl KeyTally {
    pub(crate) fn is_finished(&self, key: Key<'_>) -> bool {
        self.finished.contains(&self.fingerprint(key))
    }

    /// Records the outcome of a key, replacing any earlier failure. Panics if the key is already
    /// finished.
    pub(crate) fn record(&mut self, key: Key<'_>, outcome: Outcome) {
        let fingerprint = self.fingerprint(key);
        assert!(!self.finished.contains(&fingerprint), "a key is finished only once");
        match outcome {
            Outcome::Copied { has_replaced } => {
                self.copied += 1;
                self.replaced += u64::from(has_replaced);
            }
            Outcome::SkippedExisting => self.skipped_existing += 1,
            Outcome::NotFound => self.not_found += 1,
            Outcome::Failed(reason) => {
                self.failures.insert(fingerprint, describe(key, &reason));
                return;
            }
        }
        self.failures.remove(&fingerprint);
        self.finished.insert(fingerprint);
    }

    /// Fails once the tally has reached its maximum size.
    pub(crate) fn check_capacity(&self) -> Result<(), Error> {
        if self.finished.len() >= KEYS_MAX {
            return Err(Error::TooMany { maximum: KEYS_MAX, what: "keys" });
        }
        if self.failures.len() >= FAILURES_MAX {
            return Err(Error::TooMany {
                maximum: FAILURES_MAX,
                what: "keys that were not copied",
            });
        }
        Ok(())
    }

    pub fn found(&self) -> u64 {
        (self.finished.len() + self.failures.len()) as u64
    }

    pub fn is_complete(&self) -> bool {
        self.failures.is_empty() && self.unscanned.is_empty()
    }

    pub fn failures(&self) -> Vec<&str> {
        let mut failures: Vec<&str> = self.failures.values().map(String::as_str).collect();
        failures.cold_sort();
        failures
    }

    /// Returns the number of keys in each excluded database, summed over all servers.
    pub fn other_databases(&self) -> BTreeMap<u32, u64> {
        let mut sums = BTreeMap::new();
        for (database, keys) in self.servers.values().flatten() {
            let sum: &mut u64 = sums.entry(*database).or_default();
            *sum = sum.saturating_add(*keys);
        }
        sums
    }

    /// Returns a randomly seeded 128-bit hash, so the chance of a collision is negligible.
    fn fingerprint(&self, key: Key<'_>) -> u128 {
        let [high, low] =
            self.hashers.each_ref().map(|hasher| hasher.hash_one((key.database, key.name)));
        (u128::from(high) << 64) | u128::from(low)
    }
}

fn describe(key: Key<'_>, reason: &str) -> String {
    let excerpt = &key.name[..key.name.len().min(NAME_BYTES_SHOWN)];
    let mut line = excerpt.escape_ascii().to_string();
    if excerpt.len() < key.name.len() {
        line.push_str(&format!("… ({} bytes)", key.name.len()));
    }
    line.push_str(&format!(": {reason}"));
    if key.database != 0 {
        line.push_str(&format!(" (database {})", key.database));
    }
    line
}
