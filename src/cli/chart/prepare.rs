//! `tollkeeper chart prepare`: the hook that runs before Helm changes anything. It compares the
//! ConfigMap that is installed with the next one, so it works alike for upgrades and rollbacks.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use serde_json::json;

use crate::cli::succeed;
use crate::engine::cold_sort::ColdSort;
use crate::node::seat_of;

use super::pods::{HelmRelease, Pod, Revision};
use super::{ChartError, policy, within};

/// The key of a hash of the pods' template. Pods restart when it changes.
const TEMPLATE: &str = "template";

/// How long pods have to become ready, as after an election.
const READY_TIME_MAX: Duration = Duration::from_secs(10);

/// How long the cluster has for a change.
const CHANGE_TIME_MAX: Duration = Duration::from_secs(40);

#[derive(Args)]
pub(super) struct Prepare {
    #[command(flatten)]
    release: HelmRelease,
    /// Directory with the ConfigMap that is installed. It is empty before the install
    #[arg(long, value_name = "DIR")]
    installed: PathBuf,
    /// Directory with the ConfigMap that takes its place
    #[arg(long, value_name = "DIR")]
    next: PathBuf,
    /// The file that exists if this is no install, and forbids the next job to create a cluster
    #[arg(long, value_name = "FILE", env = "TOLLKEEPER_CHART_UNLESS")]
    unless: Option<PathBuf>,
}

impl Prepare {
    pub(super) fn run(self) -> Result<(), ChartError> {
        let old = self.release.read(&self.installed)?;
        let new = self.release.read(&self.next)?;
        let installed_policy = policy::text(&old)?;
        let policy = policy::text(&new)?.filter(|text| Some(text) != installed_policy.as_ref());
        if policy.is_some() {
            policy::check(&new)?;
        }
        if old.pods.is_empty() {
            return self.expect_install(&new);
        }

        let is_alone = old.pods.len() == 1;
        if is_alone != (new.pods.len() == 1) {
            let why = "a single node cannot become a cluster, nor the reverse: restore a backup";
            return Err(ChartError::Refused(why.to_owned()));
        }
        if is_alone {
            return change(&old, &new, policy);
        }

        within(READY_TIME_MAX, || self.expect_cluster(&old))?;
        change(&old, &new, policy).map_err(|error| {
            if old.has_member() {
                error
            } else {
                ChartError::Refused(format!("{error}. {}", self.release.advice(&old)))
            }
        })
    }

    fn is_install(&self) -> bool {
        !self.unless.as_deref().is_some_and(Path::exists)
    }

    /// Nothing is installed. After an upgrade, the pods would wait for a cluster that nobody
    /// creates.
    fn expect_install(&self, new: &Revision) -> Result<(), ChartError> {
        let needs_cluster = self.release.chart_creates && new.pods.len() > 1;
        if self.is_install() || !needs_cluster || new.has_member() {
            return Ok(());
        }
        Err(ChartError::Refused(format!(
            "this is an upgrade, but nothing is installed, and only an install creates a cluster. {}",
            self.release.advice(new)
        )))
    }

    /// Something is installed. The job that follows must neither wait in vain, nor create a second
    /// cluster. It could if it is that of an install, as in a rollback to the first revision.
    fn expect_cluster(&self, old: &Revision) -> Result<(), ChartError> {
        if !self.release.chart_creates || old.has_member() {
            return Ok(());
        }
        if old.is_blank() {
            return Err(ChartError::NotYet(self.release.all_blank(old)));
        }
        if self.is_install() {
            return Err(ChartError::NotYet(format!(
                "no pod answers as a member, so there is no majority, and the job of the install \
                 could create a second cluster. {}",
                self.release.advice(old)
            )));
        }
        Ok(())
    }
}

