//! Upgrades a data directory from format 2, which stores API keys in plain text, to format 3, which
//! stores their hashes.
//!
//! `tollkeeper_disk` converts the files into a staging directory and swaps them in. This module
//! converts the parts that only the node can decode, and checks that the node will be able to start
//! afterwards. It handles both standalone and cluster nodes.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use tollkeeper_cluster::change::Change;
use tollkeeper_cluster::entry::Action;
use tollkeeper_cluster::legacy::format_2;
use tollkeeper_disk::log::{self, ReadOnlyLog, SEGMENT_BYTES, Settings};
use tollkeeper_disk::{
    BACKUP_DIRECTORY, DataDirectory, RestoreFrom, Upgrade, UpgradedFiles, boot_id, finish_upgrade,
    has_instance, lock,
};
use tollkeeper_engine::key::Seed;
use tollkeeper_platform::logging;

use crate::cluster::node_file::NodeFile;
use crate::cluster::{LOG_DIRECTORY, system_error};
use crate::config::LOG_BYTES_MAX_LOWEST;
use crate::host::saved_state::{SavedState, encode_saved_state};
use crate::host::{LoggedChange, decode_logged_change};
use crate::policy_sources::PolicySources;
use crate::{StartError, load_policy};

#[derive(Default)]
pub(crate) struct ConversionCounts {
    files: UpgradedFiles,
    /// The number of log entries.
    entries: u64,
}

/// Upgrades `data` if it has format 2, or completes an interrupted upgrade.
///
/// A standalone node passes its `policy`. If that policy does not load, the directory is left
/// unchanged, so that the old binary can still run.
pub(crate) fn upgrade(data: &Path, policy: Option<&Path>) -> Result<(), StartError> {
    let old_files = data.join(BACKUP_DIRECTORY).display().to_string();
    if finish_upgrade(data)? {
        logging::info!(old_files, "finished the interrupted upgrade of the data directory");
    }
    let Some((upgrade, ConversionCounts { files, entries })) = prepare_upgrade(data)? else {
        return Ok(());
    };

    load_policy(policy, &Seed::new(upgrade.identity().seed))?;
    upgrade.commit()?;
    logging::info!(
        snapshots = files.snapshots,
        operator_changes = files.changes,
        log_entries = entries,
        old_files,
        "upgraded the data directory from format 2; the old files have API keys in plain text, \
         so remove them once you no longer need to downgrade"
    );
    Ok(())
}

/// Calls [`upgrade`] for a standalone node. If the disk is full, the node starts from the old files
/// and upgrades later.
pub(crate) fn upgrade_unless_disk_full(
    data: &Path,
    policy: Option<&Path>,
) -> Result<(), StartError> {
    match upgrade(data, policy) {
        Err(StartError::Data(error)) if error.is_disk_full() && has_instance(data) => {
            logging::warn!(
                %error,
                old_files = data.join(BACKUP_DIRECTORY).display().to_string(),
                "the data directory will be upgraded from format 2 once there is disk space for a \
                 copy of it; the old files have API keys in plain text, so remove them once you no \
                 longer need to downgrade"
            );
            Ok(())
        }
        upgraded => upgraded,
    }
}

/// Writes a converted copy of `data` to the staging directory, without committing it. Returns
/// `None` if no upgrade is needed.
pub(crate) fn prepare_upgrade(
    data: &Path,
) -> Result<Option<(Upgrade, ConversionCounts)>, StartError> {
    let Some(upgrade) = Upgrade::begin(data)? else { return Ok(None) };
    let seed = upgrade.identity().seed;
    let files = upgrade.convert(|section| upgrade_section(section, seed))?;
    let mut entries = 0;
    if let Some(node) = NodeFile::read(data)? {
        node.write(&upgrade.staging_directory()).map_err(system_error("data directory"))?;
        entries = convert_log(data, &upgrade)?;
    }
    Ok(Some((upgrade, ConversionCounts { files, entries })))
}

/// Converts a snapshot's cluster section, hashing the API keys in it.
pub(crate) fn upgrade_section(section: &[u8], seed: [u8; 16]) -> io::Result<Vec<u8>> {
    format_2::upgrade_section(section, |bytes| {
        let Some(saved) = SavedState::decode(bytes).map_err(io::Error::other)? else {
            return Ok(bytes.into());
        };
        let seed = Seed::new(seed);
        let changes: Vec<_> = saved.changes.collect::<Result<_, _>>().map_err(io::Error::other)?;
        let changes = changes.into_iter().map(|change| change.with_hashed_identity(&seed));
        Ok(encode_saved_state(&saved.sources, &saved.ids, changes))
    })
}

