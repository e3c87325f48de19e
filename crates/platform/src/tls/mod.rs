//! TLS: certificates, and the connections that they protect. The files are read by the client
//! library, so that servers and clients take the same directories.
//!
//! This folder does not decide what somebody may do. Frontends and `cluster` do, by the certificate
//! that the other end has shown.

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

pub use certificate::{NodeName, is_valid_for, name_matcher, peer_name, sha256};
pub use stream::{Encrypted, Plain, Stream, Unix};
pub use tokio_rustls::rustls::pki_types::CertificateDer;
pub use tollkeeper_protocol::client::tls::{
    CA, CERTIFICATE, Credentials, KEY, connect, explain, provider,
};
pub use unix::UnixConnection;

/// How long to wait for the rest of a client's first bytes. They nearly always come together.
const PEEK_INTERVAL: Duration = Duration::from_millis(10);

/// How long before a certificate expires the node begins to warn.
pub const EXPIRY_WARNING_PERIOD: Duration = Duration::from_secs(30 * 86_400);

/// The certificates of this node. All listeners share them, and use new ones from the next
/// connection on.
#[derive(Debug)]
pub struct Tls {
    directory: PathBuf,
    /// In a cluster with TLS: this node's name, which its certificate must have.
    node: Option<NodeName>,
    current: RwLock<Arc<TlsConfigs>>,
}

impl Tls {
    /// Loads the certificates in a directory. If the server is a node of a cluster that speaks TLS
    /// with the others, its certificate must name it.
    ///
    /// # Errors
    /// What is wrong with which file.
    pub fn load(directory: &Path, node: Option<NodeName>) -> io::Result<Self> {
        let credentials = Arc::new(Credentials::read(directory)?);
        let tls_configs = TlsConfigs::new(directory, node.as_ref(), credentials)?;
        let current = RwLock::new(Arc::new(tls_configs));
        Ok(Self { directory: directory.into(), node, current })
    }

    /// The directory from which the certificates come.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// The certificates in use.
    pub fn credentials(&self) -> Arc<Credentials> {
        Arc::clone(&self.current().credentials)
    }

    /// Uses other certificates from now on. Open connections stay as they are.
    ///
    /// # Errors
    /// The certificates cannot be used. The old ones stay.
    pub fn replace(&self, credentials: Arc<Credentials>) -> io::Result<()> {
        if credentials.ca.is_empty() && self.has_client_ca() {
            let reason = format!("{CA} is missing, so clients could not show who they are");
            return Err(io::Error::other(reason));
        }
        let tls_configs =
            Arc::new(TlsConfigs::new(&self.directory, self.node.as_ref(), credentials)?);
        *self.current.write().unwrap_or_else(PoisonError::into_inner) = tls_configs;
        Ok(())
    }

    /// The files with certificates, and when the first certificate in each expires, since 1970.
    pub fn expirations(&self) -> Vec<(&'static str, Duration)> {
        let credentials = self.credentials();
        let own_chain = credentials.own.as_ref().map_or(&[][..], |(chain, _)| &chain[..]);
        let first = |file, certificates: &[CertificateDer<'_>]| {
            Some((file, certificates.iter().filter_map(expires_at).min()?))
        };
        [first(CERTIFICATE, own_chain), first(CA, &credentials.ca)].into_iter().flatten().collect()
    }

    /// Whether there is a CA, so that clients can show who they are.
    pub fn has_client_ca(&self) -> bool {
        !self.current().credentials.ca.is_empty()
    }

    /// Does the handshake with a client, in TLS 1.3 or 1.2. It may then speak one of `protocols`.
    /// It need not have a certificate, but one that it shows must be from our CA.
    ///
    /// # Errors
    /// Those of the connection and of TLS.
    pub async fn accept(&self, stream: TcpStream, protocols: &[&str]) -> io::Result<Stream> {
        let mut config = self.current().server.clone();
        config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
        let accepted = TlsAcceptor::from(Arc::new(config)).accept(stream).await;
        let stream = accepted.map_err(|error| explain_handshake_error(error, protocols))?;
        Ok(Encrypted(Box::new(stream.into())))
    }

    /// Does the handshake with whoever connects to the port for peers, in TLS 1.3.
    ///
    /// # Errors
    /// Those of the connection and of TLS.
    pub async fn accept_peer(&self, stream: TcpStream) -> io::Result<Stream> {
        let config = Arc::clone(&self.current().peer_server);
        let stream = TlsAcceptor::from(config).accept(stream).await?;
        Ok(Encrypted(Box::new(stream.into())))
    }

    /// Does the handshake with another node of the cluster. It must show the certificate of `node`.
    ///
    /// # Errors
    /// Why it failed, in plain words.
    pub async fn connect_to_peer(&self, node: u64, stream: TcpStream) -> io::Result<Stream> {
        let client = self.current().client.clone();
        let Some((client, name)) = client.zip(self.node_dns_name(node)) else {
            return Err(io::Error::other("this server is not a node of a cluster with TLS"));
        };
        let stream = connect(client, &name, stream).await?;
        Ok(Encrypted(Box::new(stream.into())))
    }

    /// Whether this is the certificate of `node`.
    pub fn is_node_certificate(&self, certificate: &CertificateDer<'_>, node: u64) -> bool {
        self.node_dns_name(node).is_some_and(|name| is_valid_for(certificate, &name))
    }

    fn node_dns_name(&self, node: u64) -> Option<String> {
        let credentials = self.credentials();
        Some(peer_name(credentials.ca.first()?, &self.node.as_ref()?.cluster, node))
    }

    fn current(&self) -> Arc<TlsConfigs> {
        Arc::clone(&self.current.read().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Says in plain words why we cannot take what a client has offered. Leaves other errors as they
/// are.
fn explain_handshake_error(error: io::Error, protocols: &[&str]) -> io::Error {
    io::Error::other(match error.get_ref().and_then(|cause| cause.downcast_ref::<Error>()) {
        Some(Error::NoApplicationProtocol) => {
            format!("its ALPN must offer {}, but does not", protocols.join(" or "))
        }
        Some(Error::PeerIncompatible(reason)) => {
            format!("it must offer TLS 1.3, or 1.2 with ECDHE and AES-GCM or ChaCha20 ({reason:?})")
        }
        _ => return error,
    })
}

/// Whether the other end begins with TLS. Waits for its first bytes, and takes none of them.
///
/// # Errors
/// The connection has ended before that, which says nothing about what the other end speaks.
pub async fn begins_with_tls(stream: &TcpStream) -> io::Result<bool> {
    loop {
        let mut first = [0; 3];
        let arrived = stream.peek(&mut first).await?;
        // The header of a handshake record, in any version of TLS. Read as the length of a first
        // frame, these bytes are above our maxima. `16 03 00` is SSL 3, but it also begins a HELLO
        // of 790 bytes in the binary protocol.
        match first[..arrived] {
            [] => return Err(io::ErrorKind::UnexpectedEof.into()),
            [0x16, 0x03, 1..=4] => return Ok(true),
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
        // Certificates write years from 2050 on in another way.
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
