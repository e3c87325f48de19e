//! Sends events to `--webhook` when a customer reaches a `notify` threshold or a balance runs low.
//!
//! A slow or unreachable receiver must not delay checks or grow memory without bound. A dedicated
//! thread therefore moves events from the service into a bounded outbox, where they stay until the
//! receiver accepts them. Each delivery attempt runs on its own thread, and a failed event is
//! retried for a day. If the node has a data directory, the outbox is saved there and survives a
//! restart.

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
use tollkeeper_service::{Service, WebhookEvent};

use crate::config::Config;

use super::StartError;

use delivery::{DeliveryError, Webhook};
pub(super) use outbox::ATTEMPTS_MAX;
use outbox::{EVENTS_MAX, Message, Outbox, SLOW_NANOS};

/// The saved outbox, with one JSON body per line.
const OUTBOX_FILE: &str = "notices.jsonl";

/// At most this much of the file is read.
const OUTBOX_BYTES_MAX: u64 = 32 << 20;

/// The stack size of a delivery thread.
const STACK_BYTES: usize = 512 << 10;

/// How often new events are fetched during an attempt.
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How often low balances are fetched while the thread is idle.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// An evicted event can be raised again after this long, or once the outbox is empty. Without the
/// delay, events would evict each other endlessly.
const REQUEUE_DELAY_NANOS: u64 = 60 * SECOND;

const EVICTED_MAX: usize = 1 << 16;

/// An event older than this is dropped when its next attempt fails.
const AGE_MAX: Nanos = Nanos::from_secs(86_400);

/// The minimum time between two saves of the outbox.
const SAVE_INTERVAL_NANOS: u64 = SECOND / 5;

/// Validates the webhook settings and starts the thread, which runs until the process exits.
pub(super) fn start(config: &Config, service: &Arc<Service>) -> Result<(), StartError> {
    let webhook = match (&config.settings.webhook, &config.settings.webhook_secret_file) {
        (None, _) => None,
        (Some(url), secret) => {
            let webhook = Webhook::new(url, secret.as_deref());
            Some(webhook.map_err(|error| StartError::Refused(error.to_string()))?)
        }
    };

    let webhook_events = service.webhook_events().subscribe();
    let service = Arc::clone(service);
    let file = config.settings.data.as_ref().map(|data| data.join(OUTBOX_FILE));
    let run = move || match webhook {
        Some(webhook) => {
            WebhookSender::load(service, file).run(&webhook_events, &Arc::new(webhook))
        }
        None => drop_all(&service, &webhook_events),
    };
    let started = std::thread::Builder::new().name("webhook".to_owned()).spawn(run);
    started.map(drop).map_err(|source| StartError::System { resource: "webhook thread", source })
}

/// Counts and discards all events, on a node without `--webhook`.
fn drop_all(service: &Service, webhook_events: &Receiver<WebhookEvent>) {
    loop {
        let reached = u64::from(webhook_events.recv_timeout(IDLE_POLL_INTERVAL).is_ok());
        let events = service.low_balances().drain(usize::MAX);
        for (key, count) in
            [("notify", reached), ("low", events.queue.len() as u64 + events.dropped)]
        {
            if count > 0 {
                service.webhook_events().dropped.fetch_add(count, Ordering::Relaxed);
                report_delivery_status(
                    service,
                    Some(format!("the policy has `{key}`, but the server has no `--webhook`")),
                );
            }
        }
    }
}

/// Publishes the current failure, if any, for the console. Logs when delivery starts failing or
/// recovers.
fn report_delivery_status(service: &Service, failure: Option<String>) {
    match (service.webhook_events().failure(), &failure) {
        (None, Some(why)) => logging::warn!(why, "webhook event delivery is failing"),
        (Some(_), None) => logging::info!("webhook event delivery has recovered"),
        _ => {}
    }
    service.webhook_events().set_failure(failure);
}

/// The loop that moves events from the service, through the outbox, to the receiver. Its times are
/// monotonic nanoseconds.
struct WebhookSender {
    service: Arc<Service>,
    /// `None` if the node has no data directory.
    file: Option<PathBuf>,
    outbox: Outbox,
    is_saved: bool,
    /// The failure that was reported when saving began to fail.
    save_failure: Option<String>,
    /// The earliest time for the next save.
    save_at: u64,
    /// Drops since the last log line, by reason.
    unlogged_drops: BTreeMap<&'static str, DroppedEvents>,
    log_at: u64,
    /// The ids of events that were evicted from the outbox, but that the service still treats as
    /// queued.
    evicted_ids: Vec<u128>,
    /// When the service may raise the evicted events again.
    release_at: u64,
}

