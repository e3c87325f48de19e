//! The state that a limiter's clones share, and its background tasks.

use alloc::format;
use alloc::string::String;
use alloc::sync::{Arc, Weak};
use core::sync::atomic::{AtomicBool, Ordering};
use core::time::Duration;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, sleep};

use super::Builder;
use super::health::{CallTimeout, Health, PROBE_INTERVAL};
use super::log::{Warning, WarningThrottle};
use crate::client::{
    AttemptAnswer, CheckArgs, ClientError, Cluster, DecisionRequest, Description, Event, Handle,
    OnEvent, SecretFiles,
};

/// How often throttled warnings are flushed.
const LOG_TICK: Duration = Duration::from_secs(1);
/// The maximum number of requests that are being delayed, or have told the server that they can
/// wait.
const DELAYED_MAX: usize = 10_000;
/// The maximum number of requests that keep running after their callers have disconnected.
const ABANDONED_MAX: usize = 10_000;

pub(super) struct LimiterState {
    pub(super) settings: Builder,
    files: SecretFiles,
    /// Whether `TOLLKEEPER_OFF` lets every request through unchecked.
    pub(super) is_disabled: bool,
    pub(super) health: Health,
    /// Setup mistakes recur on every request, so each is logged only once.
    pub(super) has_warned_proxy: AtomicBool,
    pub(super) has_warned_duplicate: AtomicBool,
    pub(super) abandoned_slots: Semaphore,
    pub(super) delayed_slots: Semaphore,
    cluster: OnceLock<Cluster>,
    handle: OnceLock<Handle>,
    /// Notified when the handle should be prepared again.
    outdated: Notify,
    log: Mutex<WarningThrottle>,
}

impl LimiterState {
    pub(super) fn new(mut settings: Builder, files: SecretFiles, is_disabled: bool) -> Arc<Self> {
        Arc::new_cyclic(|state| {
            settings.options.on_event = Some(log_events(state.clone(), &settings));
            Self {
                settings,
                files,
                is_disabled,
                has_warned_proxy: AtomicBool::new(false),
                has_warned_duplicate: AtomicBool::new(false),
                health: Health::new(),
                abandoned_slots: Semaphore::new(ABANDONED_MAX),
                delayed_slots: Semaphore::new(DELAYED_MAX),
                cluster: OnceLock::new(),
                handle: OnceLock::new(),
                outdated: Notify::new(),
                log: Mutex::default(),
            }
        })
    }

    /// Returns the client, which is started on first use. Requires a tokio runtime.
    pub(super) fn cluster(&self) -> &Cluster {
        self.cluster.get_or_init(|| {
            let cluster =
                Cluster::start(&self.settings.servers, &self.settings.options, &self.files);
            if self.settings.prefers_leader { cluster } else { cluster.ignore_leader() }
        })
    }

    pub(super) fn description(&self) -> Option<Arc<Description>> {
        self.handle.get().map(Handle::description)
    }

    pub(super) fn counts_reports(&self) -> bool {
        self.description().is_some_and(|known| known.counts_reports)
    }

    pub(super) async fn call<T>(
        &self,
        call: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        self.health.call(self.cluster(), CallTimeout::WholeTimeout, call).await
    }

    pub(super) async fn report(&self, mut args: CheckArgs) {
        let Some(handle) = self.handle.get() else { return };
        args.ignores_unknown_slots = true;
        if let Err(error) = self.call(self.cluster().report(handle, &args)).await {
            self.warn(Warning::Report, format!("could not send a report: {error}"));
        }
    }

    pub(super) fn warn(&self, kind: Warning, text: String) {
        let line = self.lock_log().warn(kind, text, Instant::now());
        self.write_lines(line);
    }

    pub(super) fn warn_once(&self, has_warned: &AtomicBool, text: &str) {
        if !has_warned.swap(true, Ordering::Relaxed) {
            self.write_lines([format!("tollkeeper: {text}")]);
        }
    }

    /// Logs the end of an outage, if there was one.
    pub(super) fn record_decision(&self) {
        let line = self.lock_log().end_outage();
        self.write_lines(line);
    }

    pub(super) fn lock_log(&self) -> MutexGuard<'_, WarningThrottle> {
        self.log.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn write_lines(&self, lines: impl IntoIterator<Item = String>) {
        for line in lines {
            (self.settings.log)(&line);
        }
    }

    /// Prepares the API if necessary, and requests a decision within the rest of the deadline.
    ///
    /// The deadline in `args` is restored when the call completes, but not if it is cancelled.
    pub(super) async fn decide(
        &self,
        args: &mut CheckArgs,
        decision_request: DecisionRequest,
    ) -> Result<AttemptAnswer, ClientError> {
        let until = Instant::now() + args.deadline.unwrap_or(self.settings.options.deadline);
        let handle = self.prepared_handle().await?;
        let deadline = args.deadline.replace(until.saturating_duration_since(Instant::now()));
        let outcome = self.cluster().request_decision(handle, args, decision_request).await;
        args.deadline = deadline;
        let attempt = outcome?;

        // A new policy can change `when_unavailable` or `counts_reports` without changing the
        // layout.
        if attempt.answer.provenance.policy_version != handle.description().policy_version {
            self.outdated.notify_one();
        }
        Ok(attempt)
    }

    pub(super) async fn prepared_handle(&self) -> Result<&Handle, ClientError> {
        match self.handle.get() {
            Some(handle) => Ok(handle),
            None => self.prepare().await,
        }
    }

    async fn prepare(&self) -> Result<&Handle, ClientError> {
        let (api, class) = self.settings.api_and_class();
        let fresh = self.cluster().prepare(api, class).await?;
        let handle = self.handle.get_or_init(|| fresh.clone());
        handle.replace(Description::clone(&fresh.description()));
        Ok(handle)
    }

    /// Prepares the API at startup, and again whenever its description may be out of date.
    pub(super) async fn refresh_handle_loop(self: Arc<Self>) {
        loop {
            // This bypasses the circuit breaker. Calls will hit the same error, and only calls
            // determine whether Tollkeeper is down.
            if self.prepare().await.is_err_and(|error| error.is_unavailable()) {
                sleep(PROBE_INTERVAL).await;
            } else {
                self.outdated.notified().await;
            }
        }
    }

    pub(super) async fn flush_warnings_loop(self: Arc<Self>) {
        loop {
            sleep(LOG_TICK).await;
            let lines = self.lock_log().drain_due(Instant::now());
            self.write_lines(lines);
        }
    }

    /// Probes `node` whenever the circuit breaker is open.
    pub(super) async fn probe_loop(self: Arc<Self>, node: usize) {
        loop {
            self.health.probe_until_up(self.cluster(), node).await;
            self.outdated.notify_one();
        }
    }
}

fn log_events(state: Weak<LimiterState>, settings: &Builder) -> Arc<OnEvent> {
    // Billing lines do not go through `state`, because a settlement can outlive the limiter.
    let log = settings.log.clone();
    Arc::new(move |event| {
        if let Some(line) = event.billing_line() {
            log(&line);
        }
        let Some(state) = state.upgrade() else { return };
        match event {
            Event::SecretsNotRead { reason } => {
                let text = "cannot read the certificates or the token, so the old ones stay in use";
                state.warn(Warning::Secrets, format!("{text}: {reason}"));
            }
            Event::SettlementDelayed { reason, .. } => {
                let text = "a settlement got no answer, so the client keeps trying";
                state.warn(Warning::Settlement, format!("{text}: {reason}"));
            }
            _ => {}
        }
    })
}
