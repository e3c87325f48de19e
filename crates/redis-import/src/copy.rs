//! Scans one source server, and copies its keys to the target in batches.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::thread;
use std::time::Duration;

use indicatif::ProgressBar;
use tollkeeper_engine::cold_sort::ColdSort;

use crate::error::Error;
use crate::read::{ReadFailure, ReadResult, Redirection, SlotRole, Value, read_keys};
use crate::server::{Dialer, Server};
use crate::tally::{Key, KeyTally, Outcome};
use crate::target::{self, NAME_BYTES_MAX, Refusal, Target};
use crate::topology::Topology;

/// The `COUNT` argument of `SCAN`, and the maximum number of keys in a batch.
const SCAN_COUNT: usize = 200;

const RETRIES_MAX: u32 = 8;

/// The number of retries without a delay. Two redirections are normal for a migrating slot. More
/// suggest that the nodes need time to converge.
const IMMEDIATE_RETRIES: u32 = 3;
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// The maximum number of a slot's keys that `is_orphaned` searches.
const SLOT_KEYS_MAX: &[u8] = b"100000";

pub struct CopyOptions {
    /// `None` selects all databases.
    pub database: Option<u32>,
    pub pattern: String,
    pub mode: CopyMode,
    pub keeps_existing: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum CopyMode {
    Write,
    DryRun,
}

pub struct Copier {
    pub options: CopyOptions,
    pub dialer: Dialer,
    pub target: Target,
    pub tally: KeyTally,
    pub bar: ProgressBar,
    /// Formats the number of copied keys for `bar`.
    pub bar_message: fn(u64) -> String,
}

/// A key that has been selected for copying.
#[derive(Clone, Copy)]
struct PendingKey<'a> {
    key: Key<'a>,
    /// Whether the target already has the key.
    exists: bool,
}

/// The servers from which a batch of keys may be read.
struct Sources<'a> {
    scanned: &'a mut Server,
    /// `None` if redirections are not followed.
    topology: Option<&'a Topology>,
    redirect_targets: HashMap<(String, u16), Server>,
}

impl Copier {
    /// Copies the unfinished keys in the selected databases of `server`. Follows cluster
    /// redirections if given a `topology`.
    pub(crate) fn copy_server(
        &mut self,
        server: &mut Server,
        topology: Option<&Topology>,
    ) -> Result<(), Error> {
        let endpoint = server.client.route.endpoint.to_string();
        let listed = server.info.databases();
        if listed.is_none() && self.options.database.is_none() {
            self.tally.unscanned.insert(format!(
                "{endpoint} does not list its databases, so only database 0 was read; specify the \
                 database in the address"
            ));
        }

        let mut databases = listed.unwrap_or_default();
        let mut excluded = BTreeMap::new();
        if let Some(only) = self.options.database {
            let keys = databases.remove(&only).unwrap_or(0);
            excluded = std::mem::replace(&mut databases, BTreeMap::from([(only, keys)]));
            excluded.retain(|_, keys| *keys > 0);
        }
        // A server that is still loading lists no keys. Scan anyway, to get its error.
        if databases.is_empty() {
            databases.insert(0, 0);
        }
        self.tally.servers.insert(endpoint, excluded);

        for (database, keys) in databases {
            self.bar.set_position(0);
            self.bar.set_length(keys);
            self.copy_database(server, topology, database)?;
        }
        Ok(())
    }

