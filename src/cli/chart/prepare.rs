//! `chart prepare`: the hook that runs before Helm changes anything.
//!
//! The hook refuses changes that would lose quorum, applies a changed policy, and removes departing
//! nodes from the cluster before their pods are deleted. It compares the installed ConfigMap with
//! the next one, so upgrades and rollbacks are handled alike.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use serde_json::json;

use crate::cli::print_output;
use crate::engine::cold_sort::ColdSort;
use crate::node::stable_node_id;

use super::pods::{HelmRelease, Pod, Revision};
use super::{ChartError, policy, retry_for};

/// The ConfigMap entry with a hash of the pod template. If it changes, the pods restart.
const TEMPLATE_HASH_KEY: &str = "template";

/// How long leader priorities are suspended when the leader is about to be removed.
const PRIORITY_SUSPENSION: &str = "2min";

/// How long pods have to become ready, for example after an election.
const READY_TIMEOUT: Duration = Duration::from_secs(10);

/// How long to retry a policy or membership change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(40);

#[derive(Args)]
pub(in crate::cli) struct Prepare {
    #[command(flatten)]
    release: HelmRelease,
    /// Directory with the installed ConfigMap; empty before the first install
    #[arg(long, value_name = "DIR")]
    installed: PathBuf,
    /// Directory with the ConfigMap that will replace the installed one
    #[arg(long, value_name = "DIR")]
    next: PathBuf,
    /// Marker file that exists unless this is an install, and prevents the next job from creating a
    /// cluster
    #[arg(long, value_name = "FILE", env = "TOLLKEEPER_CHART_UNLESS")]
    unless: Option<PathBuf>,
}

impl Prepare {
    pub(super) fn run(self) -> Result<(), ChartError> {
        let old = self.release.read_revision(&self.installed)?;
        let new = self.release.read_revision(&self.next)?;
        let installed_policy = policy::read_text(&old)?;
        let policy =
            policy::read_text(&new)?.filter(|text| Some(text) != installed_policy.as_ref());
        if policy.is_some() {
            policy::check(&new)?;
        }
        if old.pods.is_empty() {
            return self.require_install(&new);
        }

        let is_standalone = old.pods.len() == 1;
        if is_standalone != (new.pods.len() == 1) {
            let reason =
                "a standalone node cannot become a cluster, nor the reverse: restore a backup";
            return Err(ChartError::Refused(reason.to_owned()));
        }
        if is_standalone {
            return prepare_revision(&old, &new, policy);
        }

        retry_for(READY_TIMEOUT, || self.require_cluster(&old))?;
        prepare_revision(&old, &new, policy).map_err(|error| {
            if old.has_member() {
                error
            } else {
                ChartError::Refused(format!("{error}. {}", self.release.recovery_hint(&old)))
            }
        })
    }

    fn is_install(&self) -> bool {
        !self.unless.as_deref().is_some_and(Path::exists)
    }

    /// Refuses an upgrade when nothing is installed, because the pods would never form a cluster.
    fn require_install(&self, new: &Revision) -> Result<(), ChartError> {
        let needs_cluster = self.release.chart_creates && new.pods.len() > 1;
        if self.is_install() || !needs_cluster || new.has_member() {
            return Ok(());
        }
        Err(ChartError::Refused(format!(
            "this is an upgrade, but nothing is installed, and only an install creates a cluster. {}",
            self.release.recovery_hint(new)
        )))
    }

    /// Checks that the next job will neither wait for a cluster that does not exist nor create a
    /// second one. A rollback to the first revision reruns the install's job, which can create one.
    fn require_cluster(&self, old: &Revision) -> Result<(), ChartError> {
        if !self.release.chart_creates || old.has_member() {
            return Ok(());
        }
        if old.all_volumes_empty() {
            return Err(ChartError::Retryable(self.release.empty_volumes_message(old)));
        }
        if self.is_install() {
            return Err(ChartError::Retryable(format!(
                "no pod responds as a member, so there is no quorum, and the install job could \
                 create a second cluster. {}",
                self.release.recovery_hint(old)
            )));
        }
        Ok(())
    }
}

/// Prepares the running nodes for the change from `old` to `new`. `policy` is the new policy, if it
/// changed.
fn prepare_revision(
    old: &Revision,
    new: &Revision,
    policy: Option<String>,
) -> Result<(), ChartError> {
    let is_standalone = old.pods.len() == 1;
    let restarts = old.read_key(TEMPLATE_HASH_KEY)? != new.read_key(TEMPLATE_HASH_KEY)?;
    let must_leave = |stable_node_id: &u64| {
        new.pods.iter().all(|pod| pod.stable_node_id != Some(*stable_node_id))
    };
    let retired_ids: Vec<u64> =
        old.pods.iter().filter_map(|pod| pod.stable_node_id).filter(must_leave).collect();
    if !is_standalone && (restarts || !retired_ids.is_empty()) {
        retry_for(READY_TIMEOUT, || check_quorum(old, new, restarts))?;
    }

    // A standalone node reads the new policy file when it restarts.
    let reads_file = is_standalone && restarts;
    if let Some(text) = policy
        && !reads_file
    {
        retry_for(CHANGE_TIMEOUT, || policy::apply(old, &text))?;
    }

    for stable_node_id in &retired_ids {
        retry_for(CHANGE_TIMEOUT, || retire_node_id(old, *stable_node_id, &retired_ids))?;
    }
    Ok(())
}

