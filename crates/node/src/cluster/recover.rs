//! Creates a new instance (a standalone node or a cluster) from a backup, or from the last
//! surviving node of a cluster. The commands are `tollkeeper restore` and
//! `tollkeeper cluster recover`.
//!
//! Both commands load the old state, write it to a staging directory, and then move the files into
//! place. The new instance has a new id, by which old peers and clients detect the change. It keeps
//! the hash seed, from which all keys derive, and never reuses the serial number of a session or
//! permit.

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
use tollkeeper_engine::billing::BillingCommand;
use tollkeeper_engine::key::Seed;
use tollkeeper_engine::time::{Now, UtcTime, WindowOffset};
use tollkeeper_platform::clock;
use tollkeeper_policy::{Identities, OverrideRecords, format_time};
use tollkeeper_service::Service;

use crate::host::ServiceHost;
use crate::restore::unused_serial;
use crate::{StartError, policy_history, random_bytes};

use super::inspect::{StoppedNode, empty_host};
use super::legacy::format_2::{upgrade, upgrade_section};
use super::node_file::NodeFile;
use super::system_error;

/// Where recovery moves the node's old files.
const BACKUP_DIRECTORY: &str = "before-recovery";

/// Where a standalone restore writes the backup's policy files.
const POLICY_DIRECTORY: &str = "policy";

/// The kind of instance to create.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RestoreTarget {
    Standalone,
    /// A new cluster with a single member.
    Cluster {
        name: String,
        node: u64,
        /// The member's peer address, as `HOST:PORT`.
        peer: String,
    },
}

/// The result of a restore or recovery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewInstance {
    pub id: String,
    pub counters: u64,
    /// The wall time of the new instance's state.
    pub state_at: UtcTime,
    /// The directory to pass as `--policy`. `None` for a cluster, or if the backup has no policy.
    pub policy: Option<PathBuf>,
}

struct LoadedState {
    host: Arc<ServiceHost>,
    /// The time of the state.
    now: Now,
    /// The system clock when the state was saved.
    wall: UtcTime,
}

/// Creates a new instance from `backup` in `data`.
///
/// # Errors
///
/// Fails if the backup is damaged, or `data` is not empty.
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

/// Reads the hash seed, identities and overrides from `backup`.
///
/// # Errors
///
/// Fails if the backup is damaged, or is a standalone format 2 snapshot, which has no such records.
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

/// Loads a backup, which must contain a policy.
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

/// Loads a snapshot, first converting it in memory if it has format 2.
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

