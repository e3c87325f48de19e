//! Delivers notices (a subject has reached a `notify` threshold, or a balance is low) to
//! `--webhook`.
//!
//! A notice waits in the [`outbox`] until the receiver has taken it. One thread keeps the outbox,
//! and each attempt has a thread of its own. With a data directory the outbox is also a file, so it
//! survives a restart.

mod delivery;
mod low_balance;
mod outbox;

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use serde_json::{Map, Value, json};
use tollkeeper_disk::has_instance;
use tollkeeper_engine::time::{Nanos, SECOND};
use tollkeeper_platform::clock::SystemClock;
use tollkeeper_platform::logging;
use tollkeeper_policy::{Policy, format_time, parse_time};
use tollkeeper_service::{Notice, Service};

use crate::config::Config;

use super::StartError;

use delivery::{DeliveryError, Webhook};
pub(super) use outbox::ATTEMPTS_MAX;
use outbox::{Message, NOTICES_MAX, Outbox, SLOW_NANOS};

/// The file of the outbox, in the data directory. Each line is the body of a notice.
const OUTBOX: &str = "notices.jsonl";

/// At most this many bytes of the file are read.
const OUTBOX_BYTES_MAX: u64 = 32 << 20;

/// The stack of an attempt's thread.
const STACK_BYTES: usize = 512 << 10;

/// How often new notices are fetched during an attempt.
const BUSY_WAIT: Duration = Duration::from_millis(10);

/// How often low balances are fetched while nothing else happens.
const IDLE_WAIT: Duration = Duration::from_secs(1);

/// A notice that was displaced from the outbox can be queued again after this long, or once the
/// outbox is empty. If it could be at once, notices would displace each other without end.
const DISPLACED_NANOS: u64 = 60 * SECOND;

/// The most displaced notices that wait for that.
const DISPLACED_MAX: usize = 1 << 16;

/// A notice that still fails at this age is dropped.
const AGE_MAX: Nanos = Nanos::from_secs(86_400);

/// The least time between two writes of the file.
const SAVES_APART_NANOS: u64 = SECOND / 5;

/// Starts the thread that delivers notices. It ends with the process.
pub(super) fn start(config: &Config, service: &Arc<Service>) -> Result<(), StartError> {
    let webhook = match (&config.settings.webhook, &config.settings.webhook_secret_file) {
        (None, _) => None,
        (Some(url), secret) => {
            let webhook = Webhook::new(url, secret.as_deref());
            Some(webhook.map_err(|error| StartError::Refused(error.to_string()))?)
        }
    };

    let notices = service.notices().subscribe();
    let service = Arc::clone(service);
    let file = config.settings.data.as_ref().map(|data| data.join(OUTBOX));
    let run = move || match webhook {
        Some(webhook) => Courier::load(service, file).run(&notices, &Arc::new(webhook)),
        None => drop_all(&service, &notices),
    };
    let started = std::thread::Builder::new().name("webhook".to_owned()).spawn(run);
    started.map(drop).map_err(|source| StartError::System { what: "thread for webhooks", source })
}

/// Counts and reports the notices of a server that has no receiver.
fn drop_all(service: &Service, notices: &Receiver<Notice>) {
    loop {
        let reached = u64::from(notices.recv_timeout(IDLE_WAIT).is_ok());
        let falls = service.low_balances().take(usize::MAX);
        for (key, count) in [("notify", reached), ("low", falls.all.len() as u64 + falls.dropped)] {
            if count > 0 {
                service.notices().dropped.fetch_add(count, Ordering::Relaxed);
                report(
                    service,
                    Some(format!("the policy has `{key}`, but the server has no `--webhook`")),
                );
            }
        }
    }
}

/// Records for the console whether delivery fails. Logs when it begins or stops failing.
fn report(service: &Service, failure: Option<String>) {
    match (service.notices().failure(), &failure) {
        (None, Some(why)) => logging::warn!(why, "notices are not delivered"),
        (Some(_), None) => logging::info!("notices are delivered again"),
        _ => {}
    }
    service.notices().set_failure(failure);
}

