//! Turns a removed or damaged member back into an empty node, for `--self-replace`.
//!
//! A node *retires* by giving up its Raft node id for good, which frees its stable node id for
//! reuse. It renames its node file to a marker, which is the atomic commit point, and re-executes
//! itself. The new process finds the marker, and deletes or quarantines the old files. After a
//! crash, the next start resumes the cleanup. Only files that a node writes are touched.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{env, fs, io, process};

use tokio::time::sleep;
use tollkeeper_cluster::ClusterNode;
use tollkeeper_cluster::stable_node_id;
use tollkeeper_disk::{
    DiskError, NODE_FILE, delete_node_files, lock, mark_emptied, move_node_files, sync_directory,
};
use tollkeeper_platform::logging;

use crate::{EXIT_REPLACE, StartError};

use super::node_file::NodeFile;
use super::system_error;

/// The node file's name while the node's files await deletion.
const REMOVED_MARKER: &str = "removed";

/// The node file's name while the node's files await quarantine.
const QUARANTINE_MARKER: &str = "setting-aside";

/// Holds the files from the most recent time that damage was found.
const QUARANTINE_DIRECTORY: &str = "damaged";

/// How long a replacement node waits for its first log entry. After that, the node assumes that it
/// was removed before it learned of any peer.
const FIRST_ENTRY_TIME_MAX: Duration = Duration::from_secs(600);

/// The reason that a node retires.
pub(super) enum Retirement {
    /// The leader `by` reported that this node was removed.
    Removed {
        by: u64,
    },
    /// The node was given a new Raft node id, but no leader sent it the log.
    NeverSynced,
    Damaged(DiskError),
}

pub(super) async fn wait_for_retirement(node: Arc<ClusterNode>) -> Retirement {
    let never_synced = async {
        sleep(FIRST_ENTRY_TIME_MAX).await;
        let status = node.raft_status();
        status.node != stable_node_id(status.node) && status.members.is_empty()
    };
    tokio::select! {
        by = node.wait_removed() => Retirement::Removed { by },
        true = never_synced => Retirement::NeverSynced,
    }
}

impl Retirement {
    /// Logs the reason, and durably renames the node file to a marker.
    pub(super) fn record(&self, data: &Path) -> io::Result<()> {
        let marker = match self {
            Self::Removed { by } => {
                logging::warn!(
                    "the leader, node {by}, reports that this node was removed; deleting local \
                     data and waiting to be added again"
                );
                REMOVED_MARKER
            }
            Self::NeverSynced => {
                logging::warn!(
                    "no leader has replicated its log to this node; discarding this Raft node id \
                     and waiting to rejoin"
                );
                REMOVED_MARKER
            }
            Self::Damaged(error) => {
                logging::error!(
                    "{}. The node will move its files to {} and rejoin as an empty node: check the \
                     disk, and delete that directory once the node is ready",
                    error.message_without_remedy(),
                    data.join(QUARANTINE_DIRECTORY).display()
                );
                QUARANTINE_MARKER
            }
        };

        // The node has rejoined since any earlier quarantine, so the cluster has everything that
        // those files held.
        delete_quarantined(data)?;
        fs::rename(data.join(NODE_FILE), data.join(marker))?;
        sync_directory(data)
    }
}

/// Replaces this process with a new one that has the same arguments, or exits if that fails.
pub(super) fn reexec() -> ! {
    let mut arguments = env::args_os();
    let name = arguments.next().unwrap_or_default();
    let error = match env::current_exe() {
        Ok(program) => process::Command::new(program).arg0(name).args(arguments).exec(),
        Err(error) => error,
    };
    logging::error!(
        %error,
        "automatic restart failed, exiting; start the node again with the same settings"
    );
    process::exit(EXIT_REPLACE.into());
}

/// Deletes or quarantines the node's files if `data` has a marker. Call it at startup, before
/// opening the directory.
pub(crate) fn clear_if_retired(data: &Path) -> Result<(), StartError> {
    // An unrelated file may have the same name, so check the contents too.
    let is_marker = |name: &&str| NodeFile::is_node_file(&data.join(name));
    let marker = [REMOVED_MARKER, QUARANTINE_MARKER].into_iter().find(is_marker);
    let Some(marker) = marker.filter(|_| !data.join(NODE_FILE).exists()) else { return Ok(()) };
    let _lock = lock(data)?;
    clear(data, marker).map_err(system_error("files of this node's previous Raft node id"))
}

/// Returns the quarantine directory, if it holds a node's files.
pub(super) fn quarantine_directory(data: &Path) -> Option<PathBuf> {
    let directory = data.join(QUARANTINE_DIRECTORY);
    NodeFile::is_node_file(&directory.join(NODE_FILE)).then_some(directory)
}

/// Removes the marker last, so that an interrupted cleanup is repeated.
fn clear(data: &Path, marker: &str) -> io::Result<()> {
    // Make the rename durable first. If a power loss brought the node file back, the node would run
    // without its log.
    sync_directory(data)?;
    let damaged = data.join(QUARANTINE_DIRECTORY);
    if marker == REMOVED_MARKER {
        delete_node_files(data)?;
        mark_emptied(data)?;
        fs::remove_file(data.join(marker))?;
    } else {
        move_node_files(data, &damaged)?;
        mark_emptied(data)?;
        fs::rename(data.join(marker), damaged.join(NODE_FILE))?;
    }
    sync_directory(data)
}

fn delete_quarantined(data: &Path) -> io::Result<()> {
    let Some(directory) = quarantine_directory(data) else { return Ok(()) };
    delete_node_files(&directory)?;
    // The directory stays if it contains unrelated files.
    let _ = fs::remove_dir(directory);
    Ok(())
}