    fn copy_database(
        &mut self,
        server: &mut Server,
        topology: Option<&Topology>,
        database: u32,
    ) -> Result<(), Error> {
        server.client.select(database)?;
        let scan_count = SCAN_COUNT.to_string();
        let mut cursor = b"0".to_vec();
        loop {
            self.tally.check_capacity()?;
            let pattern = self.options.pattern.as_bytes();
            let scan = [b"SCAN", &cursor[..], b"MATCH", pattern, b"COUNT", scan_count.as_bytes()];
            let mut page = server.client.call(&scan)?.into_texts().into_iter();
            cursor = page
                .next()
                .ok_or_else(|| server.client.unsuitable_error("its reply to SCAN is empty"))?;

            let mut names: Vec<Vec<u8>> = page.collect();
            // With a pattern, Redis does not report how many keys it examined.
            self.bar.inc(if pattern == b"*" { names.len() } else { SCAN_COUNT } as u64);
            names.cold_sort();
            names.dedup();
            let mut keys: Vec<Key<'_>> = names.iter().map(|name| Key { database, name }).collect();
            keys.retain(|key| !self.tally.is_finished(*key));

            let mut sources =
                Sources { scanned: server, topology, redirect_targets: HashMap::new() };
            let copied =
                keys.chunks(SCAN_COUNT).try_for_each(|some| self.copy_keys(&mut sources, some));
            if let Err(error) = copied {
                keys.retain(|key| !self.tally.is_finished(*key));
                let reason = match error {
                    Error::Target(_) => {
                        format!("{error}; the key may be partially written on the target")
                    }
                    _ => error.to_string(),
                };
                for key in keys {
                    self.tally.record(key, Outcome::Failed(reason.clone()));
                }
                return Err(error);
            }

            self.bar.set_message((self.bar_message)(self.tally.copied));
            if cursor == b"0" {
                return Ok(());
            }
        }
    }

