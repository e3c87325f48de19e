//! Validates a set of credentials and builds the rustls configurations for it.

use std::fmt::Display;
use std::io;
use std::path::Path;
use std::sync::Arc;

use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use tokio_rustls::rustls::version::{TLS12, TLS13};
use tokio_rustls::rustls::{ClientConfig, Error, ServerConfig, SupportedProtocolVersion};

use super::certificate::{NodeName, is_valid_for, peer_dns_name};
use super::{CA, CERTIFICATE, Credentials, KEY, provider};

#[derive(Debug)]
pub(super) struct TlsConfigs {
    pub(super) credentials: Arc<Credentials>,
    /// For accepting clients.
    pub(super) server: ServerConfig,
    /// For accepting peers.
    pub(super) peer_server: Arc<ServerConfig>,
    /// For connecting to peers. `None` unless the node uses TLS between peers.
    pub(super) client: Option<Arc<ClientConfig>>,
}

impl TlsConfigs {
    pub(super) fn new(
        directory: &Path,
        node: Option<&NodeName>,
        credentials: Arc<Credentials>,
    ) -> io::Result<Self> {
        let wrong = |reason: &dyn Display| {
            io::Error::other(format!(
                "cannot use the certificates in {}: {reason}",
                directory.display()
            ))
        };
        let Some((chain, key)) = &credentials.own else {
            let reason = format!("a server needs {CERTIFICATE} and {KEY}, but there is only {CA}");
            return Err(wrong(&reason));
        };

        let client = match (node, credentials.ca.first()) {
            (None, _) => None,
            (Some(_), None) => {
                return Err(wrong(&format!("a cluster node needs {CA} to verify its peers")));
            }
            (Some(NodeName { cluster, node_id }), Some(ca)) => {
                let name = peer_dns_name(ca, cluster, *node_id);
                if !is_valid_for(&chain[0], &name) {
                    return Err(wrong(&format!(
                        "{CERTIFICATE} is not for node {node_id} of the cluster {cluster}. Create \
                         a certificate with `tollkeeper cert node --cluster {cluster} \
                         {node_id}=HOST`, or have your CA add the DNS name {name}"
                    )));
                }
                Some(Arc::new(credentials.client_config().map_err(|reason| wrong(&reason))?))
            }
        };

        let verifier = if credentials.ca.is_empty() {
            WebPkiClientVerifier::no_client_auth()
        } else {
            let roots = Arc::new(credentials.roots().map_err(|reason| wrong(&reason))?);
            // Client certificates are optional. The handshake omits the names of our CAs, because
            // anyone who connects could read them.
            let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider())
                .allow_unauthenticated()
                .clear_root_hint_subjects()
                .build();
            verifier.map_err(|reason| wrong(&reason))?
        };

        // For TLS 1.2, rustls offers only ECDHE suites with AES-GCM or ChaCha20-Poly1305.
        let server = server_config(&[&TLS13, &TLS12], &verifier, chain, key)
            .map_err(|reason| wrong(&reason))?;
        let peer_server =
            server_config(&[&TLS13], &verifier, chain, key).map_err(|reason| wrong(&reason))?;
        Ok(Self { credentials, server, peer_server: Arc::new(peer_server), client })
    }
}

fn server_config(
    versions: &[&'static SupportedProtocolVersion],
    verifier: &Arc<dyn ClientCertVerifier>,
    chain: &[CertificateDer<'static>],
    key: &PrivateKeyDer<'static>,
) -> Result<ServerConfig, Error> {
    let mut server = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(versions)?
        .with_client_cert_verifier(Arc::clone(verifier))
        .with_single_cert(chain.to_vec(), key.clone_key())?;

    // Disable session resumption. Connections are long-lived, so it would only cost memory, and
    // without it every new connection has its certificate verified.
    server.send_tls13_tickets = 0;
    server.session_storage = Arc::new(NoServerSessionStorage {});
    Ok(server)
}
