//! What a certificate says: whom it names, and when it expires.

use std::time::Duration;

use tokio_rustls::rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use tokio_rustls::rustls::crypto::ring::cipher_suite::TLS13_CHACHA20_POLY1305_SHA256;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{CertificateError, Error, RootCertStore};
use tollkeeper_engine::hex;

/// The name of a node: its cluster, and its number there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeName {
    /// The cluster's name.
    pub cluster: String,
    /// The node's number.
    pub node_id: u64,
}

/// The DNS name in the certificate of a cluster's node, by which the other nodes know it.
///
/// A server shows its certificate to everybody who connects, and strangers must not learn to which
/// cluster it belongs. So the name is a hash. Computing it needs the CA's certificate, which the
/// server does not send.
pub fn peer_name(ca: &[u8], cluster: &str, node: u64) -> String {
    let bytes = [ca, cluster.as_bytes(), &node.to_le_bytes()].concat();
    hex::encode(&sha256(&bytes)[..16]) + ".tollkeeper.internal"
}

/// Whether a certificate is for this DNS name.
pub fn is_valid_for(certificate: &CertificateDer<'_>, name: &str) -> bool {
    name_matcher(certificate)(name)
}

/// Returns a function that says whether the certificate is for a DNS name. Parses the certificate
/// only once.
pub fn name_matcher(certificate: &CertificateDer<'_>) -> impl Fn(&str) -> bool {
    let parsed = ParsedCertificate::try_from(certificate).ok();
    move |name| {
        let Some(parsed) = &parsed else { return false };
        let Ok(name) = ServerName::try_from(name) else { return false };
        verify_server_name(parsed, &name).is_ok()
    }
}

/// When a certificate expires, since 1970.
pub(super) fn expires_at(certificate: &CertificateDer<'_>) -> Option<Duration> {
    let parsed = ParsedCertificate::try_from(certificate).ok()?;
    // rustls has no accessor for the date, but its error for an expired certificate has it. So we
    // verify the certificate at a time far in the future.
    let too_late = UnixTime::since_unix_epoch(Duration::MAX);
    let empty_roots = RootCertStore::empty();
    let refused =
        verify_server_cert_signed_by_trust_anchor(&parsed, &empty_roots, &[], too_late, &[]);
    match refused {
        Err(Error::InvalidCertificate(CertificateError::ExpiredContext { not_after, .. })) => {
            Some(Duration::from_secs(not_after.as_secs()))
        }
        _ => None,
    }
}

/// The SHA-256 hash of some bytes.
pub fn sha256(bytes: &[u8]) -> [u8; 32] {
    let suite = TLS13_CHACHA20_POLY1305_SHA256.tls13().expect("a suite of TLS 1.3");
    let hash = suite.common.hash_provider.hash(bytes);
    core::array::from_fn(|at| hash.as_ref()[at])
}
