//! Makes certificates, for `tollkeeper cert`. Everything is returned as PEM text, and nothing is
//! written to disk here.

use std::time::Duration;

pub use rcgen::Error;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, date_time_ymd,
};
use tokio_rustls::rustls::pki_types::ServerName;
use tollkeeper_engine::hex;

/// A certificate is valid from this long ago, because clocks differ.
const BACKDATE: Duration = Duration::from_secs(3600);

const DAY: Duration = Duration::from_secs(86_400);

/// A certificate and its key, as PEM.
pub struct IssuedCertificate {
    /// The certificate.
    pub certificate: String,
    /// Its private key.
    pub key: String,
}

/// Who gets a certificate.
pub enum CertificateSubject<'a> {
    /// A server. Clients reach it by these DNS names and IP addresses.
    Server(&'a [String]),
    /// A client, and its name.
    Client(&'a str),
}

/// The period in which a certificate is valid.
#[derive(Clone, Copy)]
pub struct Validity {
    /// The time now, since 1970.
    pub now: Duration,
    /// For how many days from now.
    pub days: u32,
}

/// Whether a certificate can be for this name: a DNS name or an IP address.
pub fn is_valid_host(text: &str) -> bool {
    ServerName::try_from(text).is_ok()
}

/// Makes a new CA.
///
/// # Errors
/// The system cannot provide random numbers.
pub fn generate_ca(validity: Validity) -> Result<IssuedCertificate, Error> {
    let key = new_key()?;
    let certificate = ca_params(&key, validity)?.self_signed(&key)?;
    Ok(IssuedCertificate { certificate: certificate.pem(), key: key.serialize_pem() })
}

/// Makes a certificate, signed with the key of a CA that [`generate_ca`] has made.
///
/// # Errors
/// The CA's key is not valid, or a name has characters that a certificate cannot contain.
pub fn generate_certificate(
    subject: &CertificateSubject<'_>,
    validity: Validity,
    ca_key: &str,
) -> Result<IssuedCertificate, Error> {
    let ca_key = KeyPair::from_pem(ca_key)?;
    let issuer = Issuer::new(ca_params(&ca_key, validity)?, ca_key);

    let (name, names, usages) = match subject {
        // Nodes are also clients: of each other, and with the commands on their machines.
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

/// With other curves, ring takes much longer to sign, and a server signs in each handshake.
fn new_key() -> Result<KeyPair, Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
}

/// Certificates contain the name of their CA, and servers show theirs to strangers. So the name
/// comes from the CA's key, and says nothing about its owner.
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
