//! Puts a policy in force through the log: the first one of a cluster, or an operator's.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tollkeeper_cluster::change::PolicyStep;
use tollkeeper_cluster::versions::apply_version_for_language;
use tollkeeper_cluster::{ChangeRefusal, ClusterNode, Host, OutdatedMember};
use tollkeeper_engine::batch::SubmitError;
use tollkeeper_engine::key::Seed;
use tollkeeper_platform::clock::SystemClock;
use tollkeeper_platform::logging;
use tollkeeper_policy::{ChangeResult, LoadErrors};
use tollkeeper_service::Service;

use crate::StartError;
use crate::host::ServiceHost;
use crate::policy_files::built_in_origin;
use crate::policy_sources::{PolicySources, PolicyTooLong};

/// Operators filter the events of this file by this name.
const LOG_TARGET: &str = "tollkeeper::node::cluster";

/// How often a leader checks whether the log contains a policy yet.
const PROPOSE_INTERVAL: Duration = Duration::from_millis(100);

/// Reads the policy for a new cluster. It is used if this node is the first leader.
pub(super) fn first_policy(path: Option<&Path>) -> Result<PolicySources, StartError> {
    let Some(path) = path else {
        let tollkeeper_policy::Source { name, text } = tollkeeper_policy::BUILT_IN;
        let origin = built_in_origin();
        return Ok(PolicySources { origin, texts: vec![(name.to_owned(), text.to_owned())] });
    };
    let texts = crate::read_policy(path)
        .map_err(|source| StartError::ReadPolicy { path: path.to_owned(), source })?;
    Ok(PolicySources { origin: path.display().to_string(), texts })
}

/// Why a cluster has not put a policy in force.
#[derive(Debug, thiserror::Error)]
pub(super) enum PolicyRefusal {
    #[error(transparent)]
    TooLong(PolicyTooLong),
    #[error(transparent)]
    Invalid(LoadErrors),
    #[error(transparent)]
    OutdatedMember(OutdatedMember),
    /// The nodes refused the change when they applied the log.
    #[error(transparent)]
    NotApplied(ChangeRefusal),
}

/// Puts a policy in force on all nodes at one entry of the log.
///
/// Compiling a large policy takes a second, and no check should wait for it. So this node compiles
/// it first, and proposes nothing if it has errors, or does not fit the smallest member. Then it
/// announces the policy, and all nodes compile it while they go on. This one does so again, and so
/// knows how long the others take.
pub(super) async fn activate(
    node: &ClusterNode,
    host: &ServiceHost,
    policy: PolicySources,
) -> Result<Result<ChangeResult, PolicyRefusal>, SubmitError> {
    let stopped = |_| SubmitError::Stopping;
    let service = Arc::clone(&host.service);
    let compiled = tokio::task::spawn_blocking(move || build_changes(&service, &policy));
    let PolicyChanges { announcement, activation } = match compiled.await.map_err(stopped)? {
        Ok(changes) => changes,
        Err(refusal) => return Ok(Err(refusal)),
    };
    if let Err(older) = node.check_change_supported(&announcement) {
        return Ok(Err(PolicyRefusal::OutdatedMember(older)));
    }
    if let Err(refusal) = propose(node, announcement).await? {
        return Ok(Err(PolicyRefusal::NotApplied(refusal)));
    }

    if let Some(compile) = host.prepare(&activation) {
        let began = SystemClock::read().raw;
        tokio::task::spawn_blocking(compile).await.map_err(stopped)?;
        // Leaves time to nodes that are half as fast.
        tokio::time::sleep(Duration::from_nanos(SystemClock::read().raw - began)).await;
    }
    let result = propose(node, activation).await?;
    // So that no node answers from memory by the old policy once the operator hears of the new one.
    node.share_holder.wait_for_all_flushes().await;
    Ok(result.map_err(PolicyRefusal::NotApplied))
}

/// The two entries by which the log brings a policy.
struct PolicyChanges {
    announcement: Bytes,
    activation: Bytes,
}

/// Compiles a policy. Returns its announcement, and the change that puts it in force.
fn build_changes(
    service: &Service,
    policy: &PolicySources,
) -> Result<PolicyChanges, PolicyRefusal> {
    policy.check_length().map_err(PolicyRefusal::TooLong)?;
    let compiled =
        service.memory().compile_policy(&policy.texts).map_err(PolicyRefusal::Invalid)?;

    let encode = |step| policy.to_change(step, compiled.language()).map_err(PolicyRefusal::TooLong);
    Ok(PolicyChanges {
        announcement: encode(PolicyStep::Announce)?,
        activation: encode(PolicyStep::Activate)?,
    })
}

async fn propose(
    node: &ClusterNode,
    change: Bytes,
) -> Result<Result<ChangeResult, ChangeRefusal>, SubmitError> {
    node.proposals.submit_change(change).await.unwrap_or(Err(SubmitError::UnknownOutcome))
}

/// Writes the first policy to the log, if this node leads and the log has none.
///
/// A policy in a newer language waits until all members are connected and know that language.
pub(super) async fn propose_first_policy(
    node: Arc<ClusterNode>,
    host: Arc<ServiceHost>,
    policy: PolicySources,
) {
    let seed = Seed::new(host.identity().seed);
    let mut sources = Some(policy.clone());
    let mut language = 1;
    let mut logged_reason = None;

    while !host.has_policy() {
        if node.raft.is_leader() && node.proposals.applied().now.time.as_nanos() > 0 {
            if let Some(sources) = sources.take() {
                let compile = move || sources.compile(&seed).map_or(1, |policy| policy.language());
                language = tokio::task::spawn_blocking(compile).await.unwrap_or(1);
            }
            let known = || node.require_apply_version(apply_version_for_language(language));
            if let Err(older) = known() {
                let why = older.to_string();
                if logged_reason.as_ref() != Some(&why) {
                    logging::warn!(target: LOG_TARGET, why, "the first policy waits for another node");
                }
                logged_reason = Some(why);
            } else if let Ok(Err(refusal)) = activate(&node, &host, policy.clone()).await
                && known().is_ok()
            {
                logging::error!(
                    target: LOG_TARGET,
                    why = refusal.to_string(),
                    "the first policy is not valid; apply another with `tollkeeper policy apply`"
                );
                return;
            }
        }
        tokio::time::sleep(PROPOSE_INTERVAL).await;
    }
}
