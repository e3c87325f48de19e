//! Forward-auth for nginx without extra modules.
//!
//! nginx's `auth_request` discards the status, headers and body of a denial, so nginx proxies the
//! request to Tollkeeper instead. A denial is relayed unchanged, and an allow redirects nginx to a
//! named location with `X-Accel-Redirect`.

use hyper::StatusCode;
use tollkeeper_policy::{Handle, RenderedReply};
use tollkeeper_service::AdviceTopic;

use crate::http::headers::is_valid_value;
use crate::http::request::HttpRequest;
use crate::http::response::{HttpError, HttpResponse};

use super::forwarded::AdviceSink;

const REDIRECT: &str = "x-accel-redirect";

/// The parts of its configuration that nginx passes in query parameters.
pub(super) struct NginxConfig {
    /// The named location at which nginx continues.
    location: Vec<u8>,
    /// The comma-separated names of the headers that `location` adds to its response.
    headers: Vec<u8>,
}

impl NginxConfig {
    pub(super) fn from_request(request: &HttpRequest) -> Result<Self, HttpError> {
        let location = request.parameter("then").filter(|name| name.starts_with(b"@"));
        let location = location.filter(|name| is_valid_value(name));
        let message = "the parameter `then` must be a named location, such as `@app`";
        let location = location.ok_or_else(|| HttpError::bad_request("BAD_REQUEST", message))?;
        Ok(Self { location, headers: request.parameter("headers").unwrap_or_default() })
    }

    /// Adds the redirect to the response for an allowed request. Logs advice if nginx would drop
    /// one of the policy's headers.
    pub(super) fn allow(
        self,
        handle: &Handle,
        rendered: &RenderedReply,
        response: &mut HttpResponse,
        advise: AdviceSink<'_>,
    ) {
        if let Some((name, _)) = handle.headers(rendered).find(|(name, _)| !self.adds_header(name))
        {
            advise(AdviceTopic::Reply, &|| {
                format!(
                    "nginx drops the header `{name}` of allowed requests: name it in nginx.conf \
                     wherever `X-RateLimit-Limit` is, or use examples/gateways/nginx-lua, which \
                     passes on all headers"
                )
            });
        }
        self.redirect(response);
    }

    /// Makes nginx discard the response and continue at the named location.
    pub(super) fn redirect(self, response: &mut HttpResponse) {
        response.headers.set(REDIRECT, self.location);
    }

    fn adds_header(&self, name: &str) -> bool {
        let mut added = self.headers.split(|byte| *byte == b',');
        added.any(|added| added.eq_ignore_ascii_case(name.as_bytes()))
    }

    /// Returns the status for a denial. 502, 503 and 504 become 429, because nginx treats them as a
    /// node failure.
    pub(super) fn denial_status(status: StatusCode, advise: AdviceSink<'_>) -> StatusCode {
        if !(StatusCode::BAD_GATEWAY..=StatusCode::GATEWAY_TIMEOUT).contains(&status) {
            return status;
        }
        advise(AdviceTopic::Reply, &|| {
            format!(
                "nginx would treat a denial with status {} as an upstream failure, so 429 is sent \
                 instead: examples/gateways/nginx-lua passes on any status",
                status.as_u16()
            )
        });
        StatusCode::TOO_MANY_REQUESTS
    }
}