    /// Copies a batch of keys from one database. Records an outcome for each key, unless it returns
    /// an error.
    fn copy_keys(&mut self, sources: &mut Sources<'_>, keys: &[Key<'_>]) -> Result<(), Error> {
        let selected = self.select_keys(keys)?;
        let names: Vec<&[u8]> = selected.iter().map(|selected| selected.key.name).collect();
        let results = read_keys(sources.scanned, &names, SlotRole::Owner)?;
        assert_eq!(results.len(), selected.len(), "each key has a read result");

        let mut values = Vec::new();
        let mut misses = Vec::new();
        for (selected, result) in selected.into_iter().zip(results) {
            match result {
                Ok(value) => values.push((selected, value)),
                Err(read_failure) => misses.push((selected, read_failure)),
            }
        }
        self.write(values)?;

        for (selected, read_failure) in misses {
            let outcome = match self.retry_read(sources, selected.key, read_failure)? {
                Ok(value) => {
                    self.write(vec![(selected, value)])?;
                    continue;
                }
                Err(ReadFailure::NotFound) => Outcome::NotFound,
                Err(ReadFailure::Temporary(reason) | ReadFailure::Failed(reason)) => {
                    Outcome::Failed(reason)
                }
                Err(ReadFailure::Redirected(Redirection { slot, host, port, .. })) => {
                    Outcome::Failed(format!("its slot {slot} has moved to {host}:{port}"))
                }
            };
            self.tally.record(selected.key, outcome);
        }
        Ok(())
    }

    /// Returns the keys to copy, and records the outcome of the rest. Also selects the keys'
    /// database at the target.
    fn select_keys<'a>(&mut self, keys: &[Key<'a>]) -> Result<Vec<PendingKey<'a>>, Error> {
        let (keys, too_long): (Vec<Key<'a>>, Vec<Key<'a>>) =
            keys.iter().partition(|key| key.name.len() <= NAME_BYTES_MAX);
        for key in too_long {
            let reason = format!("the key name exceeds {NAME_BYTES_MAX} bytes");
            self.tally.record(key, Outcome::Failed(reason));
        }
        let Some(first) = keys.first() else { return Ok(Vec::new()) };

        let names: Vec<&[u8]> = keys.iter().map(|key| key.name).collect();
        let answers = self.target.exists(first.database, &names)?;
        let mut selected = Vec::new();
        for (key, answer) in keys.into_iter().zip(answers) {
            match answer {
                Err(Refusal(reason)) => self.tally.record(key, Outcome::Failed(reason)),
                Ok(true) if self.options.keeps_existing => {
                    self.tally.record(key, Outcome::SkippedExisting)
                }
                Ok(exists) => selected.push(PendingKey { key, exists }),
            }
        }
        Ok(selected)
    }

    /// Retries a failed read and follows redirections, up to `RETRIES_MAX` times.
    fn retry_read(
        &mut self,
        sources: &mut Sources<'_>,
        key: Key<'_>,
        mut read_failure: ReadFailure,
    ) -> Result<ReadResult, Error> {
        let moved_slot = match &read_failure {
            ReadFailure::Redirected(redirection) if redirection.role == SlotRole::Owner => {
                Some(redirection.slot)
            }
            _ => None,
        };
        for retry in 0..RETRIES_MAX {
            if retry >= IMMEDIATE_RETRIES
                && !matches!(read_failure, ReadFailure::NotFound | ReadFailure::Failed(_))
            {
                thread::sleep(RETRY_DELAY);
            }
            let result = match (&read_failure, sources.topology) {
                (ReadFailure::Temporary(_), _) => {
                    read_keys(sources.scanned, &[key.name], SlotRole::Owner)?.remove(0)
                }
                (ReadFailure::Redirected(redirection), Some(topology)) => {
                    let followed = self.follow_redirection(
                        &mut sources.redirect_targets,
                        topology,
                        key,
                        redirection,
                    );
                    followed.unwrap_or_else(|error| {
                        sources.redirect_targets.clear();
                        Err(ReadFailure::Failed(error.to_string()))
                    })
                }
                _ => break,
            };
            read_failure = match result {
                Ok(value) => return Ok(Ok(value)),
                Err(read_failure) => read_failure,
            };
        }

        if matches!(read_failure, ReadFailure::NotFound)
            && let Some(slot) = moved_slot
            && is_orphaned(sources.scanned, slot, key)?
        {
            let node = &sources.scanned.client.route.endpoint;
            read_failure = ReadFailure::Failed(format!(
                "the key is stored on {node}, which does not serve its slot {slot}"
            ));
        }
        Ok(Err(read_failure))
    }

    fn follow_redirection(
        &mut self,
        redirect_targets: &mut HashMap<(String, u16), Server>,
        topology: &Topology,
        key: Key<'_>,
        redirection: &Redirection,
    ) -> Result<ReadResult, Error> {
        let Redirection { host, port, role, .. } = redirection;
        let server = match redirect_targets.entry((host.clone(), *port)) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let routes = topology.routes_to(host, *port, &self.dialer);
                entry.insert(self.dialer.open(&routes)?)
            }
        };
        server.client.select(key.database)?;
        Ok(read_keys(server, &[key.name], *role)?.remove(0))
    }

    fn write(&mut self, values: Vec<(PendingKey<'_>, Value)>) -> Result<(), Error> {
        let mut small = Vec::new();
        for (selected, value) in values {
            let refusal = target::too_large(selected.key.name, &value);
            if refusal.is_some() || self.options.mode == CopyMode::DryRun {
                self.record_write(selected, refusal);
            } else if target::is_small(&value) {
                small.push((selected, value));
            } else {
                let refusal = self.target.write_large(selected.key.name, &value)?;
                self.record_write(selected, refusal);
            }
        }

        let keys: Vec<_> =
            small.iter().map(|(selected, value)| (selected.key.name, value)).collect();
        let refusals = self.target.write_small(&keys)?;
        for ((selected, _), refusal) in small.iter().zip(refusals) {
            self.record_write(*selected, refusal);
        }
        Ok(())
    }

    fn record_write(&mut self, selected: PendingKey<'_>, refusal: Option<Refusal>) {
        let outcome = match refusal {
            Some(Refusal(reason)) => Outcome::Failed(reason),
            None => Outcome::Copied { has_replaced: selected.exists },
        };
        self.tally.record(selected.key, outcome);
    }
}

/// Returns whether `server` still stores `key`, although it no longer serves `slot`. An abandoned
/// migration leaves such keys, which have not expired but cannot be read.
fn is_orphaned(server: &mut Server, slot: u16, key: Key<'_>) -> Result<bool, Error> {
    let slot = slot.to_string();
    let reply =
        server.client.call(&[b"CLUSTER", b"GETKEYSINSLOT", slot.as_bytes(), SLOT_KEYS_MAX])?;
    Ok(reply.into_texts().iter().any(|name| name == key.name))
}
