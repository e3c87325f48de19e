//! The client behind the layer, for one API on one cluster. This module is independent of HTTP.

use alloc::boxed::Box;
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt;
use core::future::pending;
use std::io;
use std::sync::OnceLock;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

use super::builder::{SettingsError, is_disabled};
use super::health::CallTimeout;
use super::state::LimiterState;
use super::{Builder, HeldPermit};
use crate::client::{
    Answer, AttemptAnswer, CheckArgs, ClientError, DecisionRequest, Description, LateResponses,
    Reservation, Waiter, decode_answer,
};
use crate::header::Flags;
use crate::request::Intent;

/// A tower layer that rate limits requests by one API of the policy. Clones share their
/// connections.
///
/// A handler can also call the limiter directly. Such calls ignore values for slots that the API
/// does not have, and return an error instead of failing open or closed.
#[derive(Clone)]
pub struct Limiter {
    pub(super) state: Arc<LimiterState>,
    /// The background tasks, which are aborted when the last clone is dropped.
    tasks: Arc<OnceLock<JoinSet<()>>>,
}

/// An answer with guards for whatever it acquired.
struct GuardedAnswer {
    answer: Answer,
    permit: Option<HeldPermit>,
    reservation: Option<Reservation>,
    /// After a provisional denial, the check's place in the queue and its arguments.
    waiting: Option<Box<(Waiter, CheckArgs)>>,
}

impl Builder {
    /// Builds the limiter, which connects in the background: immediately within a tokio runtime,
    /// and otherwise on the first request.
    ///
    /// # Errors
    ///
    /// Fails if a setting is invalid, or the token file or certificates are unusable. An
    /// unreachable server is not an error.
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
    /// Returns a builder for `api`, which is `API` or `API/CLASS`.
    pub fn builder(api: impl Into<String>) -> Builder {
        Builder::new(api.into())
    }

    /// Returns the API's description, or `None` until a server has provided it.
    pub fn description(&self) -> Option<Arc<Description>> {
        self.state.description()
    }

    /// Like [`Cluster::check`](crate::client::Cluster::check). A permit is renewed until its guard
    /// is dropped.
    ///
    /// # Errors
    ///
    /// Returns a [`ClientError`] whenever the server does not decide, unless the check was already
    /// waiting for a permit. Such a check is denied instead.
    pub async fn check(
        &self,
        mut args: CheckArgs,
    ) -> Result<(Answer, Option<HeldPermit>), ClientError> {
        let delay_slot = args.is_wait_allowed().then(|| self.state.delayed_slots.try_acquire());
        if matches!(delay_slot, Some(Err(_))) {
            args.hints = args.hints.without(Flags::CAN_WAIT);
        }
        self.check_while_wanted(args, pending()).await?.ok_or(ClientError::Closed)
    }

    /// Like [`check`](Self::check), but returns `None` if `caller_left` completes while the check
    /// is waiting for a permit.
    pub(super) async fn check_while_wanted(
        &self,
        args: CheckArgs,
        caller_left: impl Future<Output = ()>,
    ) -> Result<Option<(Answer, Option<HeldPermit>)>, ClientError> {
        let charge = DecisionRequest::Check(Intent::Charge);
        let decision_request = if args.id.is_some() { charge } else { DecisionRequest::FirstTry };
        let GuardedAnswer { answer, permit, waiting, .. } =
            self.request_decision(args, decision_request).await?;
        let Some(waiting) = waiting else { return Ok(Some((answer, permit))) };

        // Only the attempts pass the circuit breaker, and count as calls in flight.
        let attempt = |args| async move {
            let GuardedAnswer { answer, permit, waiting, .. } =
                self.request_decision(args, decision_request).await?;
            Ok((AttemptAnswer { answer, waiter: waiting.map(|waiting| waiting.0) }, permit))
        };
        let (waiter, args) = *waiting;
        let wait = Box::pin(waiter.wait_for_decision(answer, self.state.cluster(), args, attempt));
        tokio::select! {
            biased;
            () = caller_left => Ok(None),
            checked = wait => Ok(Some(checked.unwrap_or_else(|failed| (failed.denial, None)))),
        }
    }

