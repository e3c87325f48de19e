//! `tollkeeper chart members`: the job that runs beside the pods of each revision, until each is a voter.
//! Only the job of the install may create a cluster, because lost volumes look like a first start.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use serde_json::json;

use crate::cli::backup::newest_in;
use crate::cli::succeed;
use crate::disk::has_instance;
use crate::frontends::http::admin::bodies::ClusterStatus;
use crate::node::{self, Successor, seat_of};

use super::pods::{Pod, Release, Revision};
use super::{ChartError, within};

/// How long the pods have to start and catch up.
const TIME_MAX: Duration = Duration::from_secs(1800);

#[derive(Args)]
pub(super) struct Members {
    #[command(flatten)]
    release: Release,
    /// Directory with the chart's ConfigMap
    #[arg(long, value_name = "DIR")]
    installed: PathBuf,
    /// Create the cluster if all pods are empty, and no node knows them
    #[arg(long)]
    create: bool,
    /// Create nothing if this file exists. A rollback to the first revision brings its job back
    #[arg(long, value_name = "FILE")]
    unless: Option<PathBuf>,
    /// Create it from this backup, or from the newest one in this directory
    #[arg(long, value_name = "FILE|DIR", requires = "data")]
    backup: Option<PathBuf>,
    /// The data directory of the first pod, for --backup
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
}

#[derive(Args)]
pub(super) struct RestoreAlone {
    /// The backup, or a directory whose newest backup is taken
    #[arg(long, value_name = "FILE|DIR")]
    backup: PathBuf,
    /// The node's data directory
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
}

impl RestoreAlone {
    pub(super) fn run(self) -> Result<(), ChartError> {
        let Self { backup, data } = self;
        if has_instance(&data) { Ok(()) } else { restore(&backup, &data, &Successor::Alone) }
    }
}

impl Members {
    pub(super) fn run(self) -> Result<(), ChartError> {
        let may_create = self.create && !self.unless.as_deref().is_some_and(Path::exists);
        within(TIME_MAX, || {
            let revision = self.release.read(&self.installed)?;
            if revision.pods.is_empty() {
                return Err(ChartError::Refused("the ConfigMap names no pods".to_owned()));
            }
            match revision.leader() {
                Ok((leader, status)) => add_missing(&revision, leader, &status),
                // With principals, this job may not be allowed to ask for the leader.
                Err(_)
                    if revision.pods.iter().all(|pod| pod.status().is_err() && pod.is_ready()) =>
                {
                    Ok(())
                }
                Err(_) if may_create => self.create_cluster(&revision),
                Err(why) => Err(ChartError::NotYet(format!(
                    "{why}. If most volumes are lost, restore a backup or recover the cluster"
                ))),
            }
        })
    }

    fn create_cluster(&self, revision: &Revision) -> Result<(), ChartError> {
        for (index, pod) in revision.pods.iter().enumerate() {
            let status = pod.status()?;
            // An earlier try may have invited some pods. They have no log yet.
            let is_invited = index > 0 && status.state != "waiting" && status.nodes.is_empty();
            if !is_invited && (status.state != "waiting" || status.problem.is_some()) {
                let why = format!("{} belongs to a cluster, which has no leader yet", pod.name);
                return Err(ChartError::NotYet(why));
            }
        }
        let first = &revision.pods[0];
        if let (Some(backup), Some(data), Some(node)) = (&self.backup, &self.data, first.seat) {
            let (name, peer) = (self.release.name.clone(), first.peer.clone());
            if !has_instance(data) {
                restore(backup, data, &Successor::Cluster { name, node, peer })?;
            }
        } else {
            let members = revision.pods.iter().filter_map(|pod| Some((pod.seat?, &pod.peer)));
            let members: BTreeMap<u64, &String> = members.collect();
            first.post("/v1/cluster/init", &json!({ "members": members }))?;
            succeed("created the cluster");
        }
        Err(ChartError::NotYet("the new cluster elects its leader".to_owned()))
    }
}

fn restore(backup: &Path, data: &Path, successor: &Successor) -> Result<(), ChartError> {
    let unreadable = |source| ChartError::Unreadable { path: backup.into(), source };
    let file = newest_in(backup).map_err(unreadable)?;
    let counters = node::restore_backup(&file, data, successor)?.counters;
    succeed(&format!("restored {counters} counters from {}", file.display()));
    Ok(())
}

/// Does the next step for each pod whose seat has no voter.
fn add_missing(
    revision: &Revision,
    leader: &Pod,
    status: &ClusterStatus,
) -> Result<(), ChartError> {
    let voters = status.nodes.iter().filter(|member| member.role == "voter");
    let taken: Vec<u64> = voters.map(|member| seat_of(member.node)).collect();
    let add = |pod: &Pod| {
        // The leader would wait ten seconds for a pod that has not started.
        pod.status()?;
        let added =
            leader.post("/v1/cluster/add", &json!({ "node": pod.seat, "peer": pod.peer }))?;
        let promoted = leader.post("/v1/cluster/promote", &json!({ "node": added["node"] }))?;
        if promoted["role"] != "voter" {
            return Err(ChartError::NotYet(format!("{} catches up", pod.name)));
        }
        succeed(&format!("{} votes as node {}", pod.name, added["node"]));
        Ok(())
    };
    let missing =
        revision.pods.iter().filter(|pod| pod.seat.is_some_and(|at| !taken.contains(&at)));
    let results: Vec<_> = missing.map(add).collect();
    results.into_iter().collect()
}
