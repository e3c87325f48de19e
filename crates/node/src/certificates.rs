//! This node's certificates: loads them, loads them again when their files change, and warns before
//! they expire.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::signal::unix::Signal;
use tollkeeper_cluster::peer::Tcp;
use tollkeeper_platform::clock;
use tollkeeper_platform::logging;
use tollkeeper_platform::tls::{Credentials, EXPIRY_NOTICE, KEY, NodeName, Tls};

use crate::config::{ClusterConfig, Config, PeerTls};

use super::memory::Budget;
use super::open_files::OpenFiles;
use super::watcher::Watcher;
use super::{StartError, warn_if_exposed};

const DAY: Duration = Duration::from_secs(86_400);

/// The settings, the certificates that they name, and the descriptors for their ports.
pub(super) struct Setup<'c> {
    pub(super) config: &'c Config,
    pub(super) tls: Option<Arc<Tls>>,
    pub(super) open_files: OpenFiles,
    pub(super) memory: Budget,
}

impl<'c> Setup<'c> {
    /// Raises the limit of open files, chooses the budget of memory, and loads the certificates.
    ///
    /// # Errors
    /// The certificates cannot be used, or no client could connect to one of the ports.
    pub(super) fn load(config: &'c Config) -> Result<Self, StartError> {
        let open_files = OpenFiles::raise(config);
        let memory = Budget::choose(config)?;
        let Some(directory) = &config.tls else {
            return Ok(Self { config, tls: None, open_files, memory });
        };
        warn_if_exposed(&directory.join(KEY));
        let node = config.cluster.as_ref().filter(|cluster| cluster.peer_tls != PeerTls::Off);
        let node =
            node.map(|cluster| NodeName { cluster: cluster.name.clone(), number: cluster.node_id });
        let tls = Tls::load(directory, node).map_err(StartError::Certificates)?;
        let mut closed = config.ports().filter(|port| {
            !tls.knows_clients() && !config.is_open(port.name) && !config.takes_secrets(port.name)
        });
        if let Some(port) = closed.next() {
            return Err(StartError::Certificates(io::Error::other(format!(
                "`{}` is {}, so its clients need certificates, but {} has no ca.crt that says \
                 whose certificates count: add it, or start with `--insecure {}` to let in \
                 everybody who can connect",
                port.setting,
                port.address,
                directory.display(),
                port.name
            ))));
        }
        Ok(Self { config, tls: Some(Arc::new(tls)), open_files, memory })
    }

    /// How to connect to the other nodes of a cluster.
    pub(super) fn peer_network(&self, cluster: &ClusterConfig) -> Tcp {
        let tls = self.tls.clone().filter(|_| cluster.peer_tls != PeerTls::Off);
        Tcp { tls, allows_plain: cluster.peer_tls == PeerTls::Accept, addresses: Arc::default() }
    }
}

/// Reloads the certificates, and warns before they expire, until the task is aborted.
pub(super) async fn watch(tls: Arc<Tls>, hang_up: Signal) {
    tokio::join!(reload(Arc::clone(&tls), hang_up), warn_daily(&tls));
}

async fn warn_daily(tls: &Tls) {
    let mut days = tokio::time::interval(DAY);
    loop {
        days.tick().await;
        let now = Duration::from_nanos(clock::wall_now().as_nanos());
        for (file, expires_at) in tls.expirations() {
            let path = tls.directory().join(file);
            let path = path.display();
            let left = expires_at.saturating_sub(now);
            if left.is_zero() {
                logging::error!(
                    "a certificate in {path} has expired: others refuse it; replace it"
                );
            } else if left < EXPIRY_NOTICE {
                let days = left.as_secs() / DAY.as_secs();
                logging::warn!(days, "a certificate in {path} expires soon: replace it");
            }
        }
    }
}

async fn reload(tls: Arc<Tls>, hang_up: Signal) {
    let read = {
        let tls = Arc::clone(&tls);
        move || match Credentials::read(tls.directory()) {
            Ok(credentials) => Ok(Arc::new(credentials)),
            Err(error) => Err(error.to_string()),
        }
    };
    let mut files = Watcher::new(Ok(tls.credentials()), hang_up, read);
    loop {
        let replaced = match files.changed().await {
            Ok(found) => tls.replace(Arc::clone(found)).map_err(|error| error.to_string()),
            Err(why) => Err(why.clone()),
        };
        match replaced {
            Ok(()) => logging::info!("certificates in {} reloaded", tls.directory().display()),
            Err(why) => logging::error!("the old certificates stay in use: {why}"),
        }
    }
}
