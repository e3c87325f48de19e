//! Reads a Helm release's pods from its ConfigMap, and calls their admin APIs.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use clap::{ArgAction, Args};
use serde_json::Value;

use crate::admin::bodies::{ClusterStatus, PolicyFiles};
use crate::cli::connection::{TlsArgs, TokenArgs};
use crate::cli::http::addresses::AdminAddresses;
use crate::cli::http::{AdminClient, AdminError, AdminResult};
use crate::cli::members::IDLE_TIMEOUT;
use crate::config::{ADMIN, PEER_LISTEN, RawSettings};

use super::ChartError;

/// The state of an empty node that has not joined a cluster.
pub(super) const WAITING_STATE: &str = "waiting";

pub(super) const QUORUM_LOSS_HINT: &str =
    "If most volumes are lost, restore a backup or recover the cluster";

/// Flags for connecting to the pods of a Helm release.
#[derive(Args)]
pub(super) struct HelmRelease {
    /// Name of the StatefulSet, and of the cluster
    #[arg(long)]
    pub(super) name: String,
    /// DNS suffix that follows a pod's name in its peer address
    #[arg(long, value_name = "SERVICE.NAMESPACE.svc")]
    service: String,
    /// DNS domain of the Kubernetes cluster
    #[arg(long, value_name = "DOMAIN")]
    cluster_domain: String,
    /// Name of the Helm release, used in suggested commands [default: --name]
    #[arg(long = "release", value_name = "NAME", env = "TOLLKEEPER_CHART_RELEASE")]
    helm_name: Option<String>,
    /// Whether installing the chart creates the cluster. If false, empty pods wait for an operator
    #[arg(long, value_name = "BOOL", env = "TOLLKEEPER_CHART_CREATES")]
    #[arg(action = ArgAction::Set, default_value_t = false)]
    pub(super) chart_creates: bool,
    #[command(flatten)]
    tls: TlsArgs,
    #[command(flatten)]
    token: TokenArgs,
}

/// One revision of the release, as described by its ConfigMap.
pub(super) struct Revision {
    /// Where the ConfigMap is mounted.
    pub(super) directory: PathBuf,
    /// In ordinal order. Empty if there is no ConfigMap.
    pub(super) pods: Vec<Pod>,
}

pub(super) struct Pod {
    pub(super) name: String,
    /// `None` for a standalone node.
    pub(super) stable_node_id: Option<u64>,
    /// The address at which other nodes reach this pod.
    pub(super) peer: String,
    admin: AdminClient,
}

impl HelmRelease {
    /// Reads the ConfigMap mounted at `directory`, which has one settings file per pod.
    pub(super) fn read_revision(&self, directory: &Path) -> Result<Revision, ChartError> {
        let mut revision = Revision { directory: directory.into(), pods: Vec::new() };
        loop {
            let name = format!("{}-{}", self.name, revision.pods.len());
            let Some(text) = revision.read_key(&format!("{name}.toml"))? else {
                return Ok(revision);
            };
            let settings = RawSettings::parse(&name, &text);
            let stable_node_id =
                settings.map_err(|error| ChartError::Refused(error.to_string()))?.node_id;

            let host = format!("{name}.{}", self.service);
            let admin = format!("{host}.{}:{}", self.cluster_domain, ADMIN.port());
            let tls = self.tls.clone();
            let token = self.token.clone();
            let admin =
                AdminClient { admin: AdminAddresses::single(admin), tls, token, json: false };
            let peer = format!("{host}:{}", PEER_LISTEN.port());
            revision.pods.push(Pod { name, stable_node_id, peer, admin });
        }
    }

