//! Delivers notices (a subject has reached a `notify` threshold) to `--webhook`, signed as the
//! Standard Webhooks specification says.
//!
//! One thread sends them one after the other. A notice waits in the outbox until the receiver has
//! taken it. With a data directory the outbox is also a file, so it survives a restart.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::Receiver;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use ring::hmac;
use serde_json::{Map, Value, json};
use ureq::http::Uri;
use ureq::tls::{Certificate, RootCerts, TlsConfig};

use crate::clock::{self, SystemClock};
use crate::config::Config;
use crate::engine::time::{Nanos, SECOND};
use crate::policy::{Policy, format_time, parse_time};
use crate::service::{Notice, Service};

use super::{StartError, text_file};

/// The file of the outbox, in the data directory. Each line is the body of a notice.
const OUTBOX: &str = "notices.jsonl";

/// The most notices in the outbox.
const OUTBOX_MAX: usize = 4096;

/// At most this many bytes of the file are read.
const OUTBOX_BYTES_MAX: u64 = 32 << 20;

/// How long the receiver may take.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(5);

/// After a failure the pause is a second. It doubles up to this.
const PAUSE_NANOS_MAX: u64 = 60 * SECOND;

/// A notice that still fails at this age is dropped.
const AGE_MAX: Nanos = Nanos::from_secs(86_400);

/// How often new notices are saved while the thread has work.
const SAVE_EVERY: Duration = Duration::from_millis(200);

/// The fewest bytes of the secret, as in the specification.
const SECRET_BYTES_MIN: usize = 24;

/// Starts the thread that delivers notices. It ends with the process.
pub(super) fn start(config: &Config, service: &Arc<Service>) -> Result<(), StartError> {
    let webhook = match (&config.webhook, &config.webhook_secret_file) {
        (None, _) => None,
        (Some(url), secret) => {
            Some(Webhook::new(url, secret.as_deref()).map_err(StartError::Refused)?)
        }
    };
    let (notices, service) = (service.notices.subscribe(), Arc::clone(service));
    let file = config.data.as_ref().map(|data| data.join(OUTBOX));
    let run = move || match webhook {
        Some(webhook) => Outbox::load(service, file).run(&notices, &webhook),
        None => {
            for _ in notices {
                service.notices.dropped.fetch_add(1, Ordering::Relaxed);
                report(
                    &service,
                    Some("the policy has `notify`, but the server has no `--webhook`".into()),
                );
            }
        }
    };
    let started = std::thread::Builder::new().name("webhook".to_owned()).spawn(run);
    started.map(drop).map_err(|source| StartError::System { what: "thread for webhooks", source })
}

/// Records for the console whether delivery fails. Logs when it begins or stops failing.
fn report(service: &Service, failure: Option<String>) {
    match (service.notices.failure(), &failure) {
        (None, Some(why)) => tracing::warn!(why, "notices are not delivered"),
        (Some(_), None) => tracing::info!("notices are delivered again"),
        _ => {}
    }
    service.notices.set_failure(failure);
}

struct Outbox {
    service: Arc<Service>,
    file: Option<PathBuf>,
    bodies: VecDeque<Value>,
    /// How many notices at the front were never tried. They go first, so that notices that keep
    /// failing do not block them.
    untried: usize,
    is_saved: bool,
}

impl Outbox {
    fn load(service: Arc<Service>, file: Option<PathBuf>) -> Self {
        let read = |file| io::read_to_string(std::fs::File::open(file)?.take(OUTBOX_BYTES_MAX));
        let text = file.as_deref().filter(|file| file.exists()).map(read);
        let text = text.transpose().unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read {OUTBOX}, so its notices are lost");
            None
        });
        let lines = text.iter().flat_map(|text| text.lines()).take(OUTBOX_MAX);
        let bodies = lines.filter_map(|line| serde_json::from_str(line).ok()).collect();
        Self { service, file, bodies, untried: 0, is_saved: true }
    }

    fn run(mut self, notices: &Receiver<Notice>, webhook: &Webhook) {
        let (mut pause, mut due_at) = (0, 0);
        loop {
            let first = (self.bodies.is_empty() && self.is_saved).then(|| notices.recv().ok());
            let room = OUTBOX_MAX - self.bodies.len();
            for notice in first.flatten().into_iter().chain(notices.try_iter()).take(room) {
                let Some(body) = body(&notice, &self.service.policy.load().policy) else {
                    continue;
                };
                self.bodies.insert(self.untried, body);
                self.untried += 1;
                self.is_saved = false;
            }
            if let Err(error) = self.save() {
                report(&self.service, Some(format!("cannot write {OUTBOX}: {error}")));
            }
            let until = SystemClock::raw() + SAVE_EVERY.as_nanos() as u64;
            while (due_at..until).contains(&SystemClock::raw()) && !self.bodies.is_empty() {
                let is_taken = self.deliver_next(webhook);
                pause = if is_taken { 0 } else { (2 * pause).clamp(SECOND, PAUSE_NANOS_MAX) };
                due_at = SystemClock::raw() + pause;
            }
            std::thread::sleep(Duration::from_nanos(until.saturating_sub(SystemClock::raw())));
        }
    }

    /// Returns whether the receiver has taken the notice. If not, the notice goes to the back of
    /// the queue, or is dropped if it is too old.
    fn deliver_next(&mut self, webhook: &Webhook) -> bool {
        let Some(body) = self.bodies.pop_front() else { return true };
        self.untried = self.untried.saturating_sub(1);
        let failure = webhook.send(&body).err();
        let made_at = body["timestamp"].as_str().and_then(parse_time).unwrap_or_default();
        let (counts, is_taken) = (&self.service.notices, failure.is_none());
        let count = if is_taken {
            &counts.delivered
        } else if made_at.after(AGE_MAX) < self.service.clock.now().utc {
            tracing::error!(id = body["id"].as_str(), "dropped a notice that has failed for a day");
            &counts.dropped
        } else {
            self.bodies.push_back(body);
            &counts.failed
        };
        report(&self.service, failure);
        count.fetch_add(1, Ordering::Relaxed);
        self.is_saved = false;
        is_taken
    }

    /// Replaces the file, if the outbox has changed since the last attempt.
    fn save(&mut self) -> io::Result<()> {
        let was_saved = core::mem::replace(&mut self.is_saved, true);
        let Some(path) = self.file.as_ref().filter(|_| !was_saved) else { return Ok(()) };
        let text: String = self.bodies.iter().map(|body| format!("{body}\n")).collect();
        let new = path.with_extension("tmp");
        let mut file = std::fs::File::options()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&new)?;
        file.write_all(text.as_bytes())?;
        file.sync_data()?;
        std::fs::rename(new, path)
    }
}

