//! What a node prepares before it spawns any thread: file descriptors, a memory budget and TLS
//! certificates.

use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;

use tollkeeper_cluster::peer::Tcp;
use tollkeeper_platform::logging;
use tollkeeper_platform::tls::{KEY, NodeName, Tls};

use crate::config::{ClusterConfig, Config, PeerTls};

use super::StartError;
use super::memory::NodeBudget;
use super::open_files::OpenFiles;

pub(super) struct Setup<'c> {
    pub(super) config: &'c Config,
    pub(super) tls: Option<Arc<Tls>>,
    pub(super) open_files: OpenFiles,
    pub(super) memory: NodeBudget,
}

impl<'c> Setup<'c> {
    /// Raises the limit on open files, chooses the memory budget and loads the certificates.
    ///
    /// # Errors
    ///
    /// Fails if `--max-memory` is too low, the certificates are unusable, or there is a port that
    /// no client could access.
    pub(super) fn load(config: &'c Config) -> Result<Self, StartError> {
        let open_files = OpenFiles::raise(config);
        let memory = NodeBudget::choose(config)?;

        let Some(directory) = &config.settings.tls else {
            return Ok(Self { config, tls: None, open_files, memory });
        };
        warn_if_exposed(&directory.join(KEY));
        let tls = Tls::load(directory, peer_node_name(config)).map_err(StartError::Certificates)?;

        let has_client_ca = tls.has_client_ca();
        if !has_client_ca
            && let Some(port) = config.ports().find(|port| needs_certificates(config, port.name))
        {
            return Err(StartError::Certificates(io::Error::other(format!(
                "`{}` is {}, so its clients need certificates, but {} has no ca.crt to verify them \
                 against: add the file, or start with `--insecure {}` to accept any client that \
                 can connect",
                port.setting,
                port.address,
                directory.display(),
                port.name
            ))));
        }
        Ok(Self { config, tls: Some(Arc::new(tls)), open_files, memory })
    }

    /// Returns the transport for connections between nodes.
    pub(super) fn peer_network(&self, cluster: &ClusterConfig) -> Tcp {
        let tls = self.tls.clone().filter(|_| cluster.peer_tls != PeerTls::Off);
        Tcp {
            tls,
            allows_plaintext: cluster.peer_tls == PeerTls::Accept,
            addresses: Arc::default(),
        }
    }
}

/// Returns the name that this node's certificate must have, or `None` if the node does not use TLS
/// with peers.
fn peer_node_name(config: &Config) -> Option<NodeName> {
    let cluster = config.cluster.as_ref()?;
    let uses_tls = cluster.peer_tls != PeerTls::Off;
    uses_tls.then(|| NodeName { cluster: cluster.name.clone(), node_id: cluster.node_id })
}

/// Returns whether a client certificate is the only way to access `port`.
fn needs_certificates(config: &Config, port: &str) -> bool {
    let has_other_access = config.is_trusted(port) || config.accepts_secrets(port);
    !has_other_access
}

/// Warns if other users can access a file or directory that holds secrets. This is not an error,
/// because containers often mount secrets that way.
pub(super) fn warn_if_exposed(path: &Path) {
    let mode = std::fs::metadata(path).map_or(0, |metadata| metadata.permissions().mode());
    let other_permissions = mode & 0o007;
    if other_permissions != 0 {
        let path = path.display();
        logging::warn!(
            "other users of this machine can read {path}, which contains secrets: run `chmod o-rwx \
             {path}`"
        );
    }
}
