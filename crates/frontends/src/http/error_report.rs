//! An error as JSON, by itself or in the answer to a check.

use serde::{Deserialize, Serialize};
use tollkeeper_policy::Handle;
use tollkeeper_service::CheckError;

/// The body of every answer that is an error.
#[derive(Serialize, Deserialize)]
pub struct ErrorResponse {
    /// What is wrong.
    pub error: ErrorReport,
}

/// An error as a client reads it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorReport {
    /// Its code, the same as in the binary protocol.
    pub code: String,
    /// For people.
    pub message: String,
}

impl ErrorReport {
    /// Why the service did not decide a check of this handle.
    pub(super) fn new(error: CheckError, handle: &Handle) -> Self {
        let message = error.describe(handle, |_| "send it in `attributes`".to_owned());
        Self { code: error.code().to_owned(), message }
    }

    /// The same for a check that this node has allowed by itself, and so has counted.
    pub(super) fn for_fallback(error: CheckError, handle: &Handle) -> Self {
        let Self { code, message } = Self::new(error, handle);
        Self { code, message: CheckError::to_fallback_message(&message) }
    }
}
