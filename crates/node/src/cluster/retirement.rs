//! With `--self-replace`, a node gives up its number and becomes empty again: when the leader says
//! that it was removed, and when its files are damaged. So its [seat](stable_node_id) can be used again.
//!
//! The node renames its file `node`, which decides the matter, and starts its program again. That
//! start clears the directory, and a crash at any step only makes the next start go on. It touches
//! only files that a node writes.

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

/// The file `node` has this name from a removal until the data is deleted.
const REMOVED_MARKER: &str = "removed";

/// The file `node` has this name from the finding of damage until the data is set aside.
const QUARANTINE_MARKER: &str = "setting-aside";

/// The folder with the files of the last run that found them damaged.
const QUARANTINE_DIRECTORY: &str = "damaged";

/// A node that has a new number, but nothing of the log after this long, was dropped before it knew
/// any peer.
const FIRST_ENTRY_TIME_MAX: Duration = Duration::from_secs(600);

/// Why a node gives up its number.
pub(super) enum Retirement {
    /// This leader has refused it as removed.
    Removed { by: u64 },
    /// It has never had any state.
    NeverSynced,
    /// It cannot start from its files.
    Damaged(DiskError),
}

/// Waits until a running node must give up its number.
pub(super) async fn wait_for_retirement(node: Arc<ClusterNode>) -> Retirement {
    let is_forgotten = async {
        sleep(FIRST_ENTRY_TIME_MAX).await;
        let status = node.raft_status();
        status.node != stable_node_id(status.node) && status.members.is_empty()
    };
    tokio::select! {
        by = node.wait_removed() => Retirement::Removed { by },
        true = is_forgotten => Retirement::NeverSynced,
    }
}

impl Retirement {
    /// Notes on disk that the next start must clear the directory.
    pub(super) fn record(&self, data: &Path) -> io::Result<()> {
        let marker = match self {
            Self::Removed { by } => {
                logging::warn!(
                    "node {by}, which leads, says that this node was removed: it deletes its data, \
                     and waits"
                );
                REMOVED_MARKER
            }
            Self::NeverSynced => {
                logging::warn!(
                    "no leader has sent this node its log: it gives up its number, and waits"
                );
                REMOVED_MARKER
            }
            Self::Damaged(error) => {
                logging::error!(
                    "{}. The node moves its files to {}, and comes back as an empty node: check its \
                     disk, and delete that folder once the node is ready",
                    error.message_without_remedy(),
                    data.join(QUARANTINE_DIRECTORY).display()
                );
                QUARANTINE_MARKER
            }
        };

        // Files that were set aside after earlier damage can go. A leader has taken the node in
        // since then, so the cluster has all that was in them.
        delete_quarantined(data)?;
        fs::rename(data.join(NODE_FILE), data.join(marker))?;
        sync_directory(data)
    }
}

/// Replaces this process by a new run of the program.
pub(super) fn reexec() -> ! {
    let mut arguments = env::args_os();
    let name = arguments.next().unwrap_or_default();
    let error = match env::current_exe() {
        Ok(program) => process::Command::new(program).arg0(name).args(arguments).exec(),
        Err(error) => error,
    };
    logging::error!(%error, "this node cannot start itself again, and stops: start it as before");
    process::exit(EXIT_REPLACE.into());
}

/// Clears the directory of a node that has given up its number.
pub(crate) fn clear_if_retired(data: &Path) -> Result<(), StartError> {
    // Somebody else's file may have such a name.
    let is_marker = |name: &&str| NodeFile::is_node_file(&data.join(name));
    let marker = [REMOVED_MARKER, QUARANTINE_MARKER].into_iter().find(is_marker);
    let Some(marker) = marker.filter(|_| !data.join(NODE_FILE).exists()) else { return Ok(()) };
    let _lock = lock(data)?;
    clear(data, marker).map_err(system_error("the files of this node's last number"))
}

/// The folder with the damaged files of this node, if it has one.
pub(super) fn quarantine_directory(data: &Path) -> Option<PathBuf> {
    let directory = data.join(QUARANTINE_DIRECTORY);
    NodeFile::is_node_file(&directory.join(NODE_FILE)).then_some(directory)
}

fn clear(data: &Path, marker: &str) -> io::Result<()> {
    // If the file `node` came back after a loss of power, the node would go on without its log.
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
    // It stays if it has somebody else's files.
    let _ = fs::remove_dir(directory);
    Ok(())
}
