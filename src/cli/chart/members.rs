//! `tollkeeper chart members`: the job that runs beside the pods of each revision, until each is a
//! voter. Only the job of the install may create a cluster, because lost volumes look like a first
//! start. If it finds a cluster on the volumes instead, it puts the install's policy in force
//! there.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, ValueEnum};
use serde_json::json;

use crate::admin::bodies::ClusterStatus;
use crate::cli::backup::newest_backup;
use crate::cli::succeed;
use crate::disk::has_instance;
use crate::node::{self, RestoreTarget, stable_node_id};

use super::pods::{HelmRelease, Pod, QUORUM_LOSS_HINT, Revision, WAITING_STATE};
use super::{ChartError, policy, retry_for};

/// How long the pods have to start and catch up.
const JOB_TIMEOUT: Duration = Duration::from_secs(1800);

/// The same for a hook. Kubernetes ends it after 280 s, and deletes its log.
const HOOK_TIMEOUT: Duration = Duration::from_secs(240);

/// How long a cluster whose pods are all ready may refuse the policy.
const POLICY_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Args)]
pub(super) struct Members {
    #[command(flatten)]
    release: HelmRelease,
    /// Directory with the chart's ConfigMap
    #[arg(long, value_name = "DIR")]
    installed: PathBuf,
    /// Create the cluster if all pods are empty, and no node knows them
    #[arg(long)]
    create: bool,
    /// Ignore --create and --policy if this file exists. A rollback to the first revision brings its job back
    #[arg(long, value_name = "FILE")]
    unless: Option<PathBuf>,
    /// Create it from this backup, or from the newest one in this directory
    #[arg(long, value_name = "FILE|DIR", requires = "data")]
    backup: Option<PathBuf>,
    /// The data directory of the first pod, for --backup
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Put the policy in force, if the volumes hold a cluster
    #[arg(long, value_name = "WHEN", env = "TOLLKEEPER_CHART_POLICY")]
    policy: Option<PolicyMode>,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum PolicyMode {
    /// In place of any other
    Always,
    /// Unless the cluster was running already, with a policy of `policy apply`
    UnlessApplied,
    /// In place of any other, and do nothing else
    Only,
}

/// What a job may still do, and what it has still to do.
struct JobState {
    may_create: bool,
    is_policy_pending: bool,
    /// Whether a policy of `policy apply` stays.
    keeps_applied_policy: bool,
}

#[derive(Args)]
pub(super) struct RestoreStandalone {
    /// The backup, or a directory whose newest backup is taken
    #[arg(long, value_name = "FILE|DIR")]
    backup: PathBuf,
    /// The node's data directory
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
}

impl RestoreStandalone {
    pub(super) fn run(self) -> Result<(), ChartError> {
        let Self { backup, data } = self;
        if has_instance(&data) {
            Ok(())
        } else {
            restore(&backup, &data, &RestoreTarget::Standalone)
        }
    }
}

impl Members {
    pub(super) fn run(self) -> Result<(), ChartError> {
        let is_install = !self.unless.as_deref().is_some_and(Path::exists);
        // An install starts the pods together with this job. So if one is ready, it ran before.
        let keeps_applied_policy = self.policy == Some(PolicyMode::UnlessApplied)
            && self.release.read_revision(&self.installed)?.pods.iter().any(Pod::is_ready);
        let mut tasks = JobState {
            may_create: is_install && self.create,
            is_policy_pending: is_install && self.policy.is_some(),
            keeps_applied_policy,
        };

        let time_max = if self.is_hook() { HOOK_TIMEOUT } else { JOB_TIMEOUT };
        retry_for(time_max, || self.reconcile(&mut tasks))
    }

    fn is_hook(&self) -> bool {
        self.policy == Some(PolicyMode::Only)
    }

    fn reconcile(&self, tasks: &mut JobState) -> Result<(), ChartError> {
        let revision = self.release.read_revision(&self.installed)?;
        if revision.pods.is_empty() {
            return Err(ChartError::Refused("the ConfigMap names no pods".to_owned()));
        }

        let added = match revision.leader() {
            Ok(_) if self.is_hook() => Ok(()),
            Ok((leader, status)) => add_missing_voters(&revision, leader, &status),
            // With principals, this job may not be allowed to ask for the leader.
            Err(_) if revision.pods.iter().all(|pod| pod.status().is_err() && pod.is_ready()) => {
                Ok(())
            }
            Err(error) => return self.reconcile_without_leader(&revision, tasks, &error),
        };

        // There is a cluster. If its pods are empty later, they have lost their volumes.
        tasks.may_create = false;
        if tasks.is_policy_pending {
            reconcile_policy(&revision, tasks.keeps_applied_policy)?;
            tasks.is_policy_pending = false;
        }
        added
    }

