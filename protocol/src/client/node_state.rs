//! The per-node state that outlives a connection, shared by a client's clones and its driver task.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::sync::atomic::{AtomicU64, Ordering};
use std::io::Error;
use std::sync::{PoisonError, RwLock};

use super::error::{ClientError, duplicate_io_error};
use super::options::{Counters, Event, Options, ServerInfo};
use super::secrets::{SecretFiles, Secrets};
use crate::header::Flags;
use crate::response::HelloAnswer;
use crate::status::Decision;

/// The maximum number of settlements that are retried in the background.
pub(super) const PENDING_SETTLEMENTS_MAX: usize = 10_000;
/// The maximum number of `Event::UnknownMeter` events per client.
const UNKNOWN_METERS_MAX: usize = 64;

#[derive(Debug)]
pub(super) struct NodeState {
    pub(super) addr: String,
    pub(super) options: Options,
    pub(super) hello_flags: Flags,
    /// One permit for each settlement that is being retried.
    pub(super) settlement_slots: tokio::sync::Semaphore,
    /// Serializes settlement retries.
    pub(super) settlement_lock: tokio::sync::Mutex<()>,
    /// The warnings that have already been reported.
    unknown_meters: std::sync::Mutex<Vec<String>>,
    pub(super) secrets: Secrets,
    /// `None` until the first handshake.
    server: RwLock<Option<Arc<ServerInfo>>>,
    failed_open: AtomicU64,
    failed_closed: AtomicU64,
    reconnects: AtomicU64,
}

impl NodeState {
    pub(super) fn new(
        addr: String,
        options: Options,
        files: SecretFiles,
        hello_flags: Flags,
    ) -> Self {
        Self {
            addr,
            secrets: Secrets::new(files, options.clone()),
            options,
            hello_flags,
            settlement_slots: tokio::sync::Semaphore::new(PENDING_SETTLEMENTS_MAX),
            settlement_lock: tokio::sync::Mutex::default(),
            unknown_meters: std::sync::Mutex::default(),
            server: RwLock::new(None),
            failed_open: AtomicU64::new(0),
            failed_closed: AtomicU64::new(0),
            reconnects: AtomicU64::new(0),
        }
    }

    pub(super) fn server(&self) -> Arc<ServerInfo> {
        self.try_server().expect("a client is handed out only after its first handshake")
    }

    /// Returns `None` for a cluster's node that has never completed a handshake.
    pub(super) fn try_server(&self) -> Option<Arc<ServerInfo>> {
        self.server.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn set_server(&self, server: ServerInfo) {
        *self.server.write().unwrap_or_else(PoisonError::into_inner) = Some(Arc::new(server));
    }

    pub(super) fn node_id(&self) -> Option<u64> {
        let server = self.server.read().unwrap_or_else(PoisonError::into_inner);
        server.as_ref().map(|server| server.node)
    }

    /// Returns options for an auxiliary connection that emits no events, or `None` if the secrets
    /// are unreadable.
    pub(super) fn quiet_options(&self) -> Option<Options> {
        Some(Options { on_event: None, ..self.secrets.reload().ok()? })
    }

    pub(super) fn instance(&self) -> Option<[u8; 16]> {
        let server = self.server.read().unwrap_or_else(PoisonError::into_inner);
        server.as_ref().map(|server| server.instance)
    }

    pub(super) fn supports_local_fallback(&self) -> bool {
        let server = self.server.read().unwrap_or_else(PoisonError::into_inner);
        server.as_ref().is_some_and(|server| server.features & HelloAnswer::LOCAL_ANSWERS != 0)
    }

    /// Reads each counter independently, so `Relaxed` is enough.
    pub(super) fn counters(&self) -> Counters {
        Counters {
            failed_open: self.failed_open.load(Ordering::Relaxed),
            failed_closed: self.failed_closed.load(Ordering::Relaxed),
            reconnects: self.reconnects.load(Ordering::Relaxed),
        }
    }

    /// Passes `event` to the callback. Without a callback, events that affect billing go to stderr.
    pub(super) fn emit(&self, event: &Event) {
        if let Some(on_event) = &self.options.on_event {
            on_event(event);
        } else if let Some(line) = event.billing_line() {
            // Unlike `eprintln!`, this does not panic if stderr is closed.
            _ = std::io::Write::write_all(&mut std::io::stderr(), (line + "\n").as_bytes());
        }
    }

    /// Warns that a reservation does not cover `meter`, once for each distinct message.
    pub(super) fn report_unknown_meter(&self, meter: &str, granted: &BTreeMap<String, u64>) {
        let known = granted.keys().map(String::as_str).collect::<Vec<_>>().join(", ");
        let mut message = format!(
            "the meter `{meter}` is not charged, because the reservation has only: {known}"
        );

        let mut reported = self.unknown_meters.lock().unwrap_or_else(PoisonError::into_inner);
        if reported.len() >= UNKNOWN_METERS_MAX || reported.contains(&message) {
            return;
        }
        reported.push(message.clone());
        if reported.len() == UNKNOWN_METERS_MAX {
            message += "; further unknown meters are not logged";
        }
        drop(reported);

        self.emit(&Event::UnknownMeter { meter: meter.into(), message });
    }

    pub(super) fn count_server_fail_open(&self) {
        self.failed_open.fetch_add(1, Ordering::Relaxed);
        self.emit(&Event::FailedOpen { reason: "the server had no exact decision".into() });
    }

    pub(super) fn count_reconnect(&self) {
        self.reconnects.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn count_fallback(&self, decision: Decision, error: &ClientError) {
        let reason = error.to_string();
        if decision == Decision::Allow {
            self.failed_open.fetch_add(1, Ordering::Relaxed);
            self.emit(&Event::FailedOpen { reason });
        } else {
            self.failed_closed.fetch_add(1, Ordering::Relaxed);
            self.emit(&Event::FailedClosed { reason });
        }
    }

    pub(super) fn unreachable_error(&self, source: &Error) -> ClientError {
        ClientError::Unreachable { addr: self.addr.clone(), source: duplicate_io_error(source) }
    }
}
