//! The middleware's response body, which holds a permit while the response streams.

use core::pin::Pin;
use core::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use pin_project_lite::pin_project;

use super::HeldPermit;

pin_project! {
    /// The body of a response from the inner service or from the layer itself. Releases the
    /// request's permit when the body ends, fails or is dropped.
    #[derive(Debug)]
    pub struct ResponseBody<B> {
        #[pin]
        inner: Option<B>,
        own: Option<Bytes>,
        permit: Option<HeldPermit>,
    }
}

impl<B> ResponseBody<B> {
    pub(super) fn from_service(inner: B) -> Self {
        Self { inner: Some(inner), own: None, permit: None }
    }

    pub(super) fn with_permit(self, permit: Option<HeldPermit>) -> Self {
        Self { permit, ..self }
    }

    pub(super) fn from_bytes(bytes: Bytes) -> Self {
        Self { inner: None, own: Some(bytes).filter(|bytes| !bytes.is_empty()), permit: None }
    }
}

/// Creates an empty body, which other layers need to build their own responses.
impl<B> Default for ResponseBody<B> {
    fn default() -> Self {
        Self::from_bytes(Bytes::new())
    }
}

impl<B: Body<Data: From<Bytes>>> Body for ResponseBody<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        let this = self.project();
        let Some(mut inner) = this.inner.as_pin_mut() else {
            return Poll::Ready(this.own.take().map(|bytes| Ok(Frame::data(bytes.into()))));
        };
        let frame = ready!(inner.as_mut().poll_frame(context));
        // Release the permit before returning the last frame, so that the release precedes the
        // caller's next request.
        if !matches!(frame, Some(Ok(_))) || inner.is_end_stream() {
            *this.permit = None;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.as_ref().map_or(self.own.is_none(), Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        let own_hint = || SizeHint::with_exact(self.own.as_ref().map_or(0, Bytes::len) as u64);
        self.inner.as_ref().map_or_else(own_hint, Body::size_hint)
    }
}
