//! What has become of each key that a scan has found. A key counts once, however often it is found.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};

use crate::engine::cold_sort::ColdSort;

use super::error::Error;

/// The most keys of one import. Each takes 20 to 40 bytes of memory.
const KEYS_MAX: usize = 500_000_000;

/// The import stops once so many keys have failed, because it keeps all their names.
const FAILURES_MAX: usize = 1_000_000;

/// Of a longer name, only the beginning is shown.
const NAME_BYTES_SHOWN: usize = 1024;

#[derive(Clone, Copy)]
pub(super) struct Key<'a> {
    pub(super) database: u32,
    pub(super) name: &'a [u8],
}

pub(super) enum Outcome {
    Copied { has_replaced: bool },
    SkippedExisting,
    NotFound,
    Failed(String),
}

#[derive(Default)]
pub(super) struct KeyTally {
    /// Keys that were copied, or would be.
    pub(super) copied: u64,
    /// Those of them that the target had already.
    pub(super) replaced: u64,
    /// Keys that the target had already, and that `--keep-existing` leaves alone.
    pub(super) skipped_existing: u64,
    /// Keys that expired or were deleted meanwhile.
    pub(super) not_found: u64,
    /// What could not be scanned, in words. Nobody knows how many keys are missing for that.
    pub(super) unscanned: BTreeSet<String>,
    /// The servers that were scanned, with the number of keys in each database that the address
    /// leaves out.
    pub(super) servers: BTreeMap<String, BTreeMap<u32, u64>>,
    /// The fingerprints of the keys that the counts above include.
    finished: HashSet<u128>,
    /// The other keys, each with its name and the reason. They are tried again if a scan finds them
    /// again.
    failures: HashMap<u128, String>,
    hashers: [RandomState; 2],
}

impl KeyTally {
    pub(super) fn is_finished(&self, key: Key<'_>) -> bool {
        self.finished.contains(&self.fingerprint(key))
    }

    pub(super) fn record(&mut self, key: Key<'_>, outcome: Outcome) {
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

    /// Fails if the tally must not grow any more.
    pub(super) fn check_capacity(&self) -> Result<(), Error> {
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

    pub(super) fn found(&self) -> u64 {
        (self.finished.len() + self.failures.len()) as u64
    }

    pub(super) fn is_complete(&self) -> bool {
        self.failures.is_empty() && self.unscanned.is_empty()
    }

    /// A line for each key that was not copied, sorted.
    pub(super) fn failures(&self) -> Vec<&str> {
        let mut failures: Vec<&str> = self.failures.values().map(String::as_str).collect();
        failures.cold_sort();
        failures
    }

    /// How many keys each database has that the address leaves out.
    pub(super) fn other_databases(&self) -> BTreeMap<u32, u64> {
        let mut sums = BTreeMap::new();
        for (database, keys) in self.servers.values().flatten() {
            let sum: &mut u64 = sums.entry(*database).or_default();
            *sum = sum.saturating_add(*keys);
        }
        sums
    }

    /// 128 bits with random seeds, so that no two keys have the same.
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
