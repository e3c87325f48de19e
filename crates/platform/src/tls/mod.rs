//! TLS for client and peer connections, with certificates that can be replaced without a restart.
//!
//! The client library reads the certificate files, so that servers and clients accept the same
//! directory layout. This module does no authorization. The frontends and `cluster` do that, based
//! on the certificate that the other end presented.

pub mod blocking;
mod certificate;
mod configs;
mod stream;
mod unix;

pub mod issue;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::Error;

use certificate::expires_at;
use configs::TlsConfigs;

pub use certificate::{NodeName, is_valid_for, name_matcher, peer_dns_name, sha256};
pub use stream::{Encrypted, Plain, Stream, Unix};
pub use tokio_rustls::rustls::pki_types::CertificateDer;
pub use tollkeeper_protocol::client::tls::{
    CA, CERTIFICATE, Credentials, KEY, connect, explain, provider,
};
pub use unix::UnixConnection;

/// How long to wait for the rest of a client's first bytes, which nearly always arrive together.
const PEEK_INTERVAL: Duration = Duration::from_millis(10);

/// How long before a certificate expires the node starts to warn.
pub const EXPIRY_WARNING_PERIOD: Duration = Duration::from_secs(30 * 86_400);

/// A node's current certificates and TLS configuration, shared by all listeners.
#[derive(Debug)]
pub struct Tls {
    directory: PathBuf,
    /// The name that this node's certificate must have. `None` unless the node is in a cluster that
    /// uses TLS between peers.
    node: Option<NodeName>,
    current: RwLock<Arc<TlsConfigs>>,
}

impl Tls {
    /// Loads the certificates in `directory`. If `node` is given, the certificate must name that
    /// node.
    ///
    /// # Errors
    ///
    /// Fails if a file is missing or unusable. The error names the file and the problem.
    pub fn load(directory: &Path, node: Option<NodeName>) -> io::Result<Self> {
        let credentials = Arc::new(Credentials::read(directory)?);
        let tls_configs = TlsConfigs::new(directory, node.as_ref(), credentials)?;
        let current = RwLock::new(Arc::new(tls_configs));
        Ok(Self { directory: directory.into(), node, current })
    }

    pub fn directory(&self) -> &Path {
        &self.directory
    }

    pub fn credentials(&self) -> Arc<Credentials> {
        Arc::clone(&self.current().credentials)
    }

    /// Uses `credentials` for new connections. Open connections are unaffected.
    ///
    /// # Errors
    ///
    /// Fails if the credentials are unusable. The old credentials then stay in use.
    pub fn replace(&self, credentials: Arc<Credentials>) -> io::Result<()> {
        if credentials.ca.is_empty() && self.has_client_ca() {
            let reason = format!("{CA} is missing, so client certificates could not be verified");
            return Err(io::Error::other(reason));
        }
        let tls_configs =
            Arc::new(TlsConfigs::new(&self.directory, self.node.as_ref(), credentials)?);
        *self.current.write().unwrap_or_else(PoisonError::into_inner) = tls_configs;
        Ok(())
    }

    /// Returns the earliest expiry in each certificate file, as the time since the Unix epoch.
    pub fn expirations(&self) -> Vec<(&'static str, Duration)> {
        let credentials = self.credentials();
        let own_chain = credentials.own.as_ref().map_or(&[][..], |(chain, _)| &chain[..]);
        let first = |file, certificates: &[CertificateDer<'_>]| {
            Some((file, certificates.iter().filter_map(expires_at).min()?))
        };
        [first(CERTIFICATE, own_chain), first(CA, &credentials.ca)].into_iter().flatten().collect()
    }

    /// Returns whether a CA is configured, so that clients can authenticate with certificates.
    pub fn has_client_ca(&self) -> bool {
        !self.current().credentials.ca.is_empty()
    }

    /// Performs a TLS 1.3 or 1.2 handshake with a client, offering the ALPN `protocols`. A client
    /// certificate is optional, but must be issued by our CA if present.
    ///
    /// # Errors
    ///
    /// Fails on an I/O or TLS error.
    pub async fn accept(&self, stream: TcpStream, protocols: &[&str]) -> io::Result<Stream> {
        let mut config = self.current().server.clone();
        config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
        let accepted = TlsAcceptor::from(Arc::new(config)).accept(stream).await;
        let stream = accepted.map_err(|error| explain_handshake_error(error, protocols))?;
        Ok(Encrypted(Box::new(stream.into())))
    }