    /// Returns the decision that [`check`](Self::check) would make, without charging anything.
    ///
    /// # Errors
    ///
    /// As for [`check`](Self::check).
    pub async fn peek(&self, args: CheckArgs) -> Result<Answer, ClientError> {
        Ok(self.request_decision(args, DecisionRequest::Check(Intent::Peek)).await?.answer)
    }

    /// Like [`Cluster::usage`](crate::client::Cluster::usage), for this limiter's API.
    ///
    /// # Errors
    ///
    /// Returns a [`ClientError`] if the call fails.
    pub async fn usage(&self, mut args: CheckArgs) -> Result<String, ClientError> {
        self.start_tasks();
        args.ignores_unknown_slots = true;
        let state = &self.state;
        let request = async { state.cluster().usage(state.prepared_handle().await?, &args).await };
        state.health.call(state.cluster(), CallTimeout::Hasty, request).await
    }

    /// Like [`Cluster::reserve`](crate::client::Cluster::reserve), for this limiter's API.
    ///
    /// # Errors
    ///
    /// As for [`check`](Self::check).
    pub async fn reserve(
        &self,
        args: CheckArgs,
    ) -> Result<(Answer, Option<Reservation>), ClientError> {
        let GuardedAnswer { answer, reservation, .. } =
            self.request_decision(args, DecisionRequest::Reserve).await?;
        Ok((answer, reservation))
    }

    async fn request_decision(
        &self,
        args: CheckArgs,
        decision_request: DecisionRequest,
    ) -> Result<GuardedAnswer, ClientError> {
        self.start_tasks();
        // The task outlives a cancelled caller, so an unresponsive node is still detected, and the
        // guards still release whatever was acquired.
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
    let call_timeout =
        if has_short_deadline { CallTimeout::Hasty } else { CallTimeout::WholeTimeout };
    let decide = state.decide(&mut args, decision_request);
    let mut outcome = state.health.call(state.cluster(), call_timeout, decide).await;
    args.copies = None;

    let is_permit_wanted = outcome.as_ref().is_ok_and(|AttemptAnswer { answer, waiter }| {
        // With the caller's key, the next attempt gets the permit of a late response.
        let is_resumed_with_key = waiter.is_some() && args.has_caller_key();
        answer.permit.is_some() || answer.receipt.is_some() || is_resumed_with_key
    });
    let are_attempts_over = copies.is_closed() && copies.is_empty();
    if !are_attempts_over {
        let mut late = LateResponses::new(copies);
        if !is_permit_wanted {
            tokio::spawn(release_abandoned(state.clone(), late.on_abandon()));
        }
        if let Ok(attempt) = &mut outcome {
            attempt.pass_to_waiter(late, &args);
        }
    }
    let AttemptAnswer { answer, waiter } = outcome?;
    let waiting = waiter.map(|waiter| Box::new((waiter, args)));
    Ok(GuardedAnswer { waiting, ..guard_answer(state, answer, &named) })
}

fn guard_answer(state: Arc<LimiterState>, answer: Answer, named: &[String]) -> GuardedAnswer {
    let named = named.iter().map(String::as_str);
    let (answer, reservation) = Reservation::guard(answer, state.cluster().clone(), named);
    let permit = answer.permit.map(|permit| HeldPermit::new(state, permit));
    GuardedAnswer { answer, permit, reservation, waiting: None }
}

/// Releases the permits and reservations in responses that arrive after their call has ended,
/// unless a later attempt got the same permit.
async fn release_abandoned(
    state: Arc<LimiterState>,
    abandoned: oneshot::Receiver<mpsc::Receiver<Bytes>>,
) {
    let Ok(mut copies) = abandoned.await else { return };
    while let Some(frame) = copies.recv().await {
        if let Ok(answer) = decode_answer(&frame, None) {
            drop(guard_answer(state.clone(), answer, &[]));
        }
    }
}