/// Moves notices from the service through the outbox to the receiver. Its times are raw
/// nanoseconds.
struct Courier {
    service: Arc<Service>,
    file: Option<PathBuf>,
    outbox: Outbox,
    is_saved: bool,
    /// What was reported when the file first could not be written.
    save_failure: Option<String>,
    /// The file is not written again before this time.
    save_at: u64,
    /// The dropped notices that have no log line yet, by reason.
    unlogged: BTreeMap<&'static str, Dropped>,
    log_at: u64,
    /// Notices that lost their slot in the outbox. The service still counts them as queued.
    displaced: Vec<u128>,
    /// When the service may queue these again.
    release_at: u64,
}

#[derive(Default)]
struct Dropped {
    count: u64,
    last_id: Option<u128>,
}

impl Courier {
    fn load(service: Arc<Service>, file: Option<PathBuf>) -> Self {
        let read = |file| io::read_to_string(std::fs::File::open(file)?.take(OUTBOX_BYTES_MAX));
        let text = file.as_deref().filter(|file| file.exists()).map(read);
        let text = text.transpose().unwrap_or_else(|error| {
            logging::warn!(%error, "cannot read {OUTBOX}, so its notices are lost");
            None
        });

        let mut courier = Self {
            service,
            file,
            outbox: Outbox::default(),
            is_saved: true,
            save_failure: None,
            save_at: 0,
            unlogged: BTreeMap::new(),
            log_at: 0,
            displaced: Vec::new(),
            release_at: 0,
        };
        for line in text.iter().flat_map(|text| text.lines()) {
            match serde_json::from_str(line).ok().and_then(message_of) {
                Some(message) => courier.add(message),
                None => {
                    courier.note_dropped("their lines in the outbox's file are damaged", 1, None)
                }
            }
        }
        courier
    }

    fn run(mut self, notices: &Receiver<Notice>, webhook: &Arc<Webhook>) {
        // It buffers at most one outcome for each attempt.
        let (ended, outcomes) = mpsc::channel();
        loop {
            let first = if self.outbox.is_sending() {
                if let Ok((number, outcome)) = outcomes.recv_timeout(BUSY_WAIT) {
                    self.end(number, outcome);
                }
                None
            } else if self.has_work_left() {
                notices.recv_timeout(Duration::from_nanos(SLOW_NANOS)).ok()
            } else {
                self.release_displaced();
                notices.recv_timeout(IDLE_WAIT).ok()
            };

            for notice in first.into_iter().chain(notices.try_iter()).take(NOTICES_MAX) {
                self.add_notice(&notice);
            }
            self.add_low_balances();
            self.do_upkeep();

            let Some((number, message)) = self.outbox.begin(SystemClock::raw()) else { continue };
            let webhook = Arc::clone(webhook);
            let ended = ended.clone();
            let thread = std::thread::Builder::new().name("notice".to_owned());
            let send = move || drop(ended.send((number, webhook.send(&message))));
            if let Err(error) = thread.stack_size(STACK_BYTES).spawn(send) {
                self.end(number, Err(DeliveryError::Thread(error)));
            }
        }
    }

    /// Whether anything is still to be sent, saved or logged.
    fn has_work_left(&self) -> bool {
        self.outbox.len() > 0 || !self.is_saved || !self.unlogged.is_empty()
    }

    fn add_notice(&mut self, notice: &Notice) {
        match body(notice, &self.service.loaded().policy).and_then(message_of) {
            Some(message) => self.add(message),
            None => self.note_dropped("a new policy has removed their limit", 1, Some(notice.id)),
        }
    }

    /// Adds notices of low balances, but leaves room in the outbox, so that other notices do not
    /// displace them. Unlike those, a notice of a low balance is not made again by a later request.
    fn add_low_balances(&mut self) {
        let falls = self.service.low_balances().take(self.outbox.room_for_backlog());
        if falls.dropped > 0 {
            self.note_dropped("too many balances were low at once", falls.dropped, None);
        }
        for fall in &falls.all {
            match low_balance::body(&self.service, fall).and_then(message_of) {
                Some(message) => self.add(message),
                None => self.note_dropped("their balances were given up", 1, None),
            }
        }
    }

    fn add(&mut self, message: Message) {
        let now = SystemClock::raw();
        self.is_saved = false;
        let Some(Message { id, .. }) = self.outbox.add(message, now) else { return };
        self.note_dropped("the outbox is full", 1, Some(id));
        if self.displaced.len() >= DISPLACED_MAX {
            self.release_displaced();
        }
        if self.displaced.is_empty() {
            self.release_at = now + DISPLACED_NANOS;
        }
        self.displaced.push(id);
    }