    /// Performs a TLS 1.3 handshake on the peer port. Anyone can complete the handshake, so the
    /// caller must check the peer's certificate.
    ///
    /// # Errors
    ///
    /// Fails on an I/O or TLS error.
    pub async fn accept_peer(&self, stream: TcpStream) -> io::Result<Stream> {
        let config = Arc::clone(&self.current().peer_server);
        let stream = TlsAcceptor::from(config).accept(stream).await?;
        Ok(Encrypted(Box::new(stream.into())))
    }

    /// Performs the handshake with `node`, and verifies that the certificate names that node.
    ///
    /// # Errors
    ///
    /// Returns a human-readable reason if the handshake fails.
    pub async fn connect_to_peer(&self, node: u64, stream: TcpStream) -> io::Result<Stream> {
        let client = self.current().client.clone();
        let Some((client, name)) = client.zip(self.node_dns_name(node)) else {
            return Err(io::Error::other("this server is not a cluster node with TLS enabled"));
        };
        let stream = connect(client, &name, stream).await?;
        Ok(Encrypted(Box::new(stream.into())))
    }

    pub fn is_node_certificate(&self, certificate: &CertificateDer<'_>, node: u64) -> bool {
        self.node_dns_name(node).is_some_and(|name| is_valid_for(certificate, &name))
    }

    fn node_dns_name(&self, node: u64) -> Option<String> {
        let credentials = self.credentials();
        Some(peer_dns_name(credentials.ca.first()?, &self.node.as_ref()?.cluster, node))
    }

    fn current(&self) -> Arc<TlsConfigs> {
        Arc::clone(&self.current.read().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Rewrites a negotiation failure to say what the client must offer. Other errors are unchanged.
fn explain_handshake_error(error: io::Error, protocols: &[&str]) -> io::Error {
    io::Error::other(match error.get_ref().and_then(|cause| cause.downcast_ref::<Error>()) {
        Some(Error::NoApplicationProtocol) => {
            format!("the client must offer {} in ALPN, but does not", protocols.join(" or "))
        }
        Some(Error::PeerIncompatible(reason)) => {
            format!(
                "the client must offer TLS 1.3, or 1.2 with ECDHE and AES-GCM or ChaCha20 \
                 ({reason:?})"
            )
        }
        _ => return error,
    })
}

/// Waits for the connection's first bytes, and returns whether they start a TLS handshake. Consumes
/// no bytes.
///
/// # Errors
///
/// Fails if the connection ends first, in which case its protocol is unknown.
pub async fn begins_with_tls(stream: &TcpStream) -> io::Result<bool> {
    loop {
        let mut first = [0; 3];
        let arrived = stream.peek(&mut first).await?;
        // Match the header of a handshake record in any TLS version. Read as the length of a first
        // frame, these bytes exceed our maximum sizes. SSL 3 (`16 03 00`) is excluded, because
        // those bytes also start a 790-byte HELLO in the binary protocol.
        match first[..arrived] {
            [] => return Err(io::ErrorKind::UnexpectedEof.into()),
            [0x16, 0x03, 1..=4] => return Ok(true),
            // `peek` returns at once while any bytes are buffered, so poll for the rest.
            [0x16] | [0x16, 0x03] => tokio::time::sleep(PEEK_INTERVAL).await,
            _ => return Ok(false),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;
    use tokio_rustls::rustls::pki_types::pem::PemObject;

    use super::issue::{CertificateSubject, Validity};
    use super::*;

    #[test]
    fn it_is_known_when_a_certificate_expires() {
        let now = Duration::from_secs(1_700_000_000);
        // Certificates use a different encoding for years from 2050 on.
        for days in [1, 825, 36_500] {
            let validity = Validity { now, days };
            let ca = issue::generate_ca(validity).unwrap();
            let ada =
                issue::generate_certificate(&CertificateSubject::Client("ada"), validity, &ca.key)
                    .unwrap();
            for pem in [ca.certificate, ada.certificate] {
                let certificate = CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
                let day = Duration::from_secs(86_400);
                assert_eq!(expires_at(&certificate), Some(now + day * days));
            }
        }
    }

    /// A HELLO begins with its length, and 790 is `16 03 00 00`. The server took that for SSL 3, so
    /// a client with a token of just the wrong length could not connect.
    #[tokio::test]
    async fn a_hello_of_790_bytes_is_not_taken_for_tls() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        for (first, is_tls) in [(790_u32.to_le_bytes(), false), ([0x16, 3, 1, 2], true)] {
            let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            client.write_all(&first).await.unwrap();
            let (stream, _) = listener.accept().await.unwrap();
            assert_eq!(begins_with_tls(&stream).await.unwrap(), is_tls, "{first:?}");
        }
    }
}
