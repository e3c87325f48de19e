//! Opens this node's Raft log with the configured durability and disk budget.

use std::io;
use std::path::Path;

use tollkeeper_disk::log::{Durability, Log, SEGMENT_BYTES, Settings, TailStatus};
use tollkeeper_disk::{Directory, DiskSpace, InstanceIdentity, boot_id, replacement_remedy};
use tollkeeper_platform::logging;

use crate::config::{ClusterConfig, Fsync, LOG_BYTES_MAX, LOG_BYTES_MAX_LOWEST};
use crate::{EXIT_LOG_FAILED, StartError};

use super::{random_number, system_error};

/// Returns the log's disk budget. The default leaves most of a small disk for snapshots.
pub(super) fn log_bytes_max(data: &Path, cluster: &ClusterConfig) -> u64 {
    let quarter_of_disk = DiskSpace::for_path(data).map_or(u64::MAX, |disk| disk.total / 4);
    cluster.log_bytes_max.unwrap_or(quarter_of_disk.clamp(LOG_BYTES_MAX_LOWEST, LOG_BYTES_MAX))
}

/// Opens the log, and fails if a power loss may have removed acknowledged records. Any later write
/// error exits the process.
pub(super) fn open_log(
    path: &Path,
    identity: InstanceIdentity,
    cluster: &ClusterConfig,
    bytes_max: u64,
    cache_bytes: u64,
) -> Result<Log, StartError> {
    let boot = boot_id().map_err(system_error("boot id"))?;
    let salt = random_number()?;
    let mut settings = Settings::new(identity.id, path.display().to_string(), boot, salt);
    settings.recent_bytes = cache_bytes as usize;
    // The log grows and shrinks by whole segments, so a segment must be small relative to the
    // budget.
    settings.segment_bytes = (bytes_max / 16).clamp(LOG_BYTES_MAX_LOWEST / 8, SEGMENT_BYTES);
    settings.durability = match cluster.fsync {
        Fsync::Always => Durability::Always,
        Fsync::Interval(span) => Durability::Interval(span),
        Fsync::Os => Durability::Os,
    };

    settings.on_failure = Some(Box::new(|error| {
        // After a failed write the contents of the disk are unknown, so no response may rely on the
        // log.
        logging::error!(
            %error,
            "cannot write the Raft log; stopping this node while the other nodes continue: check \
             whether the disk is full or faulty, then restart the node"
        );
        std::process::exit(EXIT_LOG_FAILED.into());
    }));

    let storage = Directory::open(path).map_err(|error| {
        let source = io::Error::other(format!("cannot open {}: {error:?}", path.display()));
        StartError::System { resource: "log directory", source }
    })?;
    let (log, recovery_report) = Log::open(storage, settings)?;
    if let Some(torn_tail) = &recovery_report.torn_tail {
        logging::info!(
            path = torn_tail.path,
            offset = torn_tail.offset,
            what = torn_tail.detail,
            "removed an incomplete record at the end of the log: power was lost while it was \
             written, so it was never acknowledged"
        );
    }

    if recovery_report.tail_status == TailStatus::MaybeLost {
        let node = cluster.node_id;
        let source = io::Error::other(format!(
            "power was lost while --fsync was not `always`: node {node} acknowledged votes and \
             charges before they were durable, and the end of its log may be missing. The node \
             must not rejoin with the same Raft node id; {}. If a majority of nodes report this, \
             charges may be lost: run `tollkeeper cluster recover` on the node with the most \
             complete log. `tollkeeper log inspect` shows what a node's log still contains",
            replacement_remedy(node)
        ));
        return Err(StartError::System { resource: "the log", source });
    }
    Ok(log)
}