    /// Returns instructions for an operator when no pod is known to have a cluster. Suggests
    /// deleting the volumes only if every pod has reported that it is empty.
    pub(super) fn recovery_hint(&self, revision: &Revision) -> String {
        let namespace = self.service.split('.').nth(1).unwrap_or("default");
        let release = self.helm_name.as_ref().unwrap_or(&self.name);
        let uninstall = format!("helm -n {namespace} uninstall {release}");
        if !revision.all_volumes_empty() {
            return format!(
                "{QUORUM_LOSS_HINT}. If the first install failed, run `{uninstall}`, which keeps the volumes, \
                 and install again"
            );
        }

        let name = &self.name;
        let mut init = format!("kubectl -n {namespace} exec {name}-0 -- tollkeeper cluster init");
        for (stable_node_id, peer) in revision.members() {
            init += &format!(" --member {stable_node_id}={peer}");
        }
        let labels =
            format!("app.kubernetes.io/name=tollkeeper,app.kubernetes.io/instance={release}");
        format!(
            "{QUORUM_LOSS_HINT}. If there never was a cluster, create it with `{init}`. Or run `{uninstall}` and \
             `kubectl -n {namespace} delete pvc -l {labels}`, and install again"
        )
    }

    /// Returns the error message for when all volumes are empty but the job may not create a
    /// cluster.
    pub(super) fn empty_volumes_message(&self, revision: &Revision) -> String {
        format!(
            "all pods are empty, so there is no quorum. Lost volumes are indistinguishable from a \
             failed first install, so the chart does not create a cluster. {}",
            self.recovery_hint(revision)
        )
    }
}

impl Revision {
    /// Reads an entry of the ConfigMap, or returns `None` if it is missing.
    pub(super) fn read_key(&self, key: &str) -> Result<Option<String>, ChartError> {
        let path = self.directory.join(key);
        match fs::read_to_string(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map(Some).map_err(|source| ChartError::Unreadable { path, source }),
        }
    }

    /// Returns the peer address for each stable node id.
    pub(super) fn members(&self) -> BTreeMap<u64, &str> {
        self.pods.iter().filter_map(|pod| Some((pod.stable_node_id?, pod.peer.as_str()))).collect()
    }

    /// Whether every pod responds and is waiting to join a cluster.
    pub(super) fn all_volumes_empty(&self) -> bool {
        self.pods.iter().all(|pod| pod.status().is_ok_and(|status| status.state == WAITING_STATE))
    }

    /// Whether any pod is known to belong to a cluster.
    pub(super) fn has_member(&self) -> bool {
        self.pods.iter().any(|pod| match pod.status() {
            Ok(status) => status.state != WAITING_STATE,
            // With principals, a job may lack permission to read the status.
            Err(_) => pod.is_ready(),
        })
    }

    pub(super) fn leader(&self) -> Result<(&Pod, ClusterStatus), ChartError> {
        let mut reason = String::new();
        for pod in &self.pods {
            match pod.status() {
                Ok(status) if status.leader == Some(status.node) => return Ok((pod, status)),
                Ok(_) => {}
                Err(error) => reason = format!(" ({error})"),
            }
        }
        Err(ChartError::Retryable(format!("no pod is a leader with a quorum{reason}")))
    }
}

impl Pod {
    /// Whether the pod can make exact decisions. This probe needs no permissions.
    pub(super) fn is_ready(&self) -> bool {
        self.admin.get_text("/readyz").is_ok()
    }

    pub(super) fn status(&self) -> Result<ClusterStatus, ChartError> {
        self.response_body(self.admin.get("/v1/cluster"))
    }

    pub(super) fn policy(&self) -> Result<PolicyFiles, ChartError> {
        self.response_body(self.admin.get("/v1/policy"))
    }

    pub(super) fn post(&self, path: &str, body: &Value) -> Result<Value, ChartError> {
        self.response_body(self.admin.post_with_timeout(path, body, IDLE_TIMEOUT))
    }

    fn response_body<T>(&self, answer: AdminResult<T>) -> Result<T, ChartError> {
        let reason = match answer {
            Ok((body, _)) => return Ok(body),
            Err(AdminError::Unreachable(error)) => format!("cannot reach {}: {error}", self.name),
            Err(AdminError::Refused(reason)) => format!("{}: {reason}", self.name),
        };
        Err(ChartError::Retryable(reason))
    }
}
