//! `chart members`, the job that runs alongside each revision's pods until all are voters, and
//! `chart restore`.
//!
//! Only the install's job may create a cluster, because lost volumes look like a first start. If
//! that job finds an existing cluster on the volumes, it applies the install's policy instead.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, ValueEnum};
use serde_json::json;

use crate::admin::bodies::ClusterStatus;
use crate::cli::backup::newest_backup;
use crate::cli::print_output;
use crate::disk::has_instance;
use crate::node::{self, RestoreTarget, stable_node_id};

use super::pods::{HelmRelease, Pod, QUORUM_LOSS_HINT, Revision, WAITING_STATE};
use super::{ChartError, policy, retry_for};

/// How long the pods have to start and catch up.
const JOB_TIMEOUT: Duration = Duration::from_secs(1800);

/// The timeout when run as a hook. It must expire before Kubernetes kills the hook, after 280
/// seconds, and deletes its log.
const HOOK_TIMEOUT: Duration = Duration::from_secs(240);

/// How long to retry the policy when all pods are ready.
const POLICY_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Args)]
pub(in crate::cli) struct Members {
    #[command(flatten)]
    release: HelmRelease,
    /// Directory where the chart's ConfigMap is mounted
    #[arg(long, value_name = "DIR")]
    installed: PathBuf,
    /// Create the cluster if all pods are empty and no node lists them as members
    #[arg(long)]
    create: bool,
    /// Ignore --create and --policy if this file exists. This guards against a rollback to the
    /// first revision, which reruns the install job
    #[arg(long, value_name = "FILE")]
    unless: Option<PathBuf>,
    /// Create the cluster from this backup, or from the newest backup in this directory
    #[arg(long, value_name = "FILE|DIR", requires = "data")]
    backup: Option<PathBuf>,
    /// Data directory of the first pod, for --backup
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// When to apply the chart's policy, if the volumes already contain a cluster
    #[arg(long, value_name = "WHEN", env = "TOLLKEEPER_CHART_POLICY")]
    policy: Option<PolicyMode>,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum PolicyMode {
    /// Always replace the active policy
    Always,
    /// Replace the active policy, unless the cluster was already running with one from `policy
    /// apply`
    UnlessApplied,
    /// Replace the active policy, and do nothing else
    Only,
}

/// The state that a job keeps between attempts.
struct JobState {
    /// Cleared once a cluster has been seen. Pods that are empty after that have lost their
    /// volumes.
    may_create: bool,
    is_policy_pending: bool,
    /// Whether a policy from `policy apply` stays in force.
    keeps_applied_policy: bool,
}

#[derive(Args)]
pub(in crate::cli) struct RestoreStandalone {
    /// Backup file, or a directory of backups (the newest is used)
    #[arg(long, value_name = "FILE|DIR")]
    backup: PathBuf,
    /// Data directory of the node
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
        // An install starts the pods together with this job, so a pod that is already ready was
        // running before.
        let keeps_applied_policy = self.policy == Some(PolicyMode::UnlessApplied)
            && self.release.read_revision(&self.installed)?.pods.iter().any(Pod::is_ready);
        let mut job = JobState {
            may_create: is_install && self.create,
            is_policy_pending: is_install && self.policy.is_some(),
            keeps_applied_policy,
        };

        let timeout = if self.is_hook() { HOOK_TIMEOUT } else { JOB_TIMEOUT };
        retry_for(timeout, || self.reconcile(&mut job))
    }

    fn is_hook(&self) -> bool {
        self.policy == Some(PolicyMode::Only)
    }

    /// Makes one attempt to bring the cluster in line with the ConfigMap.
    fn reconcile(&self, job: &mut JobState) -> Result<(), ChartError> {
        let revision = self.release.read_revision(&self.installed)?;
        if revision.pods.is_empty() {
            return Err(ChartError::Refused("the ConfigMap names no pods".to_owned()));
        }

        let added = match revision.leader() {
            Ok(_) if self.is_hook() => Ok(()),
            Ok((leader, status)) => add_missing_voters(&revision, leader, &status),
            // With principals, this job may lack permission to read the status.
            Err(_) if revision.pods.iter().all(|pod| pod.status().is_err() && pod.is_ready()) => {
                Ok(())
            }
            Err(error) => return self.reconcile_without_leader(&revision, job, &error),
        };

        job.may_create = false;
        if job.is_policy_pending {
            reconcile_policy(&revision, job.keeps_applied_policy)?;
            job.is_policy_pending = false;
        }
        added
    }

    fn reconcile_without_leader(
        &self,
        revision: &Revision,
        job: &mut JobState,
        cause: &ChartError,
    ) -> Result<(), ChartError> {
        let is_blank = revision.all_volumes_empty();
        if is_blank {
            // A new cluster starts with the pods' policy file.
            job.is_policy_pending = false;
        }

        if job.may_create {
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

    /// Creates the cluster, unless a pod already belongs to one. Even on success, returns a
    /// retryable error so that the job waits for a leader.
    fn create_cluster(&self, revision: &Revision) -> Result<(), ChartError> {
        for (index, pod) in revision.pods.iter().enumerate() {
            let status = pod.status()?;
            // An earlier attempt may have invited some pods, which have no log yet.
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
            print_output("created the cluster");
        }
        Err(ChartError::Retryable("the new cluster is electing a leader".to_owned()))
    }
}

/// Applies the policy from Helm's values. A failure is permanent only if all pods are ready,
/// because a missing pod could be the cause.
fn reconcile_policy(revision: &Revision, keeps_applied: bool) -> Result<(), ChartError> {
    let replace = || policy::replace(revision, keeps_applied);
    if !revision.pods.iter().all(Pod::is_ready) {
        return replace();
    }
    retry_for(POLICY_TIMEOUT, replace).map_err(|error| {
        ChartError::Refused(format!(
            "the volumes hold a cluster, and the value `policy` cannot be applied to it: {error}. \
             If the cluster has principals, set `adminTokenSecret`. To keep its policy, leave \
             `policy` empty"
        ))
    })
}

fn restore(backup: &Path, data: &Path, restore_target: &RestoreTarget) -> Result<(), ChartError> {
    let unreadable = |source| ChartError::Unreadable { path: backup.into(), source };
    let file = newest_backup(backup).map_err(unreadable)?;
    let counters = node::restore_backup(&file, data, restore_target)?.counters;
    print_output(&format!("restored {counters} counters from {}", file.display()));
    Ok(())
}

/// Adds and tries to promote each pod whose stable node id has no voter.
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

    // Try every pod before reporting the first error.
    let results: Vec<_> = missing.map(|pod| add_voter(leader, pod)).collect();
    results.into_iter().collect()
}

fn add_voter(leader: &Pod, pod: &Pod) -> Result<(), ChartError> {
    // Fail early, because the leader would wait ten seconds for a pod that has not started.
    pod.status()?;

    let added =
        leader.post("/v1/cluster/add", &json!({ "node": pod.stable_node_id, "peer": pod.peer }))?;
    let promoted = leader.post("/v1/cluster/promote", &json!({ "node": added["node"] }))?;
    if promoted["role"] != "voter" {
        return Err(ChartError::Retryable(format!("{} is catching up", pod.name)));
    }

    print_output(&format!("{} is now a voter, as node {}", pod.name, added["node"]));
    Ok(())
}