#[derive(Default)]
struct DroppedEvents {
    count: u64,
    last_id: Option<u128>,
}

impl WebhookSender {
    /// Creates a sender with the events that the previous incarnation saved.
    fn load(service: Arc<Service>, file: Option<PathBuf>) -> Self {
        let read = |file| io::read_to_string(std::fs::File::open(file)?.take(OUTBOX_BYTES_MAX));
        let text = file.as_deref().filter(|file| file.exists()).map(read);
        let text = text.transpose().unwrap_or_else(|error| {
            logging::warn!(%error, "cannot read {OUTBOX_FILE}, so its webhook events are lost");
            None
        });

        let mut sender = Self {
            service,
            file,
            outbox: Outbox::default(),
            is_saved: true,
            save_failure: None,
            save_at: 0,
            unlogged_drops: BTreeMap::new(),
            log_at: 0,
            evicted_ids: Vec::new(),
            release_at: 0,
        };
        for line in text.iter().flat_map(|text| text.lines()) {
            match serde_json::from_str(line).ok().and_then(message_from_body) {
                Some(message) => sender.enqueue(message),
                None => sender.record_dropped("corrupt lines in the outbox file", 1, None),
            }
        }
        sender
    }

    fn run(mut self, webhook_events: &Receiver<WebhookEvent>, webhook: &Arc<Webhook>) {
        // The channel is unbounded, but holds at most one outcome per attempt.
        let (outcome_sender, outcomes) = mpsc::channel();
        loop {
            let first = if self.outbox.is_sending() {
                if let Ok((attempt_id, outcome)) = outcomes.recv_timeout(BUSY_POLL_INTERVAL) {
                    self.finish_attempt(attempt_id, outcome);
                }
                None
            } else if self.has_pending_work() {
                webhook_events.recv_timeout(Duration::from_nanos(SLOW_NANOS)).ok()
            } else {
                self.release_evicted();
                webhook_events.recv_timeout(IDLE_POLL_INTERVAL).ok()
            };

            for webhook_event in first.into_iter().chain(webhook_events.try_iter()).take(EVENTS_MAX)
            {
                self.enqueue_event(&webhook_event);
            }
            self.enqueue_low_balances();
            self.run_maintenance();

            let Some((attempt_id, message)) = self.outbox.begin_attempt(SystemClock::raw()) else {
                continue;
            };
            let webhook = Arc::clone(webhook);
            let outcome_sender = outcome_sender.clone();
            let thread = std::thread::Builder::new().name("notice".to_owned());
            let send = move || drop(outcome_sender.send((attempt_id, webhook.send(&message))));
            if let Err(error) = thread.stack_size(STACK_BYTES).spawn(send) {
                self.finish_attempt(attempt_id, Err(DeliveryError::Thread(error)));
            }
        }
    }

    fn has_pending_work(&self) -> bool {
        self.outbox.len() > 0 || !self.is_saved || !self.unlogged_drops.is_empty()
    }

    fn enqueue_event(&mut self, webhook_event: &WebhookEvent) {
        match body(webhook_event, &self.service.loaded().policy).and_then(message_from_body) {
            Some(message) => self.enqueue(message),
            None => self.record_dropped(
                "the limit was removed by a new policy",
                1,
                Some(webhook_event.id),
            ),
        }
    }

    /// Moves low-balance events into the outbox, but leaves capacity so that other events do not
    /// evict them. Unlike a quota event, a low-balance event is not raised again by a later
    /// request.
    fn enqueue_low_balances(&mut self) {
        let events = self.service.low_balances().drain(self.outbox.spare_capacity());
        if events.dropped > 0 {
            self.record_dropped("too many balances were low at once", events.dropped, None);
        }
        for event in &events.queue {
            match low_balance::body(&self.service, event).and_then(message_from_body) {
                Some(message) => self.enqueue(message),
                None => self.record_dropped("the limit's balances were deleted", 1, None),
            }
        }
    }

    fn enqueue(&mut self, message: Message) {
        let now = SystemClock::raw();
        self.is_saved = false;
        let Some(Message { id, .. }) = self.outbox.enqueue(message, now) else { return };
        self.record_dropped("the outbox is full", 1, Some(id));
        if self.evicted_ids.len() >= EVICTED_MAX {
            self.release_evicted();
        }
        if self.evicted_ids.is_empty() {
            self.release_at = now + REQUEUE_DELAY_NANOS;
        }
        self.evicted_ids.push(id);
    }

