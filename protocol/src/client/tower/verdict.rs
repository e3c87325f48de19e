//! Checks an HTTP request, and converts the outcome into response headers or a refusal.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};

use super::health::IN_FLIGHT_MAX;
use super::log::Warning;
use super::request::CheckInputs;
use super::{Decided, HeldPermit, Limiter};
use crate::client::{Answer, CheckArgs, ClientError};
use crate::request::Form;
use crate::status::{Code, WhenUnavailable};

pub(super) enum Verdict {
    Pass {
        /// Headers to add to the inner service's response.
        headers: HeaderMap,
        permit: Option<HeldPermit>,
        /// How long to wait before calling the inner service.
        delay: Duration,
    },
    Refuse(Response<Bytes>),
}

impl Limiter {
    pub(super) async fn check_request(
        &self,
        head: &mut Parts,
        check_inputs: &CheckInputs,
        args: CheckArgs,
        caller_left: impl Future<Output = ()>,
    ) -> Verdict {
        let hides_limit = match check_inputs.escape_dot_segments() {
            Some(path) => {
                // Dot segments are harmless only if the path, as a router sees it, matches no
                // limit.
                let peeked = self.peek(check_inputs.to_args().value("path", path)).await;
                let is_harmless = peeked.is_ok_and(|answer| answer.unmatched);
                !is_harmless
            }
            None => false,
        };
        let fault = || {
            self.description().and_then(|known| check_inputs.validation_error(&known, hides_limit))
        };
        if let Some(fault) = fault() {
            return self.bad_request(&fault);
        }

        let mut args = args.form(Form::FULL);
        let frame = Arc::default();
        args.last_answer = Some(Arc::clone(&frame));
        let outcome = self.check_while_wanted(args, caller_left).await;
        self.state.warn_if_proxied(head, check_inputs);

        // The description may have arrived or changed during the check.
        if let Some(fault) = fault() {
            return self.bad_request(&fault);
        }
        let (mut answer, permit) = match outcome {
            Ok(Some(checked)) => checked,
            // The caller has disconnected, so this response is never read.
            Ok(None) => return Verdict::Refuse(Response::default()),
            Err(error) => return self.error_verdict(&error),
        };

        let verdict = self.answer_verdict(&mut answer, permit);
        let frame = frame.lock().unwrap_or_else(std::sync::PoisonError::into_inner).clone();
        let decided = self.description().map(|known| Decided::new(answer, known, &frame));
        self.expose_decision(head, decided, verdict)
    }

    fn error_verdict(&self, error: &ClientError) -> Verdict {
        match (error, error.code()) {
            (ClientError::BadArgument(_), _)
            | (_, Some(Code::BadAttribute | Code::BadCost | Code::TooLarge)) => {
                self.bad_request(&error.to_string())
            }
            _ if is_setup_error(error) => {
                let text =
                    format!("the server rejected the configuration, so a request got 500: {error}");
                self.state.warn(Warning::RefusedSetup, text);
                plain_refusal(StatusCode::INTERNAL_SERVER_ERROR, HeaderMap::new())
            }
            (ClientError::Busy, _) => {
                self.unavailable_verdict(&format!("{IN_FLIGHT_MAX} calls are waiting"))
            }
            _ => self.unavailable_verdict(&error.to_string()),
        }
    }

    /// Passes the decision to `on_denied` for a denial, or to the inner service as a request
    /// extension.
    fn expose_decision(
        &self,
        head: &mut Parts,
        decided: Option<Decided>,
        verdict: Verdict,
    ) -> Verdict {
        match (decided, verdict) {
            (Some(decided), Verdict::Refuse(mut denial)) => {
                let Some(mut custom_response) = (self.state.settings.on_denied)(head, &decided)
                else {
                    return Verdict::Refuse(denial);
                };
                denial.headers_mut().remove(CONTENT_TYPE);
                denial.headers_mut().extend(core::mem::take(custom_response.headers_mut()));
                *custom_response.headers_mut() = core::mem::take(denial.headers_mut());
                Verdict::Refuse(custom_response)
            }
            (decided, verdict) => {
                if let Some(decided) = decided {
                    head.extensions.insert(decided);
                }
                verdict
            }
        }
    }

