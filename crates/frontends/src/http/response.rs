//! HTTP responses, and the mapping from errors to statuses and error codes.
//!
//! Every error has the same shape: `{"error": {"code": "...", "message": "..."}}`.

use std::borrow::Cow;

use hyper::StatusCode;
use hyper::body::Bytes;
use serde::Serialize;
use tokio::sync::mpsc;
use tollkeeper_engine::batch::SubmitError;
use tollkeeper_engine::billing::credits::CreditChangeError;
use tollkeeper_engine::session::SessionError;
use tollkeeper_policy::{CustomerError, Handle, printable, printable_lines};
use tollkeeper_service::{ChangeError, CheckError, ClusterError, NotSaved, RowsError};

use crate::access::AccessError;
use crate::error_subject::ErrorSubject;

use super::error_report::{ErrorReport, ErrorResponse};
use super::headers::Headers;

#[derive(Debug)]
pub struct HttpResponse {
    pub(super) status: StatusCode,
    /// The connection adds `content-length`, and `date` unless it is already set.
    pub headers: Headers,
    pub(super) body: Bytes,
    /// Replaces `body`. Only a port without the fast path supports this.
    pub(super) stream: Option<mpsc::Receiver<Bytes>>,
}

impl HttpResponse {
    /// Makes this the last response on an HTTP/1 connection.
    pub(super) fn close_connection(&mut self) {
        self.headers.set("connection", "close");
    }

    pub(super) fn closes_connection(&self) -> bool {
        let mut options =
            self.headers.get_all("connection").flat_map(|line| line.split(|byte| *byte == b','));
        options.any(|option| option.trim_ascii().eq_ignore_ascii_case(b"close"))
    }
}

pub type HttpResult = Result<HttpResponse, HttpError>;

/// Builds a response. Caching is disabled, because the next response may differ.
pub fn respond(
    status: StatusCode,
    content_type: &'static str,
    body: impl Into<Bytes>,
) -> HttpResponse {
    let mut headers = Headers::default();
    headers.push("content-type", content_type);
    headers.push("cache-control", "no-store");
    HttpResponse { status, headers, body: body.into(), stream: None }
}

/// Builds a 200 response whose body continues until `chunks` closes. The receiver is dropped when
/// the connection ends.
pub fn respond_stream(content_type: &'static str, chunks: mpsc::Receiver<Bytes>) -> HttpResponse {
    HttpResponse { stream: Some(chunks), ..respond(StatusCode::OK, content_type, Bytes::new()) }
}

/// Builds a 200 response with `value` as JSON.
pub fn respond_json(value: &impl Serialize) -> HttpResponse {
    json_with_status(StatusCode::OK, value)
}

fn json_with_status(status: StatusCode, value: &impl Serialize) -> HttpResponse {
    // Only strings, numbers and collections of them are serialized, which cannot fail.
    respond_raw_json(status, serde_json::to_string(value).unwrap_or_default())
}

/// Builds a response from JSON that is already encoded.
pub(super) fn respond_raw_json(status: StatusCode, mut json: String) -> HttpResponse {
    // The JSON may be shown in a terminal, so escape unprintable characters. This does not change
    // its value.
    if let Cow::Owned(escaped) = printable(&json) {
        json = escaped;
    }
    respond(status, "application/json", json)
}

/// A failed request's status, error code and message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpError {
    pub(super) status: StatusCode,
    pub report: ErrorReport,
    /// The value of the `Allow` header, for a 405.
    allow: Option<Box<str>>,
    pub(super) subject: ErrorSubject,
}

impl HttpError {
    /// Creates an error with a machine-readable `code` and a human-readable `message`.
    pub fn new(status: StatusCode, code: &str, message: impl Into<String>) -> Self {
        let report = ErrorReport { code: code.to_owned(), message: message.into() };
        Self { status, report, allow: None, subject: ErrorSubject::Unknown }
    }

    pub(super) fn with_subject(self, subject: ErrorSubject) -> Self {
        Self { subject, ..self }
    }

    /// Marks the error as rejecting a request for the API `name`.
    pub(super) fn for_api(self, name: &str) -> Self {
        self.with_subject(ErrorSubject::Api(name.into()))
    }