fn check_quorum(old: &Revision, new: &Revision, restarts: bool) -> Result<(), ChartError> {
    let stays = |index: usize| {
        old.pods.get(index).filter(|pod| pod.stable_node_id == new.pods[index].stable_node_id)
    };
    let ready: Vec<bool> =
        (0..new.pods.len()).map(|index| stays(index).is_some_and(Pod::is_ready)).collect();
    let staying = (0..ready.len()).filter_map(stays).count();
    if keeps_quorum(&ready, staying, restarts) {
        return Ok(());
    }

    let others = new.pods.iter().zip(ready).filter(|(_, is_ready)| !is_ready);
    let others: Vec<&str> = others.map(|(pod, _)| &*pod.name).collect();
    Err(ChartError::Retryable(format!(
        "this change would cost the majority (lose quorum), because these pods are not ready \
         members: {}. Fix them first. To change the pods anyway, run Helm with --no-hooks",
        others.join(", ")
    )))
}

/// Whether a quorum survives the removals and, with `restarts`, a rolling restart.
///
/// `ready` says for each new pod whether it is already a ready member, and `staying` counts the
/// members that remain. Pods restart from the highest ordinal down, so all pods above the
/// restarting one are ready.
fn keeps_quorum(ready: &[bool], staying: usize, restarts: bool) -> bool {
    let count = |pods: &[bool]| pods.iter().filter(|is_ready| **is_ready).count();
    let others = |pod: usize| count(&ready[..pod]) + ready.len() - pod - 1;
    let mut restarted = (0..ready.len()).filter(|pod| restarts && ready[*pod]);
    count(ready) > staying / 2 && restarted.all(|pod| others(pod) > ready.len() / 2)
}

/// Removes the members with `stable_id`, after any unreachable members in `retired_ids`. If the
/// leader is itself leaving, transfers leadership and returns a retryable error.
fn retire_node_id(old: &Revision, stable_id: u64, retired_ids: &[u64]) -> Result<(), ChartError> {
    let (leader, status) = old.leader()?;
    let must_leave = |node: u64| retired_ids.contains(&stable_node_id(node));
    if must_leave(status.node) {
        let mut others = status.nodes.iter().filter(|member| !must_leave(member.node));
        let successor = others.find(|member| member.reachable && member.role == "voter");
        let body =
            json!({ "node": successor.map(|member| member.node), "for": PRIORITY_SUSPENSION });
        leader.post("/v1/cluster/transfer", &body)?;
        return Err(ChartError::Retryable(format!("{} is transferring leadership", leader.name)));
    }

    // Remove unreachable members first, or they could make up half of the remaining voters.
    let mut leaving: Vec<_> =
        status.nodes.iter().filter(|member| must_leave(member.node)).collect();
    leaving.retain(|member| !member.reachable || stable_node_id(member.node) == stable_id);
    leaving.cold_sort_by_key(|member| member.reachable);
    for member in leaving {
        leader.post("/v1/cluster/remove", &json!({ "node": member.node }))?;
        print_output(&format!("removed node {}", member.node));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plays the rollout, and returns whether a majority was ready before it, and each time that it
    /// took a ready pod away.
    fn plays_safely(mut ready: Vec<bool>) -> bool {
        let has_majority =
            |ready: &[bool]| 2 * ready.iter().filter(|is| **is).count() > ready.len();
        has_majority(&ready)
            && (0..ready.len()).rev().all(|pod| {
                let was_ready = core::mem::take(&mut ready[pod]);
                let is_safe = !was_ready || has_majority(&ready);
                ready[pod] = true;
                is_safe
            })
    }

    #[test]
    fn a_rollout_is_refused_exactly_if_it_would_cost_the_majority() {
        for count in 2..=7 {
            for bits in 0..1_u32 << count {
                let ready: Vec<bool> = (0..count).map(|pod| bits >> pod & 1 == 1).collect();
                assert_eq!(keeps_quorum(&ready, count, true), plays_safely(ready.clone()));
                let has_majority = 2 * bits.count_ones() as usize > count;
                assert_eq!(keeps_quorum(&ready, count, false), has_majority, "{ready:?}");
            }
        }
        // After a bad upgrade, the last pod is down. That must not stop the rollback.
        assert!(keeps_quorum(&[true, true, false], 3, true));
        assert!(!keeps_quorum(&[false, true, true], 3, true));
    }
}
