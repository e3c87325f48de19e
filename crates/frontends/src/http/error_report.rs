//! The JSON form of an error, either as a whole response or within the response to a check.

use serde::{Deserialize, Serialize};
use tollkeeper_policy::Handle;
use tollkeeper_service::CheckError;

/// The body of every error response.
#[derive(Serialize, Deserialize)]
pub struct ErrorResponse {
    pub error: ErrorReport,
}

/// An error as clients see it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorReport {
    /// The error code, which is the same as in the binary protocol.
    pub code: String,
    /// A human-readable description.
    pub message: String,
}

impl ErrorReport {
    pub(super) fn new(error: CheckError, handle: &Handle) -> Self {
        let message = error.describe(handle, |_| "send it in `attributes`".to_owned());
        Self { code: error.code().to_owned(), message }
    }

    /// Like [`Self::new`], for a check that local fallback allowed and counted.
    pub(super) fn for_fallback(error: CheckError, handle: &Handle) -> Self {
        let Self { code, message } = Self::new(error, handle);
        Self { code, message: CheckError::to_fallback_message(&message) }
    }
}
