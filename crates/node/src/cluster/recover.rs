//! Creates a new instance (a single server, or a cluster) from the state of an old one: from a
//! backup (`tollkeeper restore`), or from the only node that is left of a cluster
//! (`tollkeeper cluster recover`).
//!
//! Both load the state as a node does, and write it to a new data directory. The new instance keeps
//! the seed, because all keys derive from it. It gets a new id, by which nodes and clients of the
//! old instance notice the change. It never reuses the number of a permit or session.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tollkeeper_cluster::{
    Host, ListedMember, LoadedSnapshot, ReplayInput, SnapshotPoint, capture, replay, stable_node_id,
};
use tollkeeper_disk::{
    self as disk, ChangeMeta, ChangeRecord, DataDirectory, InstanceIdentity, STAGING_DIRECTORY,
    SnapshotHeader, VerifiedSnapshot, format_id, has_instance, has_log, install_staged, lock,
    lock_empty, map_file, move_node_files, remove_staging,
};
use tollkeeper_engine::key::Seed;
use tollkeeper_engine::time::{Now, UtcTime, WindowOffset};
use tollkeeper_platform::clock;
use tollkeeper_policy::{Identities, OverrideRecords, format_time};
use tollkeeper_service::Service;

use crate::host::ServiceHost;
use crate::restore::unused_serial;
use crate::{StartError, random_bytes};

use super::inspect::{StoppedNode, empty_host};
use super::legacy::format_2::{upgrade, upgrade_section};
use super::node_file::NodeFile;
use super::system_error;

/// The folder to which `cluster recover` moves the files of the old cluster.
const BACKUP_DIRECTORY: &str = "before-recovery";

/// The folder with the policy files of a node that runs alone. In a cluster the log has the policy.
const POLICY_DIRECTORY: &str = "policy";

/// Who continues with the state of another instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RestoreTarget {
    /// A node that runs alone.
    Standalone,
    /// The first node of a new cluster.
    Cluster {
        /// The cluster's name.
        name: String,
        /// The node's number.
        node: u64,
        /// The address at which other nodes reach it.
        peer: String,
    },
}

/// An instance that can be started now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewInstance {
    /// Its id.
    pub id: String,
    /// How many counters it has.
    pub counters: u64,
    /// The time of its state.
    pub state_at: UtcTime,
    /// The folder with its policy, if it runs alone and the backup has one.
    pub policy: Option<PathBuf>,
}

/// The state of an instance that does not run.
struct LoadedState {
    host: Arc<ServiceHost>,
    now: Now,
    /// The system's wall clock at that time.
    wall: UtcTime,
}

/// Restores a backup to an empty directory.
///
/// # Errors
/// The backup is damaged, or the directory is not empty.
pub fn restore_backup(
    backup: &Path,
    data: &Path,
    restore_target: &RestoreTarget,
) -> Result<NewInstance, StartError> {
    let verified = verify_backup(backup)?;
    let has_policy = !verified.cluster_section().is_empty();
    if !has_policy && *restore_target != RestoreTarget::Standalone {
        let reason = "this snapshot of data format 2 has no policy; restore it without `--cluster`, \
                   serve it with your policy, and restore a `tollkeeper backup` of that server";
        return Err(backup_error(backup, reason));
    }

    let _lock = lock_empty(data)?;
    let new = if has_policy {
        prepare(data, restore_target, &load_backup(backup, &verified)?)?
    } else {
        prepare_without_policy(data, &verified)?
    };
    install_staged(data).map_err(system_error("data directory"))?;
    Ok(new)
}

/// The seed, the identities and the overrides in a backup.
///
/// # Errors
/// It is damaged, or is a snapshot of data format 2, which has no such records.
pub fn read_backup_records(
    backup: &Path,
) -> Result<(Seed, Identities, OverrideRecords), StartError> {
    let verified = verify_backup(backup)?;
    if verified.cluster_section().is_empty() {
        return Err(backup_error(
            backup,
            "this snapshot of data format 2 has no identities and overrides",
        ));
    }
    let loaded = load_backup(backup, &verified)?.host.service.loaded_arc();
    Ok((*loaded.policy.seed(), loaded.identities.clone(), loaded.overrides().records().clone()))
}