    /// Converts the server's answer into a verdict, consuming `answer.rendered`.
    fn answer_verdict(&self, answer: &mut Answer, permit: Option<HeldPermit>) -> Verdict {
        if answer.failed_open {
            let text = if answer.is_local() {
                "a node gave a local answer, so a request passed without an exact decision"
            } else {
                "the server failed open, so a request passed without a decision"
            };
            self.state.warn(Warning::FailedOpen, text.into());
        } else if !answer.is_local() && !self.state.health.is_down() {
            // While the breaker is open, a waiting check ends with an earlier provisional denial.
            self.state.record_decision();
        }

        let is_allowed = answer.is_allowed();
        let delay = answer.delay();
        let Some(mut rendered) = answer.rendered.take() else {
            return if is_allowed {
                Verdict::Pass { headers: HeaderMap::new(), permit, delay }
            } else {
                plain_refusal(StatusCode::TOO_MANY_REQUESTS, self.static_headers())
            };
        };
        if is_allowed {
            return Verdict::Pass { headers: self.header_map(&rendered.headers), permit, delay };
        }

        if !rendered.content_type.is_empty() {
            rendered.headers.retain(|(name, _)| !name.eq_ignore_ascii_case(CONTENT_TYPE.as_str()));
            rendered.headers.push((CONTENT_TYPE.to_string(), rendered.content_type.into_bytes()));
        }
        let body = rendered.body.unwrap_or_default().into();
        refusal(denial_status(rendered.status), self.header_map(&rendered.headers), body)
    }

    /// Fails open or closed by the policy's rule, or by the builder's if the policy is not known
    /// yet.
    fn unavailable_verdict(&self, reason: &str) -> Verdict {
        let (when_unavailable, status) = match self.description() {
            Some(known) => (known.when_unavailable, denial_status(known.denied_status)),
            None => (self.state.settings.when_unavailable, StatusCode::SERVICE_UNAVAILABLE),
        };
        let (verdict, outcome) = match when_unavailable {
            WhenUnavailable::Allow => (
                Verdict::Pass { headers: HeaderMap::new(), permit: None, delay: Duration::ZERO },
                "passed",
            ),
            WhenUnavailable::Deny => (plain_refusal(status, self.static_headers()), "was denied"),
        };

        if self.state.health.is_down() {
            self.state.lock_log().begin_outage();
        }
        self.state
            .warn(Warning::NoDecision, format!("no decision, so a request {outcome}: {reason}"));
        verdict
    }

    fn bad_request(&self, reason: &str) -> Verdict {
        self.state.warn(Warning::BadRequest, format!("a request got 400: {reason}"));
        plain_refusal(StatusCode::BAD_REQUEST, self.static_headers())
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
                self.state.warn(Warning::Header, text);
            }
        }
        map
    }
}

/// Returns whether the error is caused by misconfiguration, which must not fail open.
fn is_setup_error(error: &ClientError) -> bool {
    use Code::{Forbidden, Unauthenticated, UnknownApi, UnknownClass, UnsupportedVersion};
    error.is_untrusted()
        || matches!(
            error.code(),
            Some(UnknownApi | UnknownClass | Unauthenticated | Forbidden | UnsupportedVersion)
        )
}

/// Converts a status from the policy, using 429 if it is invalid or informational.
fn denial_status(number: u16) -> StatusCode {
    let status = StatusCode::from_u16(number).ok().filter(|status| !status.is_informational());
    status.unwrap_or(StatusCode::TOO_MANY_REQUESTS)
}

/// Builds a refusal whose body is only the status's reason phrase.
pub(super) fn plain_refusal(status: StatusCode, mut headers: HeaderMap) -> Verdict {
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    refusal(status, headers, status.canonical_reason().unwrap_or("Refused").into())
}

fn refusal(status: StatusCode, headers: HeaderMap, body: Bytes) -> Verdict {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    *response.headers_mut() = headers;
    Verdict::Refuse(response)
}
