//! TLS 1.3: the files with certificates, and the client's end of a connection.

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

/// Name of the file with the CA that the directory's owner trusts.
pub const CA: &str = "ca.crt";
/// Name of the file with the owner's certificate, followed by any intermediate certificates.
pub const CERTIFICATE: &str = "tls.crt";
/// Name of the file with the owner's private key.
pub const KEY: &str = "tls.key";

/// The certificates in a directory: PEM files with the names [`CA`], [`CERTIFICATE`] and [`KEY`].
/// `tollkeeper cert` makes such directories, and a Kubernetes secret for TLS has the same names.
#[derive(Debug, PartialEq, Eq)]
pub struct Credentials {
    /// The CA certificates that the owner trusts. Empty if there is no such file.
    pub ca: Vec<CertificateDer<'static>>,
    /// The owner's certificate and key, if the files are there.
    pub own: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
}

impl Credentials {
    /// Reads the files of a directory.
    ///
    /// # Errors
    /// A file cannot be read or is not valid, a certificate or a key lacks its partner, or the
    /// directory has none of the files.
    pub fn read(directory: &Path) -> Result<Self> {
        let ca = read_certificates(&directory.join(CA))?;
        let chain = read_certificates(&directory.join(CERTIFICATE))?;
        let key = read_private_key(&directory.join(KEY))?;

        let identity = match (chain.is_empty(), key) {
            (false, Some(key)) => Some((chain, key)),
            (true, None) if !ca.is_empty() => None,
            (true, None) => {
                let reason = format!("there is neither {CERTIFICATE} nor {CA} in it");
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

    /// The settings of a client that trusts servers with a certificate of the CA, and shows them
    /// its own certificate if it has one.
    ///
    /// # Errors
    /// There is no CA, or a certificate or the key cannot be used.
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

    /// The CA's certificates, for checking others.
    ///
    /// # Errors
    /// One of them cannot be used.
    pub fn roots(&self) -> Result<RootCertStore> {
        let mut roots = RootCertStore::empty();
        for ca in &self.ca {
            let added = roots.add(ca.clone());
            added.map_err(|error| Error::other(format!("{CA} cannot be used: {error}")))?;
        }
        Ok(roots)
    }
}

/// The crypto provider for rustls: ring. It compiles in seconds, with the C compiler that links
/// Rust programs, and runs on every processor. The price is that it has no key exchange that
/// withstands quantum computers, which is why rustls advises against it.
#[expect(deprecated, reason = "the others take minutes to compile, or need recent processors")]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// Does the handshake with the server `name`, which must have a certificate for this DNS name or
/// IP address.
///
/// # Errors
/// Why it failed, in plain words.
pub async fn connect(
    config: Arc<ClientConfig>,
    name: &str,
    stream: TcpStream,
) -> Result<TlsStream<TcpStream>> {
    let name = ServerName::try_from(name.to_string())
        .map_err(|_| Error::other(format!("`{name}` is neither a DNS name nor an IP address")))?;
    TlsConnector::from(config).connect(name, stream).await.map_err(explain)
}

/// Rewrites a TLS error in plain words, in which "it" is the other process. Leaves other errors as
/// they are. If a server refuses the client's certificate, the client's first read fails, and not
/// the handshake.
pub fn explain(error: Error) -> Error {
    let tls = error.get_ref().and_then(|cause| cause.downcast_ref::<TlsError>());
    let text = match tls {
        Some(TlsError::InvalidMessage(_)) => "it does not speak TLS".to_string(),
        Some(TlsError::InvalidCertificate(CertificateError::UnknownIssuer)) => {
            format!("its certificate is from another CA than the one in {CA}")
        }
        Some(TlsError::InvalidCertificate(CertificateError::ExpiredContext { .. })) => {
            "its certificate has expired".to_string()
        }
        Some(TlsError::InvalidCertificate(reason)) => {
            format!("its certificate is refused: {reason}")
        }
        Some(TlsError::AlertReceived(alert)) => format!("it refused this end: {alert:?}"),
        _ => return error,
    };

    match tls {
        Some(TlsError::InvalidMessage(_)) => Error::new(ErrorKind::InvalidData, text),
        _ => Error::new(ErrorKind::InvalidData, super::error::UntrustedCertificate(text)),
    }
}

/// The certificates in a file. Empty if there is no file.
fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>> {
    let pem = read_optional(path)?.unwrap_or_default();
    let certificates: core::result::Result<_, _> = CertificateDer::pem_slice_iter(&pem).collect();
    certificates.map_err(|error| invalid_file_error(path, &error.to_string()))
}

/// The private key in a file, if there is such a file.
fn read_private_key(path: &Path) -> Result<Option<PrivateKeyDer<'static>>> {
    let Some(pem) = read_optional(path)? else { return Ok(None) };
    PrivateKeyDer::from_pem_slice(&pem)
        .map(Some)
        .map_err(|error| invalid_file_error(path, &error.to_string()))
}

/// The contents of a file, if it exists.
fn read_optional(path: &Path) -> Result<Option<Vec<u8>>> {
    match File::open(path).and_then(text_file::read_bytes) {
        Ok(contents) => Ok(Some(contents)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(invalid_file_error(path, &error.to_string())),
    }
}

fn missing_file_message(found: &str, missing: &str) -> String {
    format!("it has {found}, but {missing} is missing or empty")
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
        let expected = "cannot use /dev/zero: it may have at most 1048576 bytes, but has more";
        assert_eq!(error.as_deref(), Some(expected));
    }
}
