//! Creates a private CA and issues certificates, for `tollkeeper cert`. Results are returned as PEM
//! text, and nothing is written to disk.

use std::time::Duration;

pub use rcgen::Error;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, date_time_ymd,
};
use tokio_rustls::rustls::pki_types::ServerName;
use tollkeeper_engine::hex;

/// How far in the past validity starts, to allow for clock skew.
const BACKDATE: Duration = Duration::from_secs(3600);

const DAY: Duration = Duration::from_secs(86_400);

/// A certificate and its private key, both in PEM.
pub struct IssuedCertificate {
    pub certificate: String,
    pub key: String,
}

pub enum CertificateSubject<'a> {
    /// A server with these DNS names or IP addresses.
    Server(&'a [String]),
    /// A client with this name.
    Client(&'a str),
}

/// A validity period of `days` from `now`.
#[derive(Clone, Copy)]
pub struct Validity {
    /// The time since the Unix epoch.
    pub now: Duration,
    pub days: u32,
}

/// Returns whether `text` is a DNS name or an IP address.
pub fn is_valid_host(text: &str) -> bool {
    ServerName::try_from(text).is_ok()
}

/// Generates a self-signed CA.
///
/// # Errors
///
/// Fails if the system cannot provide random numbers.
pub fn generate_ca(validity: Validity) -> Result<IssuedCertificate, Error> {
    let key = new_key()?;
    let certificate = ca_params(&key, validity)?.self_signed(&key)?;
    Ok(IssuedCertificate { certificate: certificate.pem(), key: key.serialize_pem() })
}

/// Issues a certificate signed with `ca_key`, which must come from [`generate_ca`].
///
/// # Errors
///
/// Fails if `ca_key` is invalid, or if a name has characters that a certificate cannot contain.
pub fn generate_certificate(
    subject: &CertificateSubject<'_>,
    validity: Validity,
    ca_key: &str,
) -> Result<IssuedCertificate, Error> {
    let ca_key = KeyPair::from_pem(ca_key)?;
    let issuer = Issuer::new(ca_params(&ca_key, validity)?, ca_key);

    let (name, names, usages) = match subject {
        // A node's certificate also serves as a client certificate, towards its peers and for
        // commands run on its machine.
        CertificateSubject::Server(names) => (
            "Tollkeeper server",
            names.to_vec(),
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth],
        ),
        CertificateSubject::Client(name) => {
            (*name, vec![(*name).to_owned()], vec![ExtendedKeyUsagePurpose::ClientAuth])
        }
    };

    let mut params = params(name, names, validity)?;
    params.extended_key_usages = usages;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.use_authority_key_identifier_extension = true;

    let key = new_key()?;
    let certificate = params.signed_by(&key, &issuer)?;
    Ok(IssuedCertificate { certificate: certificate.pem(), key: key.serialize_pem() })
}

/// Generates a P-256 key. A server signs in every handshake, and ring signs much more slowly with
/// other curves.
fn new_key() -> Result<KeyPair, Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
}

/// Returns the CA's parameters. The CA's name appears in certificates that servers present to
/// unauthenticated clients, so it is derived from the key and reveals nothing about the owner.
fn ca_params(key: &KeyPair, validity: Validity) -> Result<CertificateParams, Error> {
    let id = CertificateParams::default().key_identifier(key);
    let name = format!("Tollkeeper CA {}", hex::encode(&id[..4]));
    let mut params = params(&name, Vec::new(), validity)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

fn params(name: &str, names: Vec<String>, validity: Validity) -> Result<CertificateParams, Error> {
    let mut params = CertificateParams::new(names)?;
    let now = date_time_ymd(1970, 1, 1) + validity.now;
    params.not_before = now - BACKDATE;
    params.not_after = now + DAY * validity.days;
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    Ok(params)
}
