//! The tower service that checks each request before passing it on.

use alloc::boxed::Box;
use alloc::format;
use alloc::sync::Arc;
use core::pin::Pin;
use core::task::{Context, Poll};

use bytes::Bytes;
use http::{HeaderMap, Request, Response, StatusCode};
use tokio::sync::oneshot;
use tokio::time::timeout;
use tower_layer::Layer;
use tower_service::Service;

use super::log::Warning;
use super::report::{DetachOnDrop, with_status_report};
use super::request::CheckInputs;
use super::verdict::{Verdict, plain_refusal};
use super::{HeldPermit, Limiter, ResponseBody};

/// A service wrapped by a [`Limiter`].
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
        // Only this instance has been polled ready, so use it and leave the clone behind.
        let fresh = self.clone();
        let ready = core::mem::replace(self, fresh);

        // The caller's future owns the permit, even if the work continues after that future is
        // dropped.
        let (permit_sender, mut permit) = oneshot::channel();
        let state = ready.limiter.state.clone();
        let work = ready.serve(request, permit_sender);
        Box::pin(async move {
            let response = DetachOnDrop::new(state, work).await?;
            Ok(response.map(|body| body.with_permit(permit.try_recv().ok().flatten())))
        })
    }
}

impl<S> Limited<S> {
    /// Checks and serves a request. If the request is allowed, its permit is sent to
    /// `permit_sender`.
    async fn serve<In, Out>(
        self,
        request: Request<In>,
        mut permit_sender: oneshot::Sender<Option<HeldPermit>>,
    ) -> Result<Response<ResponseBody<Out>>, S::Error>
    where
        S: Service<Request<In>, Response = Response<Out>>,
    {
        let Self { mut inner, limiter } = self;
        if limiter.state.is_disabled {
            return Ok(inner.call(request).await?.map(ResponseBody::from_service));
        }

        let (mut head, body) = request.into_parts();
        let check_inputs = CheckInputs::extract(&head, &limiter.state.settings).map(Arc::new);
        let delay_slot = limiter.state.delayed_slots.try_acquire();
        let verdict = match &check_inputs {
            Ok(check_inputs) if limiter.state.detect_duplicate_check(&mut head, check_inputs) => {
                drop(delay_slot);
                let response = inner.call(Request::from_parts(head, body)).await?;
                return Ok(response.map(ResponseBody::from_service));
            }
            Ok(check_inputs) => {
                let args = check_inputs.to_args();
                let args = if delay_slot.is_ok() { args.can_wait() } else { args };
                limiter.check_request(&mut head, check_inputs, args, permit_sender.closed()).await
            }
            Err(error) => {
                let text = format!("the function for attributes or costs failed: {error}");
                limiter.state.warn(Warning::Function, text);
                plain_refusal(StatusCode::INTERNAL_SERVER_ERROR, HeaderMap::new())
            }
        };
        let (mut headers, permit, delay) = match verdict {
            Verdict::Pass { headers, permit, delay } => (headers, permit, delay),
            Verdict::Refuse(response) => return Ok(response.map(ResponseBody::from_bytes)),
        };

        // The channel closes if the caller disconnects, so this response is never read.
        if !delay.is_zero() && timeout(delay, permit_sender.closed()).await.is_ok() {
            return Ok(Response::new(ResponseBody::from_bytes(Bytes::new())));
        }
        drop(delay_slot);
        drop(permit_sender.send(permit));

        let response = async move { inner.call(Request::from_parts(head, body)).await };
        let mut response = match check_inputs {
            Ok(check_inputs) if limiter.state.counts_reports() => {
                with_status_report(limiter.state.clone(), check_inputs.to_args(), response).await?
            }
            _ => response.await?,
        };

        // Headers set by the service override the policy's.
        headers.extend(core::mem::take(response.headers_mut()));
        *response.headers_mut() = headers;
        Ok(response.map(ResponseBody::from_service))
    }
}