    /// Creates a 400 error. Use the binary protocol's `code` if there is one.
    pub fn bad_request(code: &str, message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, code, message)
    }

    pub(super) fn unauthenticated(message: impl Into<String>) -> Self {
        Self::new(StatusCode::UNAUTHORIZED, "UNAUTHENTICATED", message)
    }

    pub(super) fn forbidden(message: impl Into<String>) -> Self {
        Self::new(StatusCode::FORBIDDEN, "FORBIDDEN", message)
    }

    pub(super) fn from_check_error(error: CheckError, handle: &Handle) -> Self {
        let ErrorReport { code, message } = ErrorReport::new(error, handle);
        let status = match error {
            CheckError::BadId(SessionError::Reused) => StatusCode::CONFLICT,
            CheckError::OtherApi => StatusCode::FORBIDDEN,
            CheckError::Undecided(_) | CheckError::BadId(_) | CheckError::StaleHandle(_) => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            _ => StatusCode::BAD_REQUEST,
        };
        Self::new(status, &code, message).with_subject(ErrorSubject::Outcome)
    }

    pub(super) fn method_not_allowed(message: String, allowed: String) -> Self {
        let error = Self::new(StatusCode::METHOD_NOT_ALLOWED, "METHOD_NOT_ALLOWED", message);
        Self { allow: Some(allowed.into()), ..error }
    }

    pub(super) fn into_response(mut self) -> HttpResponse {
        // The console and other programs display the message without escaping it.
        self.report.message = printable_lines(&self.report.message);
        let mut response = json_with_status(self.status, &ErrorResponse { error: self.report });
        if let Some(allow) = self.allow {
            response.headers.push("allow", &*allow);
        }
        response
    }
}

impl From<AccessError> for HttpError {
    fn from(error: AccessError) -> Self {
        Self::forbidden(error.to_string())
    }
}

impl From<ChangeError> for HttpError {
    fn from(failure: ChangeError) -> Self {
        match failure {
            ChangeError::Invalid(error) => Self::bad_request("BAD_REQUEST", error.to_string()),
            ChangeError::TooMany(error) => {
                Self::new(StatusCode::CONFLICT, "TOO_MANY_ITEMS", error.to_string())
            }
            ChangeError::DiskFull(error) => {
                Self::new(StatusCode::INSUFFICIENT_STORAGE, "NO_ROOM", error.to_string())
            }
        }
    }
}

impl From<RowsError> for HttpError {
    fn from(error: RowsError) -> Self {
        match error {
            RowsError::Refused(error) => error.into(),
            RowsError::Undecided(error) => error.into(),
            RowsError::NotSaved(error) => error.into(),
        }
    }
}

impl From<ClusterError> for HttpError {
    fn from(error: ClusterError) -> Self {
        let message = "this node belongs to no cluster: start it with `serve --cluster NAME`";
        match error {
            ClusterError::Standalone => Self::new(StatusCode::CONFLICT, "NO_CLUSTER", message),
            ClusterError::Refused(reason) => Self::new(StatusCode::CONFLICT, "REFUSED", reason),
        }
    }
}

impl From<CreditChangeError> for HttpError {
    fn from(error: CreditChangeError) -> Self {
        let code = match error {
            CreditChangeError::CustomerMismatch
            | CreditChangeError::AmountMismatch(_)
            | CreditChangeError::ExpiryMismatch => "ID_CONFLICT",
            CreditChangeError::TooManyOpen
            | CreditChangeError::TooManyRetained
            | CreditChangeError::TooManyUnits => "TOO_MANY_ITEMS",
            _ => return Self::bad_request("BAD_REQUEST", error.to_string()),
        };
        Self::new(StatusCode::CONFLICT, code, error.to_string())
    }
}

impl From<CustomerError> for HttpError {
    fn from(error: CustomerError) -> Self {
        Self::bad_request("BAD_REQUEST", error.to_string())
    }
}

impl From<SubmitError> for HttpError {
    fn from(undecided: SubmitError) -> Self {
        let code = CheckError::Undecided(undecided).code();
        Self::new(StatusCode::SERVICE_UNAVAILABLE, code, undecided.describe())
    }
}

impl From<NotSaved> for HttpError {
    fn from(not_saved: NotSaved) -> Self {
        Self::new(StatusCode::INSUFFICIENT_STORAGE, "NOT_KEPT", not_saved.to_string())
    }
}