fn backup_error(backup: &Path, reason: impl Display) -> StartError {
    StartError::Refused(format!("{}: {reason}", backup.display()))
}

fn verify_backup(backup: &Path) -> Result<VerifiedSnapshot, StartError> {
    let bytes = map_file(backup).map_err(|error| backup_error(backup, error))?;
    VerifiedSnapshot::verify(bytes)
        .map_err(|damage| backup_error(backup, format!("damaged: {damage}")))
}

/// Loads a backup that has a policy.
fn load_backup(backup: &Path, verified: &VerifiedSnapshot) -> Result<LoadedState, StartError> {
    let SnapshotHeader { instance: id, seed, wall, .. } = verified.outline().header;
    let host = empty_host(InstanceIdentity { id, seed, created_at: wall })?;

    let now = load_snapshot(verified, &host).and_then(|loaded| loaded.restore(&host));
    Ok(LoadedState {
        now: now.map_err(|error| backup_error(backup, error))?,
        host: Arc::new(host),
        wall,
    })
}

/// Loads a snapshot, and converts it first if it has data format 2.
fn load_snapshot(verified: &VerifiedSnapshot, host: &ServiceHost) -> io::Result<LoadedSnapshot> {
    if !verified.outline().is_format_2 {
        return LoadedSnapshot::load(verified, host);
    }

    let header = verified.outline().header;
    let section = upgrade_section(verified.cluster_section(), header.seed)?;
    let mut bytes = Vec::new();
    verified.write_upgraded(&header, &section, &mut bytes)?;
    let upgraded = VerifiedSnapshot::verify(bytes.into());
    let upgraded = upgraded.map_err(|damage| io::Error::other(damage.to_string()))?;
    LoadedSnapshot::load(&upgraded, host)
}

/// Like [`prepare`], from a snapshot that a single node wrote in data format 2. That has counters,
/// permits and sessions, but neither the policy nor overrides and identities.
fn prepare_without_policy(
    data: &Path,
    snapshot: &VerifiedSnapshot,
) -> Result<NewInstance, StartError> {
    let old = snapshot.outline().header;
    let today = clock::wall_now();
    let identity = InstanceIdentity { id: random_bytes()?, seed: old.seed, created_at: today };
    let mut data_directory = DataDirectory::open(&data.join(STAGING_DIRECTORY), identity)?;

    let header = SnapshotHeader {
        instance: identity.id,
        number: data_directory.next_number(),
        next_permit: unused_serial(old.next_permit, today),
        sessions_opened: unused_serial(old.sessions_opened, today),
        applied: Default::default(),
        ..old
    };

    let copied = data_directory.import_snapshot(snapshot, &header);
    copied
        .map_err(|error| io::Error::other(error.to_string()))
        .map_err(system_error("snapshot"))?;
    let counters = snapshot.outline().counts.counters();
    Ok(NewInstance { id: format_id(identity.id), counters, state_at: old.utc, policy: None })
}

