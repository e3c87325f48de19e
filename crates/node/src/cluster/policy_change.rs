//! Replicates a cluster's first policy, or an operator's new one, through the log.
//!
//! All nodes switch policy at the same log index. A large policy takes a second to compile, so
//! compiling it during apply would stall every check. A change therefore takes two entries. The
//! *announcement* makes each node compile the policy in the background, and the *activation*
//! switches to it.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tollkeeper_cluster::change::PolicyStep;
use tollkeeper_cluster::{ChangeRefusal, ClusterNode, Host, OutdatedMember};
use tollkeeper_engine::batch::SubmitError;
use tollkeeper_platform::clock::SystemClock;
use tollkeeper_platform::logging;
use tollkeeper_policy::{ChangeResult, LoadErrors};
use tollkeeper_service::{PolicyMetadata, Service};

use crate::StartError;
use crate::host::ServiceHost;
use crate::policy_files::built_in_origin;
use crate::policy_sources::{PolicySources, PolicyTooLong};

/// How often a node checks whether it should propose the first policy.
const PROPOSE_INTERVAL: Duration = Duration::from_millis(100);

/// Reads the policy that this node proposes to a cluster that has none: the files at `path`, or
/// else the built-in policy.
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

#[derive(Debug, thiserror::Error)]
pub(super) enum PolicyRefusal {
    #[error(transparent)]
    TooLong(PolicyTooLong),
    #[error(transparent)]
    Invalid(LoadErrors),
    #[error(transparent)]
    OutdatedMember(OutdatedMember),
    /// The change was committed, but refused during apply.
    #[error(transparent)]
    NotApplied(ChangeRefusal),
}

/// Announces and activates `policy`. Proposes nothing if the policy is invalid, or does not fit in
/// the memory of the smallest member.
pub(super) async fn activate(
    node: &ClusterNode,
    host: &ServiceHost,
    policy: PolicySources,
    metadata: PolicyMetadata,
) -> Result<Result<ChangeResult, PolicyRefusal>, SubmitError> {
    let stopped = |_| SubmitError::Stopping;
    let service = Arc::clone(&host.service);
    let compiled = tokio::task::spawn_blocking(move || build_changes(&service, &policy, &metadata));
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
        // This node's compile time estimates that of the others. Wait as long again, for nodes that
        // are half as fast.
        tokio::time::sleep(Duration::from_nanos(SystemClock::read().raw - began)).await;
    }
    let result = propose(node, activation).await?;
    // Once the operator gets the response, no node may still decide from a share under the old
    // policy.
    node.share_holder.wait_for_all_flushes().await;
    Ok(result.map_err(PolicyRefusal::NotApplied))
}

struct PolicyChanges {
    announcement: Bytes,
    activation: Bytes,
}

fn build_changes(
    service: &Service,
    policy: &PolicySources,
    metadata: &PolicyMetadata,
) -> Result<PolicyChanges, PolicyRefusal> {
    policy.check_length().map_err(PolicyRefusal::TooLong)?;
    service.memory().compile_policy(&policy.texts).map_err(PolicyRefusal::Invalid)?;

    let encode = |step| policy.to_change_with(step, metadata).map_err(PolicyRefusal::TooLong);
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

/// Proposes `policy` whenever this node is the leader, until the cluster has a policy or `policy`
/// is refused.
pub(super) async fn propose_first_policy(
    node: Arc<ClusterNode>,
    host: Arc<ServiceHost>,
    policy: PolicySources,
) {
    while !host.has_policy() {
        if node.raft.is_leader()
            && node.proposals.applied().now.time.as_nanos() > 0
            && let Ok(Err(refusal)) =
                activate(&node, &host, policy.clone(), PolicyMetadata::default()).await
        {
            logging::error!(
                why = refusal.to_string(),
                "the initial policy is not valid; apply another with `tollkeeper policy apply`"
            );
            return;
        }
        tokio::time::sleep(PROPOSE_INTERVAL).await;
    }
}
