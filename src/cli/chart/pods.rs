//! One revision of the chart as its ConfigMap has it, and how to ask its pods.

use std::path::{Path, PathBuf};
use std::{fs, io};

use clap::Args;
use serde_json::Value;

use crate::cli::connection::{TlsArgs, TokenArgs};
use crate::cli::http::{AdminClient, AdminError};
use crate::cli::members::TIME_MAX;
use crate::config::{ADMIN, PEER_LISTEN, RawSettings};
use crate::frontends::http::admin::bodies::ClusterStatus;

use super::ChartError;

/// How to reach the pods of a release.
#[derive(Args)]
pub(super) struct Release {
    /// Name of the StatefulSet, and of the cluster
    #[arg(long)]
    pub(super) name: String,
    /// What follows a pod's name in the address by which nodes know it
    #[arg(long, value_name = "SERVICE.NAMESPACE.svc")]
    service: String,
    /// DNS domain of the Kubernetes cluster
    #[arg(long, value_name = "DOMAIN")]
    cluster_domain: String,
    #[command(flatten)]
    tls: TlsArgs,
    #[command(flatten)]
    token: TokenArgs,
}

/// The files of a ConfigMap.
pub(super) struct Revision {
    pub(super) directory: PathBuf,
    /// In the order of their names. Empty if there is no ConfigMap.
    pub(super) pods: Vec<Pod>,
}

pub(super) struct Pod {
    pub(super) name: String,
    /// `None`: it runs alone.
    pub(super) seat: Option<u64>,
    /// Its address for other nodes.
    pub(super) peer: String,
    admin: AdminClient,
}

impl Release {
    pub(super) fn read(&self, directory: &Path) -> Result<Revision, ChartError> {
        let mut revision = Revision { directory: directory.into(), pods: Vec::new() };
        loop {
            let name = format!("{}-{}", self.name, revision.pods.len());
            let Some(text) = revision.file(&format!("{name}.toml"))? else { return Ok(revision) };
            let settings = RawSettings::parse(&name, &text);
            let seat = settings.map_err(|error| ChartError::Refused(error.to_string()))?.node_id;
            let host = format!("{name}.{}", self.service);
            let admin = format!("{host}.{}:{}", self.cluster_domain, ADMIN.port());
            let (tls, token) = (self.tls.clone(), self.token.clone());
            let admin = AdminClient { admin, tls, token, json: false };
            let peer = format!("{host}:{}", PEER_LISTEN.port());
            revision.pods.push(Pod { name, seat, peer, admin });
        }
    }
}

impl Revision {
    /// The text of a key, if the ConfigMap has it.
    pub(super) fn file(&self, key: &str) -> Result<Option<String>, ChartError> {
        let path = self.directory.join(key);
        match fs::read_to_string(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map(Some).map_err(|source| ChartError::Unreadable { path, source }),
        }
    }

    /// The pod that leads, and what it says of the cluster.
    pub(super) fn leader(&self) -> Result<(&Pod, ClusterStatus), ChartError> {
        let mut why = String::new();
        for pod in &self.pods {
            match pod.status() {
                Ok(status) if status.leader == Some(status.node) => return Ok((pod, status)),
                Ok(_) => {}
                Err(error) => why = format!(" ({error})"),
            }
        }
        Err(ChartError::NotYet(format!("no pod leads a majority{why}")))
    }
}

impl Pod {
    /// Whether it gets exact decisions. This needs no rights.
    pub(super) fn is_ready(&self) -> bool {
        self.admin.get_text("/readyz").is_ok()
    }

    pub(super) fn status(&self) -> Result<ClusterStatus, ChartError> {
        self.admin.get("/v1/cluster").map(|(status, _)| status).map_err(|error| self.failed(error))
    }

    pub(super) fn post(&self, path: &str, body: &Value) -> Result<Value, ChartError> {
        let answer = self.admin.post_within(path, body, TIME_MAX);
        answer.map(|(value, _)| value).map_err(|error| self.failed(error))
    }

    fn failed(&self, error: AdminError) -> ChartError {
        ChartError::NotYet(match error {
            AdminError::Unreachable(error) => format!("cannot reach {}: {error}", self.name),
            AdminError::Refused(why) => format!("{}: {why}", self.name),
        })
    }
}