/// Makes a new cluster of a stopped node, whose other nodes are `lost` for good. With `before`, it
/// leaves out that log entry and all later ones.
///
/// # Errors
/// The node's log or a snapshot is damaged, or `lost` does not name all other nodes. The text says
/// what the node lacks, and which nodes must be named.
pub fn recover(data: &Path, lost: &[u64], before: Option<u64>) -> Result<NewInstance, StartError> {
    finish_recovery(data)?;
    ensure_no_earlier_recovery(data)?;
    upgrade(data, None)?;

    let StoppedNode { node_file, storage, log, lock: _lock } = StoppedNode::open(data)?;
    let NodeFile { identity, node, name, .. } = node_file;
    let host = Arc::new(empty_host(identity)?);

    // The node does not know whether the last entries were committed. It replays them too, because
    // clients may have got answers for them.
    let to = log.last().map(|last| last.index.min(before.unwrap_or(u64::MAX).saturating_sub(1)));
    let input = ReplayInput {
        node,
        // A clone, because the original keeps the directory locked until the end.
        storage: Arc::clone(&storage),
        log,
        host: Arc::clone(&host) as Arc<dyn Host>,
        to,
    };
    let replayed = replay(input).map_err(system_error("the log"))?;
    if let Some(entry) = before.filter(|entry| replayed.to >= Some(*entry)) {
        let reason = format!(
            "a snapshot of node {node} has entry {entry}; recover another node, or restore a backup"
        );
        return Err(StartError::Refused(reason));
    }

    let (local, others): (Vec<_>, Vec<_>) =
        replayed.members.into_iter().partition(|member| member.node == node);
    let Some(ListedMember { peer, .. }) = local.into_iter().next() else {
        let reason = format!("node {node} is not a member of its cluster; recover another node");
        return Err(StartError::Refused(reason));
    };
    let is_lost = |member| lost.contains(&member) || lost.contains(&stable_node_id(member));
    if !others.iter().all(|other| is_lost(other.node)) {
        let names = others.iter().map(|other| format!("node {} at {}", other.node, other.peer));
        let numbers = others.iter().map(|other| other.node.to_string());
        return Err(StartError::Refused(format!(
            "node {node} has everything up to log entry {} of {}. The new cluster will lack what the \
             other nodes have acknowledged without it. They must be stopped for good: {}. If they \
             are only cut off, both clusters will grant every quota. If they are stopped, repeat the \
             command with `--lost {}`",
            replayed.to.unwrap_or_default(),
            format_time(replayed.now.utc),
            names.collect::<Vec<_>>().join(", "),
            numbers.collect::<Vec<_>>().join(","),
        )));
    }

    let restore_target = RestoreTarget::Cluster { name, node, peer };
    let now = replayed.now;
    let wall = replayed.now.utc;
    let new = prepare(data, &restore_target, &LoadedState { host, now, wall })?;
    swap_files(data).map_err(system_error("data directory"))?;
    Ok(new)
}

fn ensure_no_earlier_recovery(data: &Path) -> Result<(), StartError> {
    let old = data.join(BACKUP_DIRECTORY);
    // A recovered node gets its log when it starts.
    if has_instance(&old) && has_instance(data) && !has_log(data) {
        let reason = format!("{} is recovered already: start the node", data.display());
        return Err(StartError::Refused(reason));
    }
    if has_instance(&old) || old.join(disk::NODE_FILE).exists() {
        let reason = format!("{} is left from an earlier recovery; move it away", old.display());
        return Err(StartError::Refused(reason));
    }
    Ok(())
}

/// Finishes a recovery that was interrupted while it moved files, if there is one.
pub(crate) fn finish_recovery(data: &Path) -> Result<(), StartError> {
    let is_interrupted = || {
        let directories = [BACKUP_DIRECTORY, STAGING_DIRECTORY];
        !has_instance(data)
            && directories.iter().all(|directory| has_instance(&data.join(directory)))
    };
    if !is_interrupted() {
        return Ok(());
    }
    let _lock = lock(data)?;
    // The command may have been at work until this process got the lock.
    if is_interrupted() {
        swap_files(data).map_err(system_error("data directory"))?;
    }
    Ok(())
}

/// Moves the old files out and the new ones in. This can be repeated after a crash, because `node`
/// is the last of the old files to go.
fn swap_files(data: &Path) -> io::Result<()> {
    let old = data.join(BACKUP_DIRECTORY);
    if !old.join(disk::NODE_FILE).exists() {
        move_node_files(data, &old)?;
    }
    if data.join(disk::BACKUP_DIRECTORY).exists() {
        std::fs::rename(data.join(disk::BACKUP_DIRECTORY), old.join(disk::BACKUP_DIRECTORY))?;
    }
    install_staged(data)
}

