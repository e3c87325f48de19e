//! Signs and posts one webhook event, as the Standard Webhooks specification describes.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use ring::hmac;
use tollkeeper_engine::time::SECOND;
use tollkeeper_platform::clock;
use tollkeeper_platform::logging;
use ureq::http::Uri;
use ureq::tls::{Certificate, RootCerts, TlsConfig};

use crate::text_file;

use super::outbox::{ATTEMPTS_MAX, Message, SLOW_NANOS};

const RESPONSE_TIME_MAX: Duration = Duration::from_secs(5);

// Attempts time out before they can reach `ATTEMPTS_MAX`, so a hanging receiver cannot block new
// events.
const _: () = assert!(RESPONSE_TIME_MAX.as_nanos() < (ATTEMPTS_MAX as u64 * SLOW_NANOS) as u128);

/// The minimum from the Standard Webhooks specification.
const SECRET_BYTES_MIN: usize = 24;

const SECRET_HELP: &str = "generate one with `openssl rand -base64 32`";

#[derive(Debug, thiserror::Error)]
pub(super) enum WebhookSettingsError {
    #[error("--webhook must be a URL that begins with https:// or http://")]
    Url,
    #[error("--webhook needs a --webhook-secret-file: {SECRET_HELP}")]
    NoSecret,
    #[error("cannot read --webhook-secret-file {}: {source}", path.display())]
    ReadSecret { path: PathBuf, source: io::Error },
    #[error(
        "{} must have a secret of at least {SECRET_BYTES_MIN} bytes, in base64: {SECRET_HELP}",
        .0.display()
    )]
    InvalidSecret(PathBuf),
}

#[derive(Debug, thiserror::Error)]
pub(super) enum DeliveryError {
    #[error("the webhook responded with {0}")]
    Status(ureq::http::StatusCode),
    #[error("cannot reach the webhook: {0}")]
    Unreachable(ureq::Error),
    #[error("cannot start a thread: {0}")]
    Thread(io::Error),
}

/// An HTTP client for the webhook's receiver.
pub(super) struct Webhook {
    /// May contain a secret, so it must not appear in errors or logs.
    url: Uri,
    key: hmac::Key,
    agent: ureq::Agent,
}

impl Webhook {
    pub(super) fn new(url: &str, secret_file: Option<&Path>) -> Result<Self, WebhookSettingsError> {
        let url = url
            .parse::<Uri>()
            .ok()
            .filter(|url| matches!(url.scheme_str(), Some("http" | "https")));
        let url = url.ok_or(WebhookSettingsError::Url)?;
        let path = secret_file.ok_or(WebhookSettingsError::NoSecret)?;
        let secret = text_file::read(path)
            .map_err(|source| WebhookSettingsError::ReadSecret { path: path.to_owned(), source })?;
        let key = parse_secret(&secret)
            .ok_or_else(|| WebhookSettingsError::InvalidSecret(path.to_owned()))?;

        let trusted = rustls_native_certs::load_native_certs().certs;
        if trusted.is_empty() && url.scheme_str() == Some("https") {
            logging::warn!(
                "this system has no CA certificates, so webhook events cannot be delivered: \
                 install the ca-certificates package, or set SSL_CERT_FILE to a PEM file of CA \
                 certificates"
            );
        }
        let roots =
            RootCerts::from(trusted.iter().map(|der| Certificate::from_der(der).to_owned()));
        let tls = TlsConfig::builder()
            .root_certs(roots)
            .unversioned_rustls_crypto_provider(tollkeeper_platform::tls::provider());
        let config = ureq::Agent::config_builder()
            .timeout_global(Some(RESPONSE_TIME_MAX))
            .max_redirects(0)
            .http_status_as_error(false)
            .user_agent(concat!("tollkeeper/", env!("CARGO_PKG_VERSION")))
            .tls_config(tls.build());
        Ok(Self { url, key, agent: config.build().new_agent() })
    }

    /// Makes one blocking delivery attempt. Only a 2xx status counts as success.
    pub(super) fn send(&self, message: &Message) -> Result<(), DeliveryError> {
        let id = &format!("{:032x}", message.id);
        let body = &*message.body;
        let second = clock::wall_now().as_nanos() / SECOND;
        let request = self
            .agent
            .post(&self.url)
            .header("content-type", "application/json")
            .header("webhook-id", id)
            .header("webhook-timestamp", second)
            .header("webhook-signature", signature(&self.key, id, second, body));

        match request.send(body).map(|answer| answer.status()) {
            Ok(status) if status.is_success() => Ok(()),
            Ok(status) => Err(DeliveryError::Status(status)),
            Err(error) => Err(DeliveryError::Unreachable(error)),
        }
    }
}

/// Parses a base64 secret, ignoring whitespace and a `whsec_` prefix. Returns `None` if the secret
/// is malformed or too short.
fn parse_secret(secret: &str) -> Option<hmac::Key> {
    // `openssl rand -base64` wraps a long secret over several lines.
    let secret: String = secret.split_whitespace().collect();
    let bytes = BASE64_STANDARD.decode(secret.trim_start_matches("whsec_")).ok()?;
    (bytes.len() >= SECRET_BYTES_MIN).then(|| hmac::Key::new(hmac::HMAC_SHA256, &bytes))
}

fn signature(key: &hmac::Key, id: &str, second: u64, body: &str) -> String {
    let tag = hmac::sign(key, format!("{id}.{second}.{body}").as_bytes());
    format!("v1,{}", BASE64_STANDARD.encode(tag))
}
