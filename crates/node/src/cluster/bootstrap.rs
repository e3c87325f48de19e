//! Implements `tollkeeper cluster init` on the empty node that receives the command.
//!
//! 1. The node invites the other members until all accept in the same round. They persist nothing.
//! 2. The node writes its node file. This is the commit point.
//! 3. The node confirms the invitations, and the other members write their node files.
//!
//! A failed command has therefore changed no data directory, and can be retried on any node.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tollkeeper_cluster::peer::Peers;
use tollkeeper_cluster::{ClusterBootstrap, Member, NodeId, Refusal, WaitingState, confirm};
use tollkeeper_disk::{InstanceIdentity, format_id};
use tollkeeper_service::{AuditEntry, Author, InitCluster, NewCluster, NodeError};

use crate::config::ClusterConfig;
use crate::log::log_change;

use super::invite::{InviteError, JOIN_RETRY_INTERVAL, JOIN_TIME_MAX, invite_all, validate_member};
use super::node_file::NodeFile;
use super::retirement::quarantine_directory;

#[derive(Debug, thiserror::Error)]
enum InitError {
    #[error(
        "this is node {node}, but the members are {members:?}: send this command to one of them"
    )]
    NotAMember { node: NodeId, members: Vec<NodeId> },
    #[error("cannot create a cluster on this node: {0}")]
    Refused(#[from] Refusal),
    #[error(
        "cannot create a cluster on this node: it was a cluster member and has quarantined its \
         damaged files. Only if that cluster is permanently lost and you are not restoring a \
         backup, delete {}",
        .0.display()
    )]
    Quarantined(PathBuf),
    #[error(transparent)]
    Invite(#[from] InviteError),
    #[error("cannot write to the data directory: {0}")]
    Save(io::Error),
}

/// The handler for `cluster init` on a node that is waiting to join a cluster.
pub(super) struct Bootstrapper {
    pub(super) cluster: ClusterConfig,
    pub(super) data: PathBuf,
    pub(super) peers: Peers,
    pub(super) state: Arc<WaitingState>,
    /// The identity of the new cluster. All attempts use the same one.
    pub(super) identity: InstanceIdentity,
    /// Notified once the node file is written and the invitations are confirmed.
    pub(super) created: Arc<Notify>,
}

impl Bootstrapper {
    pub(super) fn into_command(self) -> InitCluster {
        self.peers.local().set_cluster(self.identity.id);
        let bootstrapper = Arc::new(self);
        Box::new(move |by, members| {
            let bootstrapper = Arc::clone(&bootstrapper);
            // Spawned so that a client that disconnects cannot cancel the bootstrap halfway.
            let task = tokio::spawn(async move { bootstrapper.create(by, members).await });
            Box::pin(async move {
                let created = task.await.unwrap_or(Err(Refusal::Done.into()));
                created.map_err(NodeError::new)
            })
        })
    }

    async fn create(
        &self,
        author: Author,
        addresses: BTreeMap<NodeId, String>,
    ) -> Result<NewCluster, InitError> {
        let node = self.cluster.node_id;
        if !addresses.contains_key(&node) {
            return Err(InitError::NotAMember { node, members: addresses.into_keys().collect() });
        }
        if let Some(directory) = quarantine_directory(&self.data) {
            return Err(InitError::Quarantined(directory));
        }
        let mut members = BTreeMap::new();
        for (number, peer) in &addresses {
            members.insert(*number, validate_member(*number, peer)?);
        }
        let mut others = members.clone();
        others.remove(&node);

        let bootstrap = self.begin_bootstrap().await?;
        let name = self.cluster.name.clone();
        let file = NodeFile { identity: self.identity, node, name: name.clone(), members };
        let saved = self.invite_and_save(bootstrap, &others, &file).await;
        if saved.is_ok() {
            confirm(&self.peers, &Vec::from_iter(others.into_keys())).await;
            // This closes the admin port, so nothing may await between here and the response.
            self.created.notify_one();
        }
        self.peers.retain_members(|_| false);
        saved?;

        log_change(AuditEntry {
            author,
            what: format!("cluster {name}"),
            before: "none".to_owned(),
            after: format!("members {addresses:?}"),
        });
        Ok(NewCluster { cluster: name, id: format_id(self.identity.id), members: addresses })
    }

    /// Begins a bootstrap. Waits up to `JOIN_TIME_MAX` for a pending invitation or an earlier
    /// bootstrap, since either may still fail.
    async fn begin_bootstrap(&self) -> Result<ClusterBootstrap<'_>, Refusal> {
        let free = async {
            loop {
                match self.state.begin_bootstrap() {
                    Err(Refusal::Invited { .. } | Refusal::Bootstrapping) => {
                        sleep(JOIN_RETRY_INTERVAL).await
                    }
                    begun => return begun,
                }
            }
        };
        timeout(JOIN_TIME_MAX, free).await.unwrap_or_else(|_| self.state.begin_bootstrap())
    }

    /// Invites `others` and then writes the node file, unless the bootstrap is refused meanwhile.
    async fn invite_and_save(
        &self,
        bootstrap: ClusterBootstrap<'_>,
        others: &BTreeMap<NodeId, Member>,
        file: &NodeFile,
    ) -> Result<(), InitError> {
        let refused = async {
            loop {
                match bootstrap.check() {
                    Ok(()) => sleep(JOIN_RETRY_INTERVAL).await,
                    Err(refusal) => return refusal,
                }
            }
        };
        tokio::select! {
            invited = invite_all(&self.peers, others, self.identity) => invited?,
            refusal = refused => return Err(refusal.into()),
        }
        bootstrap.finish(self.identity.id, || file.write(&self.data).map_err(InitError::Save))
    }
}