/// Writes the data directory of a new instance to [`STAGING_DIRECTORY`].
fn prepare(
    data: &Path,
    restore_target: &RestoreTarget,
    state: &LoadedState,
) -> Result<NewInstance, StartError> {
    let LoadedState { host, now, wall } = state;
    let directory = data.join(STAGING_DIRECTORY);
    remove_staging(data).map_err(system_error("the folder `unfinished`"))?;
    let today = clock::wall_now();
    let seed = host.identity().seed;
    let identity = InstanceIdentity { id: random_bytes()?, seed, created_at: today };
    let mut data_directory = DataDirectory::open(&directory, identity)?;

    // The old cluster's windows may have been ahead of its machines' clocks: a `WindowOffset`. The new
    // instance has no lead, so it must choose a time between the two. It takes the one nearest to
    // this machine's clock.
    let old = *now;
    let now = Now::new(now.time, today.clamp(now.utc, now.aligned()));
    if old.window_offset != WindowOffset::NONE
        && let Some(table) = host.state().table_for_clock(old, now.utc)
    {
        host.state().set_clock(table);
    }
    host.state().totals().disable_legacy_rules();
    host.state().write_off_share_holders(now);
    host.state().totals().record_restore(today);

    let mut point = SnapshotPoint::standalone(now, *wall, 0);
    if let RestoreTarget::Cluster { node, peer, .. } = restore_target {
        point = point.for_new_cluster(*node, peer.clone()).map_err(system_error("members"))?;
    }
    let mut snapshot = capture(&**host, || (point, ())).map_err(system_error("snapshot"))?;
    let saved = &mut snapshot.state.saved;
    saved.next_permit = unused_serial(saved.next_permit, today);
    saved.sessions_opened = unused_serial(saved.sessions_opened, today);

    let written = data_directory.write(snapshot, &mut || {});
    let written = written.map_err(|error| io::Error::other(error.to_string()));
    let counters = written.map_err(system_error("snapshot"))?.counts.counters();

    let mut policy = None;
    match restore_target {
        RestoreTarget::Standalone => {
            let stamp = ChangeMeta { number: 0, time: now.time, wall: *wall };
            write_standalone_files(&host.service, &data_directory, &directory, stamp)?;
            policy = Some(data.join(POLICY_DIRECTORY));
        }
        RestoreTarget::Cluster { name, node, .. } => {
            let node = *node;
            let name = name.clone();
            let joined = NodeFile { identity, node, name, members: Default::default() };
            joined.write(&directory).map_err(system_error("data directory"))?;
        }
    }
    Ok(NewInstance { id: format_id(identity.id), counters, state_at: now.utc, policy })
}

/// Writes what a single node keeps outside its snapshots: operator changes, and the policy.
fn write_standalone_files(
    service: &Service,
    data_directory: &DataDirectory,
    directory: &Path,
    stamp: ChangeMeta,
) -> Result<(), StartError> {
    let ChangeMeta { number, time, wall } = stamp;
    let records = service.records().current();
    let changes = records.changes();
    let changes = changes.map(|change| ChangeRecord { number, time, wall, change });
    let saved = data_directory.change_file().rewrite(stamp, changes);
    saved.map_err(system_error("operator changes"))?;

    write_policy(&directory.join(POLICY_DIRECTORY), service.loaded().policy.sources())
        .map_err(system_error("policy"))
}

/// Writes the files of a policy. Their names may be paths of another machine.
fn write_policy(directory: &Path, sources: &[(String, String)]) -> io::Result<()> {
    std::fs::create_dir(directory)?;
    for (number, (name, text)) in (1..).zip(sources) {
        let stem = Path::new(name).file_stem().unwrap_or("policy".as_ref()).to_string_lossy();
        let mut path = directory.join(format!("{stem}.toml"));
        if path.exists() {
            path = directory.join(format!("{stem}-{number}.toml"));
        }
        std::fs::write(&path, text)?;
        std::fs::File::open(path)?.sync_all()?;
    }
    std::fs::File::open(directory)?.sync_all()
}