/// What the receiver gets. `None`: a new policy has removed the limit.
fn body(notice: &Notice, policy: &Policy) -> Option<Value> {
    let Notice { id, percent, subject, reading, at } = notice;
    let (api, limit) = policy.api_limits().find(|(_, limit)| limit.id == subject.limit())?;
    let attributes = subject.attributes(limit).map(|(name, value)| (name.into(), value.into()));
    Some(json!({
        "id": format!("{id:032x}"),
        "type": "quota.reached",
        "timestamp": format_time(*at),
        "data": {
            "api": api.api(),
            "limit": limit.full_name(),
            "percent": percent,
            "attributes": attributes.collect::<Map<_, _>>(),
            "hash": subject.hash_text(),
            "quota": limit.format_quota(&reading.quota),
            "of": reading.limit(),
            "remaining": reading.remaining(),
            "resets_at": reading.full_after().map(|after| format_time(at.after(after))),
        },
    }))
}

/// The receiver.
struct Webhook {
    /// It may contain a secret, so it must not appear in errors or logs.
    url: Uri,
    key: hmac::Key,
    agent: ureq::Agent,
}

impl Webhook {
    fn new(url: &str, secret_file: Option<&Path>) -> Result<Self, String> {
        let url = url
            .parse::<Uri>()
            .ok()
            .filter(|url| matches!(url.scheme_str(), Some("http" | "https")));
        let url = url.ok_or("--webhook must be a URL that begins with https:// or http://")?;
        let help = "make one with `openssl rand -base64 32`";
        let path = secret_file.ok_or(format!("--webhook needs a --webhook-secret-file: {help}"))?;
        let secret = text_file::read(path).map_err(|error| {
            format!("cannot read --webhook-secret-file {}: {error}", path.display())
        })?;
        let key = key_of(&secret).ok_or(format!(
            "{} must have a secret of at least {SECRET_BYTES_MIN} bytes, in base64: {help}",
            path.display()
        ))?;
        let trusted = rustls_native_certs::load_native_certs().certs;
        if trusted.is_empty() && url.scheme_str() == Some("https") {
            tracing::warn!(
                "this system has no CA certificates, so no notice will reach the --webhook: install \
                 the package ca-certificates, or name a PEM file with them in SSL_CERT_FILE"
            );
        }
        let roots =
            RootCerts::from(trusted.iter().map(|der| Certificate::from_der(der).to_owned()));
        let tls = TlsConfig::builder()
            .root_certs(roots)
            .unversioned_rustls_crypto_provider(crate::tls::provider());
        let config = ureq::Agent::config_builder()
            .timeout_global(Some(ANSWER_TIME_MAX))
            .max_redirects(0)
            .http_status_as_error(false)
            .user_agent(concat!("tollkeeper/", env!("CARGO_PKG_VERSION")))
            .tls_config(tls.build());
        Ok(Self { url, key, agent: config.build().new_agent() })
    }

    fn send(&self, body: &Value) -> Result<(), String> {
        let (id, text) = (body["id"].as_str().unwrap_or_default(), body.to_string());
        let second = clock::wall_now().as_nanos() / SECOND;
        let request = self
            .agent
            .post(&self.url)
            .header("content-type", "application/json")
            .header("webhook-id", id)
            .header("webhook-timestamp", second)
            .header("webhook-signature", signature(&self.key, id, second, &text));
        match request.send(&text).map(|answer| answer.status()) {
            Ok(status) if status.is_success() => Ok(()),
            Ok(status) => Err(format!("the webhook answers {status}")),
            Err(error) => Err(format!("cannot reach the webhook: {error}")),
        }
    }
}

fn key_of(secret: &str) -> Option<hmac::Key> {
    // `openssl rand -base64` breaks a long secret into lines.
    let secret: String = secret.split_whitespace().collect();
    let bytes = BASE64_STANDARD.decode(secret.trim_start_matches("whsec_")).ok()?;
    (bytes.len() >= SECRET_BYTES_MIN).then(|| hmac::Key::new(hmac::HMAC_SHA256, &bytes))
}

fn signature(key: &hmac::Key, id: &str, second: u64, body: &str) -> String {
    let tag = hmac::sign(key, format!("{id}.{second}.{body}").as_bytes());
    format!("v1,{}", BASE64_STANDARD.encode(tag))
}
