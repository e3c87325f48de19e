//! The service: turns the outcome of a check into a response, or calls the inner service.

use alloc::boxed::Box;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::pin::Pin;
use core::task::{Context, Poll};
use core::time::Duration;

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode};
use tokio::sync::oneshot;
use tokio::time::timeout;
use tower_layer::Layer;
use tower_service::Service;

use super::health::CALLS_MAX;
use super::log::Warning;
use super::report::{Work, reported};
use super::request::Facts;
use super::{Decided, HeldPermit, Limiter, ResponseBody};
use crate::client::{Answer, CheckArgs, ClientError};
use crate::request::Form;
use crate::status::{Code, WhenUnavailable};

/// A service whose requests a [`Limiter`] decides.
#[derive(Clone, Debug)]
pub struct Limited<S> {
    inner: S,
    limiter: Limiter,
}

impl<S> Layer<S> for Limiter {
    type Service = Limited<S>;

    fn layer(&self, inner: S) -> Limited<S> {
        Limited { inner, limiter: self.clone() }
    }
}

impl<S, In, Out> Service<Request<In>> for Limited<S>
where
    S: Service<Request<In>, Response = Response<Out>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Send,
    In: Send + 'static,
    Out: Send + 'static,
{
    type Response = Response<ResponseBody<Out>>;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, S::Error>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<In>) -> Self::Future {
        // The request takes the service that is ready. Its clone may not be.
        let fresh = self.clone();
        let Self { mut inner, limiter } = core::mem::replace(self, fresh);
        // The permit stays with the caller, even if the work goes on without them.
        let (mut hand_over, mut permit) = oneshot::channel();
        let shared = limiter.shared.clone();
        let work = async move {
            if limiter.shared.is_off {
                return Ok(inner.call(request).await?.map(ResponseBody::of_service));
            }
            let (mut head, body) = request.into_parts();
            let facts = Facts::of(&head, &limiter.shared.settings).map(Arc::new);
            let place = limiter.shared.delayed.try_acquire();
            let verdict = match &facts {
                Ok(facts) if limiter.shared.is_repeated(&mut head, facts) => {
                    drop(place);
                    let response = inner.call(Request::from_parts(head, body)).await?;
                    return Ok(response.map(ResponseBody::of_service));
                }
                Ok(facts) if place.is_ok() => {
                    limiter.judge(&mut head, facts, facts.args().can_wait()).await
                }
                Ok(facts) => limiter.judge(&mut head, facts, facts.args()).await,
                Err(error) => {
                    let text = format!("the function for attributes or costs failed: {error}");
                    limiter.shared.warn(Warning::Function, text);
                    plain(StatusCode::INTERNAL_SERVER_ERROR, HeaderMap::new())
                }
            };
            let (mut headers, permit, delay) = match verdict {
                Verdict::Pass(headers, permit, delay) => (headers, permit, delay),
                Verdict::Refuse(response) => return Ok(response.map(ResponseBody::of_layer)),
            };
            // The channel closes when the caller leaves. Nobody reads this response then.
            if !delay.is_zero() && timeout(delay, hand_over.closed()).await.is_ok() {
                return Ok(Response::new(ResponseBody::of_layer(Bytes::new())));
            }
            drop(place);
            drop(hand_over.send(permit));
            let response = async move { inner.call(Request::from_parts(head, body)).await };
            let mut response = match facts {
                Ok(facts) if limiter.shared.counts_reports() => {
                    reported(limiter.shared.clone(), facts.args(), response).await?
                }
                _ => response.await?,
            };
            // A header that the service has set replaces the policy's.
            headers.extend(core::mem::take(response.headers_mut()));
            *response.headers_mut() = headers;
            Ok(response.map(ResponseBody::of_service))
        };
        Box::pin(async move {
            let response = Work::new(shared, work).await?;
            Ok(response.map(|body| body.holding(permit.try_recv().ok().flatten())))
        })
    }
}

enum Verdict {
    /// The request may start after the duration.
    Pass(HeaderMap, Option<HeldPermit>, Duration),
    Refuse(Response<Bytes>),
}

impl Limiter {
    async fn judge(&self, head: &mut Parts, facts: &Facts, args: CheckArgs) -> Verdict {
        let hides_limit = match facts.dots_as_text() {
            Some(path) => {
                !self.peek(facts.args().value("path", path)).await.is_ok_and(|seen| seen.unmatched)
            }
            None => false,
        };
        let fault = || self.description().and_then(|known| facts.fault(&known, hides_limit));
        if let Some(fault) = fault() {
            return self.bad_request(&fault);
        }
        let mut args = args.form(Form::FULL);
        let frame = Arc::default();
        args.last_answer = Some(Arc::clone(&frame));
        let outcome = self.check(args).await;
        self.shared.look_for_proxy(head, facts);
        // The policy may have become known, or another one, during the check.
        if let Some(fault) = fault() {
            return self.bad_request(&fault);
        }
        let error = match outcome {
            Ok((mut answer, permit)) => {
                let verdict = self.decided(&mut answer, permit);
                let frame = frame.lock().unwrap_or_else(std::sync::PoisonError::into_inner).clone();
                let decided = self.description().map(|known| Decided::new(answer, known, &frame));
                return self.show(head, decided, verdict);
            }
            Err(error) => error,
        };
        match (&error, error.code()) {
            (ClientError::BadArgument(_), _)
            | (_, Some(Code::BadAttribute | Code::BadCost | Code::TooLarge)) => {
                self.bad_request(&error.to_string())
            }
            _ if is_refused_setup(&error) => {
                let text = format!("the server refuses the setup, so a request got 500: {error}");
                self.shared.warn(Warning::RefusedSetup, text);
                plain(StatusCode::INTERNAL_SERVER_ERROR, HeaderMap::new())
            }
            (ClientError::Busy, _) => self.undecided(&format!("{CALLS_MAX} calls are waiting")),
            _ => self.undecided(&error.to_string()),
        }
    }