    /// Lets the next request of each affected customer raise the evicted event again.
    fn release_evicted(&mut self) {
        for id in self.evicted_ids.drain(..) {
            self.service.webhook_events().forget(id);
        }
    }

    fn finish_attempt(&mut self, attempt_id: u64, outcome: Result<(), DeliveryError>) {
        let utc = self.service.now().utc;
        let should_retry =
            |message: &Message| outcome.is_err() && message.created_at.after(AGE_MAX) >= utc;
        let removed = self.outbox.finish_attempt(attempt_id, SystemClock::raw(), should_retry);
        self.is_saved &= removed.is_none();

        let webhook_events = self.service.webhook_events();
        match (removed, &outcome) {
            (None, _) => _ = webhook_events.failed.fetch_add(1, Ordering::Relaxed),
            (Some(_), Ok(())) => _ = webhook_events.delivered.fetch_add(1, Ordering::Relaxed),
            (Some(old), Err(_)) => {
                self.record_dropped("delivery has failed for a day", 1, Some(old.id))
            }
        }
        if outcome.is_err() || !self.outbox.has_failures() {
            report_delivery_status(&self.service, outcome.err().map(|error| error.to_string()));
        }
    }

    fn record_dropped(&mut self, reason: &'static str, count: u64, id: Option<u128>) {
        self.service.webhook_events().dropped.fetch_add(count, Ordering::Relaxed);
        let unlogged_drops = self.unlogged_drops.entry(reason).or_default();
        unlogged_drops.count += count;
        unlogged_drops.last_id = id;
    }

    /// Logs drops, releases evicted ids and saves the outbox, each when due.
    fn run_maintenance(&mut self) {
        let now = SystemClock::raw();
        if let count @ 1.. = self.service.webhook_events().take_overflowed() {
            self.record_dropped(
                "events arrived faster than they could be queued in the outbox",
                count,
                None,
            );
        }
        if now >= self.log_at && !self.unlogged_drops.is_empty() {
            self.log_at = now + SECOND;
            for (why, DroppedEvents { count, last_id }) in core::mem::take(&mut self.unlogged_drops)
            {
                let last_id = last_id.map(|id| format!("{id:032x}"));
                logging::error!(count, last_id, why, "dropped webhook events");
            }
        }
        if now >= self.release_at {
            self.release_evicted();
        }
        if now >= self.save_at && !self.is_saved {
            self.save_and_report();
        }
    }

    /// Saves the outbox. After a failure the outbox stays marked as unsaved, so the save is
    /// retried.
    fn save_and_report(&mut self) {
        let failure = self.save().err().map(|error| format!("cannot write {OUTBOX_FILE}: {error}"));
        let pause = if failure.is_some() { SECOND } else { SAVE_INTERVAL_NANOS };
        self.save_at = SystemClock::raw() + pause;
        self.is_saved = failure.is_none();

        // The console shows one failure, of either saving or delivery. A successful save must not
        // clear a delivery failure.
        let has_recovered =
            self.is_saved && self.service.webhook_events().failure() == self.save_failure;
        let is_new = !self.is_saved && self.save_failure.is_none();
        if is_new || has_recovered {
            report_delivery_status(&self.service, failure.clone());
        }
        if is_new || self.is_saved {
            self.save_failure = failure;
        }
    }

    fn save(&self) -> io::Result<()> {
        let Some(path) = &self.file else { return Ok(()) };
        // A node refuses to start from a directory that has this file and no `instance` file.
        if !path.parent().is_some_and(has_instance) {
            return Err(io::Error::other("the data directory has no `instance` file yet"));
        }
        let text: String =
            self.outbox.messages().flat_map(|message| [&*message.body, "\n"]).collect();
        crate::small_file::replace(path, text.as_bytes())
    }
}

/// Returns `None` if the body lacks a valid id or timestamp.
fn message_from_body(body: Value) -> Option<Message> {
    let id = u128::from_str_radix(body["id"].as_str()?, 16).ok()?;
    let created_at = parse_time(body["timestamp"].as_str()?)?;
    Some(Message { id, created_at, body: body.to_string().into() })
}

/// Returns the body of a `quota.reached` event, or `None` if the policy no longer has the limit.
fn body(webhook_event: &WebhookEvent, policy: &Policy) -> Option<Value> {
    let WebhookEvent { id, percent, subject, reading, at } = webhook_event;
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
