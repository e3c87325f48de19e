//! The client behind the layer: one API at one cluster. It knows nothing of HTTP.

use alloc::format;
use alloc::string::String;
use alloc::sync::{Arc, Weak};
use alloc::vec::Vec;
use core::fmt;
use core::sync::atomic::{AtomicBool, Ordering};
use core::time::Duration;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use bytes::Bytes;
use tokio::sync::{Notify, Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::health::{Health, PROBE_PAUSE};
use super::log::{Log, Warning};
use super::report::ABANDONED_MAX;
use super::{Builder, HeldPermit};
use crate::client::{
    Answer, CheckArgs, ClientError, Cluster, DecisionRequest, Description, Event, Handle, OnEvent,
    Reservation, SecretFiles, answer,
};
use crate::request::Intent;

/// How often the log is asked for counts that are due.
const LOG_TICK: Duration = Duration::from_secs(1);
/// Most requests that wait for their turn, or that have told the server that they can.
const DELAYED_MAX: usize = 10_000;

/// A layer that limits requests by one API of the policy. Clones share their connections.
///
/// A handler can also ask it by itself. Values for slots that the API does not have are ignored
/// then, and a call without a decision is an error.
#[derive(Clone)]
pub struct Limiter {
    pub(super) shared: Arc<Shared>,
    /// The tasks in the background. They end with the last clone.
    tasks: Arc<OnceLock<JoinSet<()>>>,
}

/// What a limiter shares with its tasks.
pub(super) struct Shared {
    pub(super) settings: Builder,
    files: SecretFiles,
    /// Whether the layer lets every request pass.
    pub(super) is_off: bool,
    pub(super) health: Health,
    /// Whether the log has each of these mistakes of the setup, which would recur with each request.
    pub(super) has_told_proxy: AtomicBool,
    pub(super) has_told_twice: AtomicBool,
    /// A place for each request that goes on without its caller.
    pub(super) abandoned: Semaphore,
    /// A place for each request that may be delayed.
    pub(super) delayed: Semaphore,
    cluster: OnceLock<Cluster>,
    handle: OnceLock<Handle>,
    /// Notified if the handle's description may be out of date.
    outdated: Notify,
    log: Mutex<Log>,
}

impl Limiter {
    /// Begins the settings for an API of the policy, or for `API/CLASS`.
    pub fn builder(api: impl Into<String>) -> Builder {
        Builder::new(api.into())
    }

    pub(super) fn new(mut settings: Builder, files: SecretFiles, is_off: bool) -> Self {
        let shared = Arc::new_cyclic(|shared: &Weak<Shared>| Shared {
            settings: {
                settings.options.on_event = Some(log_events(shared.clone(), &settings));
                settings
            },
            files,
            is_off,
            has_told_proxy: AtomicBool::new(false),
            has_told_twice: AtomicBool::new(false),
            health: Health::new(),
            abandoned: Semaphore::new(ABANDONED_MAX),
            delayed: Semaphore::new(DELAYED_MAX),
            cluster: OnceLock::new(),
            handle: OnceLock::new(),
            outdated: Notify::new(),
            log: Mutex::default(),
        });
        let limiter = Self { shared, tasks: Arc::default() };
        if is_off {
            let api = &limiter.shared.settings.api;
            let text = "TOLLKEEPER_OFF is set, so every request passes without a check";
            limiter.shared.write([format!("tollkeeper: `{api}`: {text}")]);
        } else if tokio::runtime::Handle::try_current().is_ok() {
            limiter.start();
        }
        limiter
    }

    /// What a server has last said about the API; `None` if none has answered yet.
    pub fn description(&self) -> Option<Arc<Description>> {
        self.shared.description()
    }

    /// Like [`Cluster::check`]. A permit is renewed until its guard is dropped.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn check(
        &self,
        args: CheckArgs,
    ) -> Result<(Answer, Option<HeldPermit>), ClientError> {
        let charge = DecisionRequest::Check(Intent::Charge);
        let decision_request = if args.id.is_some() { charge } else { DecisionRequest::FirstTry };
        let (answer, permit, _) = self.ask(args, decision_request).await?;
        Ok((answer, permit))
    }

    /// Like [`Cluster::peek`].
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn peek(&self, args: CheckArgs) -> Result<Answer, ClientError> {
        Ok(self.ask(args, DecisionRequest::Check(Intent::Peek)).await?.0)
    }

    /// Like [`Cluster::usage`].
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn usage(&self, mut args: CheckArgs) -> Result<String, ClientError> {
        self.start();
        args.ignores_unknown_slots = true;
        let shared = &self.shared;
        let ask = async { shared.cluster().usage(shared.prepared().await?, &args).await };
        shared.health.call(shared.cluster(), true, ask).await
    }

    /// Like [`Cluster::reserve`].
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn reserve(
        &self,
        args: CheckArgs,
    ) -> Result<(Answer, Option<Reservation>), ClientError> {
        let (answer, _, reservation) = self.ask(args, DecisionRequest::Reserve).await?;
        Ok((answer, reservation))
    }

    /// Asks in a task. So even if the caller leaves, a silent node is noticed, and the guards give
    /// back what the answer grants.
    async fn ask(
        &self,
        mut args: CheckArgs,
        decision_request: DecisionRequest,
    ) -> Result<(Answer, Option<HeldPermit>, Option<Reservation>), ClientError> {
        self.start();
        let shared = self.shared.clone();
        let task = tokio::spawn(async move {
            let (grants, granted) = mpsc::channel(1);
            args.grants = Some(grants);
            args.ignores_unknown_slots = true;
            let named: Vec<String> = match decision_request {
                DecisionRequest::Reserve => args.meters().map(String::from).collect(),
                _ => Vec::new(),
            };
            let is_hasty = args.deadline.is_some_and(|own| own < shared.settings.options.deadline);
            let outcome = shared
                .health
                .call(shared.cluster(), is_hasty, shared.decide(args, decision_request))
                .await;
            let has_grant = |answer: &Answer| answer.permit.is_some() || answer.receipt.is_some();
            let is_over = granted.is_closed() && granted.is_empty();
            if !is_over && !outcome.as_ref().is_ok_and(has_grant) {
                tokio::spawn(shared.clone().give_back(granted));
            }
            outcome.map(|answer| shared.guard(answer, &named))
        });
        task.await.map_err(|_| ClientError::Closed)?
    }

    fn start(&self) {
        self.tasks.get_or_init(|| {
            let mut tasks = JoinSet::new();
            tasks.spawn(self.shared.clone().follow_policy());
            tasks.spawn(self.shared.clone().write_counts());
            for node in 0..self.shared.settings.servers.len() {
                tasks.spawn(self.shared.clone().watch(node));
            }
            tasks
        });
    }
}