/// Makes the running pods ready for the next revision. `policy` is its policy, if that is another.
fn change(old: &Revision, new: &Revision, policy: Option<String>) -> Result<(), ChartError> {
    let is_alone = old.pods.len() == 1;
    let restarts = old.file(TEMPLATE)? != new.file(TEMPLATE)?;
    let must_leave = |seat: &u64| new.pods.iter().all(|pod| pod.seat != Some(*seat));
    let vacated: Vec<u64> = old.pods.iter().filter_map(|pod| pod.seat).filter(must_leave).collect();
    if !is_alone && (restarts || !vacated.is_empty()) {
        within(READY_TIME_MAX, || check_majority(old, new, restarts))?;
    }

    // A single node that restarts reads its file.
    let reads_file = is_alone && restarts;
    if let Some(text) = policy
        && !reads_file
    {
        within(CHANGE_TIME_MAX, || policy::apply(old, &text))?;
    }

    for seat in &vacated {
        within(CHANGE_TIME_MAX, || vacate(old, *seat, &vacated))?;
    }
    Ok(())
}

fn check_majority(old: &Revision, new: &Revision, restarts: bool) -> Result<(), ChartError> {
    let stays = |index: usize| old.pods.get(index).filter(|pod| pod.seat == new.pods[index].seat);
    let ready: Vec<bool> =
        (0..new.pods.len()).map(|index| stays(index).is_some_and(Pod::is_ready)).collect();
    let staying = (0..ready.len()).filter_map(stays).count();
    if keeps_majority(&ready, staying, restarts) {
        return Ok(());
    }

    let others = new.pods.iter().zip(ready).filter(|(_, is_ready)| !is_ready);
    let others: Vec<&str> = others.map(|(pod, _)| &*pod.name).collect();
    Err(ChartError::NotYet(format!(
        "this change would cost the majority, because these pods are not ready members: {}. Mend them \
         first. To change the pods all the same, run Helm with --no-hooks",
        others.join(", ")
    )))
}

/// Whether the `staying` members have a majority, also while the `ready` pods restart. A
/// StatefulSet begins with the last pod, and goes on only once that is ready. So pods after the one
/// that restarts count as ready, whatever they are now.
fn keeps_majority(ready: &[bool], staying: usize, restarts: bool) -> bool {
    let count = |pods: &[bool]| pods.iter().filter(|is_ready| **is_ready).count();
    let others = |pod: usize| count(&ready[..pod]) + ready.len() - pod - 1;
    let mut restarted = (0..ready.len()).filter(|pod| restarts && ready[*pod]);
    count(ready) > staying / 2 && restarted.all(|pod| others(pod) > ready.len() / 2)
}

/// Removes the nodes on one of the `vacated` seats.
fn vacate(old: &Revision, seat: u64, vacated: &[u64]) -> Result<(), ChartError> {
    let (leader, status) = old.leader()?;
    let must_leave = |node: u64| vacated.contains(&seat_of(node));
    if must_leave(status.node) {
        let mut others = status.nodes.iter().filter(|member| !must_leave(member.node));
        let heir = others.find(|member| member.reachable && member.role == "voter");
        leader.post("/v1/cluster/transfer", &json!({ "node": heir.map(|member| member.node) }))?;
        return Err(ChartError::NotYet(format!("{} hands over the leadership", leader.name)));
    }

    // Those that are down go first. Otherwise they could be half of the voters that remain.
    let mut leaving: Vec<_> =
        status.nodes.iter().filter(|member| must_leave(member.node)).collect();
    leaving.retain(|member| !member.reachable || seat_of(member.node) == seat);
    leaving.cold_sort_by_key(|member| member.reachable);
    for member in leaving {
        leader.post("/v1/cluster/remove", &json!({ "node": member.node }))?;
        succeed(&format!("removed node {}", member.node));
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
                assert_eq!(keeps_majority(&ready, count, true), plays_safely(ready.clone()));
                let has_majority = 2 * bits.count_ones() as usize > count;
                assert_eq!(keeps_majority(&ready, count, false), has_majority, "{ready:?}");
            }
        }
        // After a bad upgrade, the last pod is down. That must not stop the rollback.
        assert!(keeps_majority(&[true, true, false], 3, true));
        assert!(!keeps_majority(&[false, true, true], 3, true));
    }
}