    /// Lets the next requests of their subjects queue the displaced notices again.
    fn release_displaced(&mut self) {
        for id in self.displaced.drain(..) {
            self.service.notices().forget(id);
        }
    }

    fn end(&mut self, number: u64, outcome: Result<(), DeliveryError>) {
        let utc = self.service.now().utc;
        let stays = |message: &Message| outcome.is_err() && message.made_at.after(AGE_MAX) >= utc;
        let gone = self.outbox.end(number, SystemClock::raw(), stays);
        self.is_saved &= gone.is_none();

        let notices = self.service.notices();
        match (gone, &outcome) {
            (None, _) => _ = notices.failed.fetch_add(1, Ordering::Relaxed),
            (Some(_), Ok(())) => _ = notices.delivered.fetch_add(1, Ordering::Relaxed),
            (Some(old), Err(_)) => self.note_dropped("they have failed for a day", 1, Some(old.id)),
        }
        if outcome.is_err() || !self.outbox.has_failures() {
            report(&self.service, outcome.err().map(|error| error.to_string()));
        }
    }

    fn note_dropped(&mut self, why: &'static str, count: u64, id: Option<u128>) {
        self.service.notices().dropped.fetch_add(count, Ordering::Relaxed);
        let unlogged = self.unlogged.entry(why).or_default();
        unlogged.count += count;
        unlogged.last_id = id;
    }

    /// Saves the outbox, logs what was dropped, and releases displaced notices, each if it is due.
    fn do_upkeep(&mut self) {
        let now = SystemClock::raw();
        if let count @ 1.. = self.service.notices().take_unqueued() {
            self.note_dropped("they came faster than the outbox took them", count, None);
        }
        if now >= self.log_at && !self.unlogged.is_empty() {
            self.log_at = now + SECOND;
            for (why, Dropped { count, last_id }) in core::mem::take(&mut self.unlogged) {
                let last_id = last_id.map(|id| format!("{id:032x}"));
                logging::error!(count, last_id, why, "dropped notices");
            }
        }
        if now >= self.release_at {
            self.release_displaced();
        }
        if now >= self.save_at && !self.is_saved {
            self.save_and_report();
        }
    }

    /// Saves the outbox. After a failure it stays unsaved, so it is tried again.
    fn save_and_report(&mut self) {
        let failure = self.save().err().map(|error| format!("cannot write {OUTBOX}: {error}"));
        let pause = if failure.is_some() { SECOND } else { SAVES_APART_NANOS };
        self.save_at = SystemClock::raw() + pause;
        self.is_saved = failure.is_none();

        // The console shows one failure, either of saving or of delivery. A successful save must
        // clear only the first kind.
        let is_over = self.is_saved && self.service.notices().failure() == self.save_failure;
        let is_new = !self.is_saved && self.save_failure.is_none();
        if is_new || is_over {
            report(&self.service, failure.clone());
        }
        if is_new || self.is_saved {
            self.save_failure = failure;
        }
    }

    /// Replaces the file.
    fn save(&self) -> io::Result<()> {
        let Some(path) = &self.file else { return Ok(()) };
        // No node starts from a directory that has this file and no instance.
        if !path.parent().is_some_and(has_instance) {
            return Err(io::Error::other("the data directory has no file `instance` yet"));
        }
        let text: String =
            self.outbox.messages().flat_map(|message| [&*message.text, "\n"]).collect();
        crate::small_file::replace(path, text.as_bytes())
    }
}

/// `None`: this is not the body of a notice.
fn message_of(body: Value) -> Option<Message> {
    let id = u128::from_str_radix(body["id"].as_str()?, 16).ok()?;
    let made_at = parse_time(body["timestamp"].as_str()?)?;
    Some(Message { id, made_at, text: body.to_string().into() })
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
            "limit": limit.qualified_name(),
            "percent": percent,
            "attributes": attributes.collect::<Map<_, _>>(),
            "hash": subject.hash_text(),
            "quota": limit.format_quota(&reading.quota),
            "of": reading.limit(),
            "remaining": reading.remaining(),
            "resets_at": reading.refilled_after().map(|after| format_time(at.after(after))),
        },
    }))
}
