//! TLS 1.3: certificate directories, and the client side of the handshake.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;
use std::fs::File;
use std::io::{Error, ErrorKind, Result};
use std::path::Path;

use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{CertificateError, Error as TlsError, RootCertStore};

use super::text_file;

pub use tokio_rustls::rustls::ClientConfig;

/// The name of the file with the trusted CA certificates.
pub const CA: &str = "ca.crt";
/// The name of the file with this side's certificate, followed by any intermediate certificates.
pub const CERTIFICATE: &str = "tls.crt";
/// The name of the file with this side's private key.
pub const KEY: &str = "tls.key";

/// The contents of a directory with the PEM files [`CA`], [`CERTIFICATE`] and [`KEY`].
///
/// `tollkeeper cert` creates such directories. A Kubernetes TLS secret uses the same file names.
#[derive(Debug, PartialEq, Eq)]
pub struct Credentials {
    /// The trusted CA certificates. Empty if the file is missing.
    pub ca: Vec<CertificateDer<'static>>,
    /// This side's certificate chain and private key, if any.
    pub own: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
}

impl Credentials {
    /// Reads [`CA`], [`CERTIFICATE`] and [`KEY`] from `directory`.
    ///
    /// # Errors
    ///
    /// Fails if a file is unreadable or malformed, if there is no certificate at all, or if only
    /// one of the certificate and the key is present.
    pub fn read(directory: &Path) -> Result<Self> {
        let ca = read_certificates(&directory.join(CA))?;
        let chain = read_certificates(&directory.join(CERTIFICATE))?;
        let key = read_private_key(&directory.join(KEY))?;

        let identity = match (chain.is_empty(), key) {
            (false, Some(key)) => Some((chain, key)),
            (true, None) if !ca.is_empty() => None,
            (true, None) if !directory.exists() => {
                return Err(invalid_file_error(directory, "the directory does not exist"));
            }
            (true, None) => {
                let reason = format!("there is neither {CERTIFICATE} nor {CA} in the directory");
                return Err(invalid_file_error(directory, &reason));
            }
            (true, Some(_)) => {
                return Err(invalid_file_error(directory, &missing_file_message(KEY, CERTIFICATE)));
            }
            (false, None) => {
                return Err(invalid_file_error(directory, &missing_file_message(CERTIFICATE, KEY)));
            }
        };
        Ok(Self { ca, own: identity })
    }

    /// Builds a client configuration that trusts only [`ca`](Self::ca), and presents
    /// [`own`](Self::own) if there is one.
    ///
    /// # Errors
    ///
    /// Fails if there is no CA certificate, or if a certificate or the key is unusable.
    pub fn client_config(&self) -> Result<ClientConfig> {
        if self.ca.is_empty() {
            return Err(Error::other(format!("{CA} is missing, so no server can be trusted")));
        }

        let builder = ClientConfig::builder_with_provider(provider());
        let builder = builder.with_protocol_versions(&[&TLS13]).map_err(Error::other)?;
        let builder = builder.with_root_certificates(self.roots()?);
        match &self.own {
            Some((chain, key)) => builder.with_client_auth_cert(chain.clone(), key.clone_key()),
            None => Ok(builder.with_no_client_auth()),
        }
        .map_err(|error| Error::other(format!("{CERTIFICATE} or {KEY} cannot be used: {error}")))
    }

    /// Returns the CA certificates as a root store, for verifying peers.
    ///
    /// # Errors
    ///
    /// Fails if a certificate is unusable.
    pub fn roots(&self) -> Result<RootCertStore> {
        let mut roots = RootCertStore::empty();
        for ca in &self.ca {
            let added = roots.add(ca.clone());
            added.map_err(|error| Error::other(format!("{CA} cannot be used: {error}")))?;
        }
        Ok(roots)
    }
}

/// Returns the rustls crypto provider, which is ring.
///
/// ring compiles in seconds with the C compiler that Rust already needs for linking, and runs on
/// any CPU. The drawback is that it has no post-quantum key exchange, which is why rustls advises
/// against it.
#[expect(deprecated, reason = "the others take minutes to compile, or need recent CPUs")]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// Performs a TLS handshake on `stream`. The server's certificate must be valid for `name`, a DNS
/// name or an IP address.
///
/// # Errors
///
/// Fails if `name` is invalid or the handshake fails. TLS errors are rewritten by [`explain`].
pub async fn connect(
    config: Arc<ClientConfig>,
    name: &str,
    stream: TcpStream,
) -> Result<TlsStream<TcpStream>> {
    let name = ServerName::try_from(name.to_string())
        .map_err(|_| Error::other(format!("`{name}` is neither a DNS name nor an IP address")))?;
    TlsConnector::from(config).connect(name, stream).await.map_err(explain)
}

/// Rewrites common TLS errors as human-readable messages, in which "it" refers to the peer. Other
/// errors are returned unchanged.
///
/// If the server rejects the client's certificate, the error comes from the client's first read,
/// not from the handshake.
pub fn explain(error: Error) -> Error {
    let tls = error.get_ref().and_then(|cause| cause.downcast_ref::<TlsError>());
    let text = match tls {
        Some(TlsError::InvalidMessage(_)) => "the peer does not speak TLS".to_string(),
        Some(TlsError::InvalidCertificate(CertificateError::UnknownIssuer)) => {
            format!("the peer's certificate was not issued by the CA in {CA}")
        }
        Some(TlsError::InvalidCertificate(CertificateError::ExpiredContext { .. })) => {
            "the peer's certificate has expired".to_string()
        }
        Some(TlsError::InvalidCertificate(reason)) => {
            format!("the peer's certificate was rejected: {reason}")
        }
        Some(TlsError::AlertReceived(alert)) => {
            format!("the peer refused the connection with a TLS alert: {alert:?}")
        }
        _ => return error,
    };

    match tls {
        Some(TlsError::InvalidMessage(_)) => Error::new(ErrorKind::InvalidData, text),
        _ => Error::new(ErrorKind::InvalidData, super::error::UntrustedCertificate(text)),
    }
}

/// Returns an empty list if the file does not exist.
fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>> {
    let pem = read_optional(path)?.unwrap_or_default();
    let certificates: core::result::Result<_, _> = CertificateDer::pem_slice_iter(&pem).collect();
    certificates.map_err(|error| invalid_file_error(path, &error.to_string()))
}

fn read_private_key(path: &Path) -> Result<Option<PrivateKeyDer<'static>>> {
    let Some(pem) = read_optional(path)? else { return Ok(None) };
    PrivateKeyDer::from_pem_slice(&pem)
        .map(Some)
        .map_err(|error| invalid_file_error(path, &error.to_string()))
}

fn read_optional(path: &Path) -> Result<Option<Vec<u8>>> {
    match File::open(path).and_then(text_file::read_bytes) {
        Ok(contents) => Ok(Some(contents)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(invalid_file_error(path, &error.to_string())),
    }
}

fn missing_file_message(found: &str, missing: &str) -> String {
    format!("{found} exists, but {missing} is missing or empty")
}

fn invalid_file_error(path: &Path, reason: &str) -> Error {
    Error::other(format!("cannot use {}: {reason}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A longer file was cut at the maximum, so the certificates at its end were silently missing.
    #[test]
    fn a_file_above_the_maximum_is_refused() {
        let error = read_optional(Path::new("/dev/zero")).err().map(|error| error.to_string());
        let expected =
            "cannot use /dev/zero: the file may have at most 1048576 bytes, but has more";
        assert_eq!(error.as_deref(), Some(expected));
    }
}