fn log_events(shared: Weak<Shared>, settings: &Builder) -> Arc<OnEvent> {
    // A settlement can outlive the limiter.
    let log = settings.log.clone();
    Arc::new(move |event| {
        if let Some(line) = event.billing_line() {
            log(&line);
        }
        let Some(shared) = shared.upgrade() else { return };
        match event {
            Event::SecretsNotRead { reason } => {
                let text = "cannot read the certificates or the token, so the old ones stay";
                shared.warn(Warning::Secrets, format!("{text}: {reason}"));
            }
            Event::SettlementDelayed { reason, .. } => {
                let text = "a settlement got no answer, so the client keeps trying";
                shared.warn(Warning::Settlement, format!("{text}: {reason}"));
            }
            _ => {}
        }
    })
}

impl fmt::Debug for Limiter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Limiter").field(&self.shared.settings).finish()
    }
}

impl Shared {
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

    /// Makes a call that has the whole timeout, unless Tollkeeper is down.
    pub(super) async fn call<T>(
        &self,
        call: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        self.health.call(self.cluster(), false, call).await
    }

    pub(super) async fn report(&self, mut args: CheckArgs) {
        let Some(handle) = self.handle.get() else { return };
        args.ignores_unknown_slots = true;
        if let Err(error) = self.call(self.cluster().report(handle, &args)).await {
            self.warn(Warning::Report, format!("could not send a report: {error}"));
        }
    }

    pub(super) fn warn(&self, kind: Warning, text: String) {
        let line = self.log().warn(kind, text, Instant::now());
        self.write(line);
    }

    pub(super) fn warn_once(&self, has_told: &AtomicBool, text: &str) {
        if !has_told.swap(true, Ordering::Relaxed) {
            self.write([format!("tollkeeper: {text}")]);
        }
    }

    /// Notes that a request has got a decision.
    pub(super) fn decided(&self) {
        let line = self.log().decided();
        self.write(line);
    }

    pub(super) fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self, lines: impl IntoIterator<Item = String>) {
        for line in lines {
            (self.settings.log)(&line);
        }
    }

    async fn decide(
        &self,
        args: CheckArgs,
        decision_request: DecisionRequest,
    ) -> Result<Answer, ClientError> {
        let until = Instant::now() + args.deadline.unwrap_or(self.settings.options.deadline);
        let handle = self.prepared().await?;
        let args = args.deadline(until.saturating_duration_since(Instant::now()));
        let answer = self.cluster().ask(handle, &args, decision_request).await?;
        // A new policy may keep the layout, and still change `when_unavailable` or the reports.
        if answer.provenance.policy_version != handle.description().policy_version {
            self.outdated.notify_one();
        }
        Ok(answer)
    }

    async fn prepared(&self) -> Result<&Handle, ClientError> {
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

    fn guard(
        self: Arc<Self>,
        answer: Answer,
        named: &[String],
    ) -> (Answer, Option<HeldPermit>, Option<Reservation>) {
        let named = named.iter().map(String::as_str);
        let (answer, reservation) = Reservation::guard(answer, self.cluster().clone(), named);
        let permit = answer.permit.map(|permit| HeldPermit::new(self, permit));
        (answer, permit, reservation)
    }

    /// Gives back what tries are granted after their call has ended without it.
    async fn give_back(self: Arc<Self>, mut granted: mpsc::Receiver<Bytes>) {
        while let Some(frame) = granted.recv().await {
            if let Ok(answer) = answer(&frame, None) {
                drop(self.clone().guard(answer, &[]));
            }
        }
    }

    /// Prepares the API at the start, and whenever its description may be out of date.
    async fn follow_policy(self: Arc<Self>) {
        loop {
            // Only calls decide whether Tollkeeper is down, and they meet any error again.
            if self.prepare().await.is_err_and(|error| error.is_unavailable()) {
                sleep(PROBE_PAUSE).await;
            } else {
                self.outdated.notified().await;
            }
        }
    }

    async fn write_counts(self: Arc<Self>) {
        loop {
            sleep(LOG_TICK).await;
            let lines = self.log().due(Instant::now());
            self.write(lines);
        }
    }

    async fn watch(self: Arc<Self>, node: usize) {
        loop {
            self.health.recover(self.cluster(), node).await;
            self.outdated.notify_one();
        }
    }
}