/// Writes a converted copy of the log, and returns the number of entries. Fails if replay would
/// need a policy that this version rejects.
fn convert_log(data: &Path, upgrade: &Upgrade) -> Result<u64, StartError> {
    let from = data.join(LOG_DIRECTORY);
    let to = upgrade.staging_directory().join(LOG_DIRECTORY);
    let identity = upgrade.identity();
    if !from.exists() {
        return Ok(0);
    }

    let seed = Seed::new(identity.seed);
    let boot = boot_id().map_err(system_error("boot id"))?;
    let mut check = PolicyReplayCheck::default();
    let mut replay_from = 0;
    if let Some(last) =
        DataDirectory::open(&upgrade.staging_directory(), identity)?.restore(RestoreFrom::Latest)?
    {
        replay_from = last.outline().header.applied.index + 1;
        let saved = format_2::host_bytes(last.cluster_section())
            .and_then(|bytes| SavedState::decode(bytes).map_err(io::Error::other));
        if let Some(SavedState { sources, .. }) =
            saved.map_err(system_error("the last snapshot"))?
        {
            check.record_policy(&sources, &seed);
            check.record_active(sources.version());
        }
    }

    let old = ReadOnlyLog::read(&lock(&from)?, &from.display().to_string(), identity.id, boot)?;
    let mut settings = Settings::new(identity.id, to.display().to_string(), boot, 0);
    settings.segment_bytes = (old.bytes() / 16).clamp(LOG_BYTES_MAX_LOWEST / 8, SEGMENT_BYTES);

    let mut entries = 0;
    let convert = |entry: log::Entry| {
        entries += 1;
        let is_replayed = entry.position.index >= replay_from;
        format_2::upgrade_entry(entry, |action| {
            convert_action(action, &seed, is_replayed.then_some(&mut check))
        })
    };
    log::copy(&old, || lock(&to), settings, convert)?;

    match check.blocking_error() {
        None => Ok(entries),
        Some(errors) => Err(StartError::Refused(format!(
            "cannot upgrade {}: its cluster has used a policy that this version rejects. Start the \
             old version again, apply a policy without these errors, run `tollkeeper cluster \
             snapshot` on each node, and then upgrade:\n{errors}",
            data.display()
        ))),
    }
}

/// Hashes the API keys in `action`. `check` is `None` for an entry that the latest snapshot covers.
fn convert_action(action: &mut Action, seed: &Seed, check: Option<&mut PolicyReplayCheck>) {
    match (action, check) {
        (Action::Batches(batches), Some(check)) => {
            for batch in batches {
                check.record_active(batch.policy);
            }
        }
        (Action::Change { change, .. }, check) => match (decode_logged_change(change), check) {
            (Ok(LoggedChange::Operator(old)), _) => {
                *change = Change::encode_operator(&old.with_hashed_identity(seed));
            }
            (Ok(LoggedChange::Policy(sources, _)), Some(check)) => {
                check.record_policy(&sources, seed)
            }
            _ => {}
        },
        _ => {}
    }
}

/// A check that replay needs no policy that this version rejects or interprets differently.
///
/// Replay would skip the requests under a rejected policy, and lose their charges. The log also
/// contains policies that the old binary refused. Those are harmless, and can be recognized because
/// the batches that follow name another version.
#[derive(Default)]
struct PolicyReplayCheck {
    /// The errors of each such policy, by version.
    errors: BTreeMap<u64, String>,
    /// The most recent policy, until a command batch shows which policy was in force.
    last: Option<u64>,
    /// The first policy in `errors` that was in force.
    needed: Option<u64>,
}

impl PolicyReplayCheck {
    fn record_policy(&mut self, sources: &PolicySources, seed: &Seed) {
        self.last = Some(sources.version());
        let errors = match sources.compile(seed) {
            Err(errors) => errors.to_string(),
            Ok(policy) if policy.has_braced_routes() => {
                "a route contains `{name}`, which the old version matches literally: use `:name`"
                    .to_owned()
            }
            Ok(_) => return,
        };
        self.errors.insert(sources.version(), errors);
    }

    /// Records that the snapshot or a command batch used the policy `version`.
    fn record_active(&mut self, version: u64) {
        self.last = None;
        self.needed = self.needed.or(self.errors.contains_key(&version).then_some(version));
    }

    fn blocking_error(&self) -> Option<&String> {
        self.errors.get(&self.needed.or(self.last)?)
    }
}
