//! `cluster init`: an empty node creates a cluster.
//!
//! 1. It invites all other members, again and again, until all accept in one round. They save
//!    nothing.
//! 2. It writes its file `node`. Now the cluster exists.
//! 3. It confirms that to the others, which then write theirs.
//!
//! So a command that fails has changed no directory, and can be repeated at any node.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tollkeeper_cluster::peer::Peers;
use tollkeeper_cluster::{ClusterBootstrap, Member, NodeId, Refusal, WaitingState, confirm};
use tollkeeper_disk::{InstanceIdentity, format_id};
use tollkeeper_service::{AuditEntry, Author, InitCluster, NewCluster, NodeReason};

use crate::config::ClusterConfig;
use crate::log::log_change;

use super::invite::{InviteError, JOIN_RETRY_INTERVAL, JOIN_TIME_MAX, invite_all, validate_member};
use super::node_file::NodeFile;
use super::retirement::quarantine_directory;

/// Why no cluster was created.
#[derive(Debug, thiserror::Error)]
enum InitError {
    #[error(
        "this is node {node}, but the members are {members:?}: send this command to one of them"
    )]
    NotAMember { node: NodeId, members: Vec<NodeId> },
    #[error("this node creates no cluster: {0}")]
    Refused(#[from] Refusal),
    #[error(
        "this node creates no cluster: it was a member of one, and has set its damaged files aside. \
         Only if that cluster is gone for good, and you restore no backup, delete {}",
        .0.display()
    )]
    Quarantined(PathBuf),
    #[error(transparent)]
    Invite(#[from] InviteError),
    #[error("cannot write to the data directory: {0}")]
    Save(io::Error),
}

/// What `cluster init` needs of the node that waits.
pub(super) struct Bootstrapper {
    pub(super) cluster: ClusterConfig,
    pub(super) data: PathBuf,
    pub(super) peers: Peers,
    pub(super) state: Arc<WaitingState>,
    /// It is the same for all attempts, because nodes before 0.4.0 join as soon as they are
    /// invited.
    pub(super) identity: InstanceIdentity,
    /// Notified once the file `node` is written, and the others were told.
    pub(super) created: Arc<Notify>,
}

impl Bootstrapper {
    /// The function that the admin port calls.
    pub(super) fn into_command(self) -> InitCluster {
        self.peers.local().set_cluster(self.identity.id);
        let bootstrapper = Arc::new(self);
        Box::new(move |by, members| {
            let bootstrapper = Arc::clone(&bootstrapper);
            // A task of its own, so that it goes on to its end if the operator hangs up.
            let task = tokio::spawn(async move { bootstrapper.create(by, members).await });
            Box::pin(async move {
                let created = task.await.unwrap_or(Err(Refusal::Done.into()));
                created.map_err(NodeReason::new)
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
            // This closes the admin port, so nothing may wait between it and the answer.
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

    /// Waits for an earlier command to end, because it may fail.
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
