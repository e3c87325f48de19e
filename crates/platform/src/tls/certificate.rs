//! Reads names and expiry times from certificates, and derives the DNS names that identify nodes.

use std::time::Duration;

use tokio_rustls::rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use tokio_rustls::rustls::crypto::ring::cipher_suite::TLS13_CHACHA20_POLY1305_SHA256;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{CertificateError, Error, RootCertStore};
use tollkeeper_engine::hex;

/// The identity that a node's certificate must prove.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeName {
    pub cluster: String,
    pub node_id: u64,
}

/// Returns the DNS name that identifies `node` of `cluster` in a certificate.
///
/// A server presents its certificate to anyone who connects, and unauthenticated clients must not
/// learn which cluster it belongs to. The name is therefore a hash that includes the CA's
/// certificate, which the server does not send.
pub fn peer_dns_name(ca: &[u8], cluster: &str, node: u64) -> String {
    let bytes = [ca, cluster.as_bytes(), &node.to_le_bytes()].concat();
    hex::encode(&sha256(&bytes)[..16]) + ".tollkeeper.internal"
}

/// Returns whether `certificate` has the name `name`. Checks neither signature nor expiry.
pub fn is_valid_for(certificate: &CertificateDer<'_>, name: &str) -> bool {
    name_matcher(certificate)(name)
}

/// Returns [`is_valid_for`] as a closure that parses `certificate` only once.
pub fn name_matcher(certificate: &CertificateDer<'_>) -> impl Fn(&str) -> bool {
    let parsed = ParsedCertificate::try_from(certificate).ok();
    move |name| {
        let Some(parsed) = &parsed else { return false };
        let Ok(name) = ServerName::try_from(name) else { return false };
        verify_server_name(parsed, &name).is_ok()
    }
}

/// Returns when `certificate` expires, as the time since the Unix epoch.
pub(super) fn expires_at(certificate: &CertificateDer<'_>) -> Option<Duration> {
    let parsed = ParsedCertificate::try_from(certificate).ok()?;
    // rustls exposes the expiry only in an error, so verify at a time when every certificate has
    // expired.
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

pub fn sha256(bytes: &[u8]) -> [u8; 32] {
    let suite = TLS13_CHACHA20_POLY1305_SHA256.tls13().expect("a suite of TLS 1.3");
    let hash = suite.common.hash_provider.hash(bytes);
    core::array::from_fn(|at| hash.as_ref()[at])
}