/// Stages a standalone format 2 snapshot by copying it under a new header. Such a snapshot has
/// counters, permits and sessions, but no policy, overrides or identities.
fn prepare_without_policy(
    data: &Path,
    snapshot: &VerifiedSnapshot,
) -> Result<NewInstance, StartError> {
    let old = snapshot.outline().header;
    let wall_now = clock::wall_now();
    let identity = InstanceIdentity { id: random_bytes()?, seed: old.seed, created_at: wall_now };
    let mut data_directory = DataDirectory::open(&data.join(STAGING_DIRECTORY), identity)?;

    let header = SnapshotHeader {
        instance: identity.id,
        number: data_directory.next_number(),
        next_permit: unused_serial(old.next_permit, wall_now),
        sessions_opened: unused_serial(old.sessions_opened, wall_now),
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

/// Turns the stopped node in `data` into the only member of a new cluster. With `before`, the log
/// entry with that index and all later ones are discarded.
///
/// `lost` confirms that the other members are permanently stopped. It may name them by Raft node id
/// or stable node id.
///
/// # Errors
///
/// Fails if the log or a snapshot is damaged, or `lost` omits a member. In the latter case, the
/// message says what may be lost and which nodes to name.
pub fn recover(data: &Path, lost: &[u64], before: Option<u64>) -> Result<NewInstance, StartError> {
    finish_recovery(data)?;
    ensure_no_earlier_recovery(data)?;
    upgrade(data, None)?;

    let StoppedNode { node_file, storage, log, lock: _lock } = StoppedNode::open(data)?;
    let NodeFile { identity, node, name, .. } = node_file;
    let host = Arc::new(empty_host(identity)?);

    // Replay even the entries that are not known to be committed, because clients may have received
    // responses for them.
    let to = log.last().map(|last| last.index.min(before.unwrap_or(u64::MAX).saturating_sub(1)));
    let input = ReplayInput {
        node,
        // The original keeps the directory locked until this function returns.
        storage: Arc::clone(&storage),
        log,
        host: Arc::clone(&host) as Arc<dyn Host>,
        to,
    };
    let replayed = replay(input).map_err(system_error("the log"))?;
    if let Some(entry) = before.filter(|entry| replayed.to >= Some(*entry)) {
        let reason = format!(
            "a snapshot of node {node} already includes entry {entry}; recover another node, or \
             restore a backup"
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
            "node {node} has all data up to log entry {} at {}. The new cluster will lack any \
             writes that the other nodes acknowledged without this node. These nodes must be \
             stopped permanently: {}. If they are only partitioned, both clusters will grant every \
             quota. Once they are stopped, rerun the command with `--lost {}`",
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

/// Fails if a recovery would overwrite the files that an earlier one set aside.
fn ensure_no_earlier_recovery(data: &Path) -> Result<(), StartError> {
    let old = data.join(BACKUP_DIRECTORY);
    // A recovered node has no log until its first start.
    if has_instance(&old) && has_instance(data) && !has_log(data) {
        let reason = format!("{} has already been recovered: start the node", data.display());
        return Err(StartError::Refused(reason));
    }
    if has_instance(&old) || old.join(disk::NODE_FILE).exists() {
        let reason =
            format!("{} is left over from an earlier recovery; move it elsewhere", old.display());
        return Err(StartError::Refused(reason));
    }
    Ok(())
}

/// Completes a recovery that was interrupted while swapping files.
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
    // Check again, because the command may have been running until the lock was acquired.
    if is_interrupted() {
        swap_files(data).map_err(system_error("data directory"))?;
    }
    Ok(())
}

/// Moves the old files aside and installs the staged ones. Can be repeated after a crash, because
/// the node file is the last old file to be moved.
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

/// Writes `state` to the staging directory under a new instance id.
fn prepare(
    data: &Path,
    restore_target: &RestoreTarget,
    state: &LoadedState,
) -> Result<NewInstance, StartError> {
    let LoadedState { host, now, wall } = state;
    let directory = data.join(STAGING_DIRECTORY);
    remove_staging(data).map_err(system_error("the directory `unfinished`"))?;
    let wall_now = clock::wall_now();
    let seed = host.identity().seed;
    let identity = InstanceIdentity { id: random_bytes()?, seed, created_at: wall_now };
    let mut data_directory = DataDirectory::open(&directory, identity)?;

    // The old cluster's windows may have run ahead of wall time. The new instance has no window
    // offset, so choose the time between the two that is closest to this machine's clock.
    let old = *now;
    let now = Now::new(now.time, wall_now.clamp(now.utc, now.aligned()));
    if old.window_offset != WindowOffset::NONE
        && let Some(table) = host.state().table_for_clock(old, now.utc)
    {
        host.state().set_clock(table);
    }
    host.state().write_off_share_holders(now);
    host.state().apply_billing(BillingCommand::RecordRestore(wall_now));

    let mut point = SnapshotPoint::standalone(now, *wall, 0);
    if let RestoreTarget::Cluster { node, peer, .. } = restore_target {
        point = point.for_new_cluster(*node, peer.clone()).map_err(system_error("members"))?;
    }
    let mut snapshot = capture(&**host, || (point, ())).map_err(system_error("snapshot"))?;
    let saved = &mut snapshot.state.saved;
    saved.next_permit = unused_serial(saved.next_permit, wall_now);
    saved.sessions_opened = unused_serial(saved.sessions_opened, wall_now);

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

/// Writes the operator changes, the policy and its history, which a standalone node reads from
/// separate files.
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
    policy_history::write(directory, &service.policies().history())
        .map_err(system_error("policy history"))?;

    write_policy(&directory.join(POLICY_DIRECTORY), service.loaded().policy.sources())
        .map_err(system_error("policy"))
}

/// Durably writes each source as a `.toml` file. A source's name may be a path on another machine,
/// so only its stem is used.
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