    /// Shows a decision to the application, which may answer a denial itself.
    fn show(&self, head: &mut Parts, decided: Option<Decided>, verdict: Verdict) -> Verdict {
        match (decided, verdict) {
            (Some(decided), Verdict::Refuse(mut denial)) => {
                let Some(mut own) = (self.shared.settings.on_denied)(head, &decided) else {
                    return Verdict::Refuse(denial);
                };
                denial.headers_mut().remove(CONTENT_TYPE);
                denial.headers_mut().extend(core::mem::take(own.headers_mut()));
                *own.headers_mut() = core::mem::take(denial.headers_mut());
                Verdict::Refuse(own)
            }
            (decided, verdict) => {
                if let Some(decided) = decided {
                    head.extensions.insert(decided);
                }
                verdict
            }
        }
    }

    fn decided(&self, answer: &mut Answer, permit: Option<HeldPermit>) -> Verdict {
        if answer.failed_open {
            let text = match answer.is_local() {
                true => "a node gave a local answer, so a request passed without an exact decision",
                false => "the server failed open, so a request passed without a decision",
            };
            self.shared.warn(Warning::FailedOpen, text.into());
        } else if !answer.is_local() {
            self.shared.decided();
        }
        let is_allowed = answer.is_allowed();
        let delay = answer.delay();
        let Some(mut rendered) = answer.rendered.take() else {
            return match is_allowed {
                true => Verdict::Pass(HeaderMap::new(), permit, delay),
                false => plain(StatusCode::TOO_MANY_REQUESTS, self.static_headers()),
            };
        };
        if is_allowed {
            return Verdict::Pass(self.header_map(&rendered.headers), permit, delay);
        }
        if !rendered.content_type.is_empty() {
            rendered.headers.retain(|(name, _)| !name.eq_ignore_ascii_case(CONTENT_TYPE.as_str()));
            rendered.headers.push((CONTENT_TYPE.to_string(), rendered.content_type.into_bytes()));
        }
        let body = rendered.body.unwrap_or_default().into();
        refusal(status(rendered.status), self.header_map(&rendered.headers), body)
    }

    fn undecided(&self, reason: &str) -> Verdict {
        let (when_unavailable, status) = match self.description() {
            Some(known) => (known.when_unavailable, status(known.denied_status)),
            None => (self.shared.settings.when_unavailable, StatusCode::SERVICE_UNAVAILABLE),
        };
        let (verdict, outcome) = match when_unavailable {
            WhenUnavailable::Allow => {
                (Verdict::Pass(HeaderMap::new(), None, Duration::ZERO), "passed")
            }
            WhenUnavailable::Deny => (plain(status, self.static_headers()), "was denied"),
        };
        if self.shared.health.is_down() {
            self.shared.log().begin_outage();
        }
        self.shared
            .warn(Warning::NoDecision, format!("no decision, so a request {outcome}: {reason}"));
        verdict
    }

    fn bad_request(&self, reason: &str) -> Verdict {
        self.shared.warn(Warning::BadRequest, format!("a request got 400: {reason}"));
        plain(StatusCode::BAD_REQUEST, self.static_headers())
    }

    fn static_headers(&self) -> HeaderMap {
        self.description().map(|known| self.header_map(&known.static_headers)).unwrap_or_default()
    }

    fn header_map(&self, headers: &[(String, Vec<u8>)]) -> HeaderMap {
        let mut map = HeaderMap::with_capacity(headers.len());
        for (name, value) in headers {
            if let Ok(name) = HeaderName::try_from(name)
                && let Ok(value) = HeaderValue::from_bytes(value)
            {
                map.append(name, value);
            } else {
                let text = format!("left out the header {name:?}, because HTTP does not allow it");
                self.shared.warn(Warning::Header, text);
            }
        }
        map
    }
}

fn is_refused_setup(error: &ClientError) -> bool {
    use Code::{Forbidden, Unauthenticated, UnknownApi, UnknownClass, UnsupportedVersion};
    error.is_untrusted()
        || matches!(
            error.code(),
            Some(UnknownApi | UnknownClass | Unauthenticated | Forbidden | UnsupportedVersion)
        )
}

/// The status of a denial. One that cannot end a response becomes 429.
fn status(number: u16) -> StatusCode {
    let status = StatusCode::from_u16(number).ok().filter(|status| !status.is_informational());
    status.unwrap_or(StatusCode::TOO_MANY_REQUESTS)
}

/// A refusal whose text says no more than its status.
fn plain(status: StatusCode, mut headers: HeaderMap) -> Verdict {
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    refusal(status, headers, status.canonical_reason().unwrap_or("Refused").into())
}

fn refusal(status: StatusCode, headers: HeaderMap, body: Bytes) -> Verdict {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    *response.headers_mut() = headers;
    Verdict::Refuse(response)
}
