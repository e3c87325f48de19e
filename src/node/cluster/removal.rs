//! With `--self-replace`, a node that was removed from its cluster deletes its data and waits again. So
//! its seat can be used later, as when a cluster shrinks and then grows.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{env, fs, io, process};

use crate::cluster::seat_of;
use crate::disk::lock;
use crate::node::{EXIT_REPLACE, StartError};

use super::node_file::NODE;
use super::{LOG, Node, system};

/// The file `node` has this name from the removal until the data is deleted.
const REMOVED: &str = "removed";

/// What a node of a cluster writes, besides snapshots. Other files are somebody else's, and stay.
const OWN_FILES: [&str; 6] = ["instance", LOG, "addresses", "budgets", "history", "notices.jsonl"];

/// A node that has a new number, but nothing of the log after this long, was dropped before it knew any peer.
const FIRST_ENTRY_TIME_MAX: Duration = Duration::from_secs(600);

/// Waits until this node knows that it was removed, and then starts the program again.
pub(super) async fn start_again_when_removed(node: Arc<Node>, data: PathBuf) {
    let is_forgotten = async {
        tokio::time::sleep(FIRST_ENTRY_TIME_MAX).await;
        let status = node.raft_status();
        status.node != seat_of(status.node) && status.members.is_empty()
    };
    let why = tokio::select! {
        by = node.removed() => format!("node {by} says that this node was removed"),
        true = is_forgotten => "no leader has sent this node its log".to_owned(),
    };
    tracing::warn!("{why}: it deletes its data, and waits");
    let mut arguments = env::args_os();
    let marked = fs::rename(data.join(NODE), data.join(REMOVED));
    let error = marked.and_then(|()| env::current_exe()).map_or_else(
        |error| error,
        |program| {
            let name = arguments.next().unwrap_or_default();
            process::Command::new(program).arg0(name).args(arguments).exec()
        },
    );
    tracing::error!(%error, "this node cannot start itself again, and stops");
    process::exit(EXIT_REPLACE.into());
}

/// Deletes the data of a node that was removed.
pub(in crate::node) fn delete_if_removed(data: &Path) -> Result<(), StartError> {
    if !data.join(REMOVED).is_file() || data.join(NODE).exists() {
        return Ok(());
    }
    let _lock = lock(data)?;
    delete(data).map_err(system("the data of a removed node"))
}

fn delete(data: &Path) -> io::Result<()> {
    // If the file `node` came back after a loss of power, the node would go on without its log.
    fs::File::open(data)?.sync_all()?;
    for entry in fs::read_dir(data)? {
        let (name, path) = entry.map(|entry| (entry.file_name(), entry.path()))?;
        let name = name.to_string_lossy();
        let is_snapshot = name.split_once(".snap").is_some_and(|(at, _)| at.parse::<u64>().is_ok());
        if is_snapshot || OWN_FILES.contains(&&*name) {
            if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }?;
        }
    }
    fs::File::open(data)?.sync_all()?;
    fs::remove_file(data.join(REMOVED))
}
