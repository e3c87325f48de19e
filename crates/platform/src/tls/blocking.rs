//! A TLS client for commands that use blocking I/O.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;

use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

/// Returns a client configuration that trusts the system's CAs.
///
/// # Errors
///
/// Fails if the crypto provider does not support the default TLS versions.
pub fn config_with_system_roots() -> io::Result<Arc<ClientConfig>> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    let builder = ClientConfig::builder_with_provider(super::provider());
    let builder = builder.with_safe_default_protocol_versions().map_err(io::Error::other)?;
    Ok(Arc::new(builder.with_root_certificates(roots).with_no_client_auth()))
}

/// Wraps `stream` in a TLS session with `host`. The handshake happens on the first read or write.
///
/// # Errors
///
/// Fails if `host` is neither a DNS name nor an IP address.
pub fn wrap(
    stream: TcpStream,
    config: Arc<ClientConfig>,
    host: &str,
) -> io::Result<impl Read + Write + use<>> {
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    Ok(StreamOwned::new(ClientConnection::new(config, name).map_err(io::Error::other)?, stream))
}
