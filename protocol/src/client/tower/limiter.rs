//! The client behind the layer: one API at one cluster. It knows nothing of HTTP.

use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt;
use std::io;
use std::sync::OnceLock;

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::builder::{SettingsError, is_disabled};
use super::health::CallTimeout;
use super::state::LimiterState;
use super::{Builder, HeldPermit};
use crate::client::{
    Answer, CheckArgs, ClientError, DecisionRequest, Description, Reservation, answer,
};
use crate::request::Intent;

/// A layer that limits requests by one API of the policy. Clones share their connections.
///
/// A handler can also ask it by itself. Values for slots that the API does not have are ignored
/// then, and a call without a decision is an error.
#[derive(Clone)]
pub struct Limiter {
    pub(super) state: Arc<LimiterState>,
    /// The tasks in the background. They end with the last clone.
    tasks: Arc<OnceLock<JoinSet<()>>>,
}

/// An answer, and the guards that give back what it has acquired.
struct GuardedAnswer {
    answer: Answer,
    permit: Option<HeldPermit>,
    reservation: Option<Reservation>,
}

impl Builder {
    /// Makes the limiter. It connects in the background: at once within a tokio runtime, and
    /// otherwise with the first request.
    ///
    /// # Errors
    /// A setting is wrong, or the certificates cannot be used. A server that is down is no error.
    pub fn build(mut self) -> io::Result<Limiter> {
        self.validate().map_err(SettingsError::into_io)?;
        let is_off = is_disabled().map_err(SettingsError::into_io)?;
        let files = self.load_secrets()?;

        let limiter =
            Limiter { state: LimiterState::new(self, files, is_off), tasks: Arc::default() };
        if is_off {
            let api = &limiter.state.settings.api;
            let text = "TOLLKEEPER_OFF is set, so every request passes without a check";
            limiter.state.write_lines([format!("tollkeeper: `{api}`: {text}")]);
        } else if tokio::runtime::Handle::try_current().is_ok() {
            limiter.start_tasks();
        }
        Ok(limiter)
    }
}

impl Limiter {
    /// Begins the settings for an API of the policy, or for `API/CLASS`.
    pub fn builder(api: impl Into<String>) -> Builder {
        Builder::new(api.into())
    }

    /// What a server has last said about the API; `None` if none has answered yet.
    pub fn description(&self) -> Option<Arc<Description>> {
        self.state.description()
    }

    /// Like [`Cluster::check`](crate::client::Cluster::check). A permit is renewed until its guard
    /// is dropped.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn check(
        &self,
        args: CheckArgs,
    ) -> Result<(Answer, Option<HeldPermit>), ClientError> {
        let charge = DecisionRequest::Check(Intent::Charge);
        let decision_request = if args.id.is_some() { charge } else { DecisionRequest::FirstTry };
        let GuardedAnswer { answer, permit, .. } =
            self.request_decision(args, decision_request).await?;
        Ok((answer, permit))
    }

    /// Like [`Cluster::peek`](crate::client::Cluster::peek).
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn peek(&self, args: CheckArgs) -> Result<Answer, ClientError> {
        Ok(self.request_decision(args, DecisionRequest::Check(Intent::Peek)).await?.answer)
    }

    /// Like [`Cluster::usage`](crate::client::Cluster::usage).
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn usage(&self, mut args: CheckArgs) -> Result<String, ClientError> {
        self.start_tasks();
        args.ignores_unknown_slots = true;
        let state = &self.state;
        let request = async { state.cluster().usage(state.prepared_handle().await?, &args).await };
        state.health.call(state.cluster(), CallTimeout::Hasty, request).await
    }

    /// Like [`Cluster::reserve`](crate::client::Cluster::reserve).
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn reserve(
        &self,
        args: CheckArgs,
    ) -> Result<(Answer, Option<Reservation>), ClientError> {
        let GuardedAnswer { answer, reservation, .. } =
            self.request_decision(args, DecisionRequest::Reserve).await?;
        Ok((answer, reservation))
    }

    /// Asks in a task. So even if the caller leaves, a silent node is noticed, and the guards give
    /// back what the answer has acquired.
    async fn request_decision(
        &self,
        args: CheckArgs,
        decision_request: DecisionRequest,
    ) -> Result<GuardedAnswer, ClientError> {
        self.start_tasks();
        let task = tokio::spawn(decide_guarded(self.state.clone(), args, decision_request));
        task.await.map_err(|_| ClientError::Closed)?
    }

    fn start_tasks(&self) {
        self.tasks.get_or_init(|| {
            let mut tasks = JoinSet::new();
            tasks.spawn(self.state.clone().refresh_handle_loop());
            tasks.spawn(self.state.clone().flush_warnings_loop());
            for node in 0..self.state.settings.servers.len() {
                tasks.spawn(self.state.clone().probe_loop(node));
            }
            tasks
        });
    }
}

impl fmt::Debug for Limiter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Limiter").field(&self.state.settings).finish()
    }
}

async fn decide_guarded(
    state: Arc<LimiterState>,
    mut args: CheckArgs,
    decision_request: DecisionRequest,
) -> Result<GuardedAnswer, ClientError> {
    let (sender, copies) = mpsc::channel(1);
    args.copies = Some(sender);
    args.ignores_unknown_slots = true;
    let named: Vec<String> = match decision_request {
        DecisionRequest::Reserve => args.meters().map(String::from).collect(),
        _ => Vec::new(),
    };

    let has_short_deadline =
        args.deadline.is_some_and(|call_deadline| call_deadline < state.settings.options.deadline);
    let wait_mode = if has_short_deadline { CallTimeout::Hasty } else { CallTimeout::WholeTimeout };
    let decide = state.decide(args, decision_request);
    let outcome = state.health.call(state.cluster(), wait_mode, decide).await;

    let has_acquired =
        outcome.as_ref().is_ok_and(|answer| answer.permit.is_some() || answer.receipt.is_some());
    let are_attempts_over = copies.is_closed() && copies.is_empty();
    if !are_attempts_over && !has_acquired {
        tokio::spawn(release_abandoned(state.clone(), copies));
    }
    outcome.map(|answer| guard_answer(state, answer, &named))
}

/// `named` are the meters of the request.
fn guard_answer(state: Arc<LimiterState>, answer: Answer, named: &[String]) -> GuardedAnswer {
    let named = named.iter().map(String::as_str);
    let (answer, reservation) = Reservation::guard(answer, state.cluster().clone(), named);
    let permit = answer.permit.map(|permit| HeldPermit::new(state, permit));
    GuardedAnswer { answer, permit, reservation }
}

/// Gives back what tries acquire after their call has ended without it.
async fn release_abandoned(state: Arc<LimiterState>, mut copies: mpsc::Receiver<Bytes>) {
    while let Some(frame) = copies.recv().await {
        if let Ok(answer) = decode_answer(&frame, None) {
            drop(guard_answer(state.clone(), answer, &[]));
        }
    }
}