    fn reconcile_without_leader(
        &self,
        revision: &Revision,
        tasks: &mut JobState,
        cause: &ChartError,
    ) -> Result<(), ChartError> {
        let is_blank = revision.all_volumes_empty();
        if is_blank {
            // A new cluster begins with the pods' file.
            tasks.is_policy_pending = false;
        }

        if tasks.may_create {
            return self.create_cluster(revision);
        }
        if is_blank && self.release.chart_creates {
            return Err(ChartError::Refused(self.release.empty_volumes_message(revision)));
        }
        if is_blank && self.is_hook() {
            return Ok(());
        }
        if revision.has_member() {
            return Err(ChartError::Retryable(format!("{cause}. {QUORUM_LOSS_HINT}")));
        }
        Err(ChartError::Retryable(format!("{cause}. {}", self.release.recovery_hint(revision))))
    }

    fn create_cluster(&self, revision: &Revision) -> Result<(), ChartError> {
        for (index, pod) in revision.pods.iter().enumerate() {
            let status = pod.status()?;
            // An earlier try may have invited some pods. They have no log yet.
            let is_invited = index > 0 && status.state != WAITING_STATE && status.nodes.is_empty();
            let is_free = status.state == WAITING_STATE && status.problem.is_none();
            if !is_invited && !is_free {
                let reason = format!("{} belongs to a cluster, which has no leader yet", pod.name);
                return Err(ChartError::Retryable(reason));
            }
        }

        let first = &revision.pods[0];
        if let Some(backup) = &self.backup
            && let Some(data) = &self.data
            && let Some(node) = first.stable_node_id
        {
            let name = self.release.name.clone();
            let peer = first.peer.clone();
            if !has_instance(data) {
                restore(backup, data, &RestoreTarget::Cluster { name, node, peer })?;
            }
        } else {
            first.post("/v1/cluster/init", &json!({ "members": revision.members() }))?;
            succeed("created the cluster");
        }
        Err(ChartError::Retryable("the new cluster elects its leader".to_owned()))
    }
}

/// Puts the policy in force. While a pod is missing that may be the cause, so no failure is final.
fn reconcile_policy(revision: &Revision, keeps_applied: bool) -> Result<(), ChartError> {
    let replace = || policy::replace(revision, keeps_applied);
    if !revision.pods.iter().all(Pod::is_ready) {
        return replace();
    }
    retry_for(POLICY_TIMEOUT, replace).map_err(|error| {
        ChartError::Refused(format!(
            "the volumes hold a cluster, and the value `policy` cannot be put in force there: {error}. If \
             it has principals, set `adminTokenSecret`. To keep its policy, leave `policy` empty"
        ))
    })
}

fn restore(backup: &Path, data: &Path, restore_target: &RestoreTarget) -> Result<(), ChartError> {
    let unreadable = |source| ChartError::Unreadable { path: backup.into(), source };
    let file = newest_backup(backup).map_err(unreadable)?;
    let counters = node::restore_backup(&file, data, restore_target)?.counters;
    succeed(&format!("restored {counters} counters from {}", file.display()));
    Ok(())
}

/// Does the next step for each pod whose seat has no voter.
fn add_missing_voters(
    revision: &Revision,
    leader: &Pod,
    status: &ClusterStatus,
) -> Result<(), ChartError> {
    let voters = status.nodes.iter().filter(|member| member.role == "voter");
    let used_ids: Vec<u64> = voters.map(|member| stable_node_id(member.node)).collect();

    let missing = revision
        .pods
        .iter()
        .filter(|pod| pod.stable_node_id.is_some_and(|at| !used_ids.contains(&at)));

    // Every pod gets its step, also after an error of another.
    let results: Vec<_> = missing.map(|pod| add_voter(leader, pod)).collect();
    results.into_iter().collect()
}

fn add_voter(leader: &Pod, pod: &Pod) -> Result<(), ChartError> {
    // The leader would wait ten seconds for a pod that has not started.
    pod.status()?;

    let added =
        leader.post("/v1/cluster/add", &json!({ "node": pod.stable_node_id, "peer": pod.peer }))?;
    let promoted = leader.post("/v1/cluster/promote", &json!({ "node": added["node"] }))?;
    if promoted["role"] != "voter" {
        return Err(ChartError::Retryable(format!("{} catches up", pod.name)));
    }

    succeed(&format!("{} votes as node {}", pod.name, added["node"]));
    Ok(())
}
