//! A client for the admin API's batch and list endpoints.

use std::io;

use serde::de::DeserializeOwned;
use serde_json::json;
use tollkeeper_admin::bodies::{BATCH_BYTES_MAX, BatchGrowth, BatchReport};

use crate::Feedback;

/// The maximum number of rows in a batch or page.
const ROWS_MAX: usize = 5_000;

/// The maximum size of a row, and the size at which a batch is full. A batch can overshoot by one
/// row, so this is less than half of the server's limit.
pub(crate) const ROW_BYTES_MAX: usize = BATCH_BYTES_MAX / 2 - 1024;

#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    #[error("cannot reach {admin}; is `tollkeeper serve` running?")]
    NotRunning { admin: String },
    #[error("{admin}: {error}")]
    Unreachable { admin: String, error: io::Error },
    #[error("{admin} is not an admin address")]
    NoRoute { admin: String },
    #[error("{admin}: {reason}")]
    Refused { admin: String, reason: String },
    #[error("{admin}: the response does not match the rows sent")]
    RowCountMismatch { admin: String },
    #[error("unknown API `{api}`; {help}")]
    UnknownApi { api: String, help: String },
}

/// Posts JSON to a path of the admin API, or sends a GET request if there is no JSON. Returns the
/// response's body.
type Transport<'n> = dyn FnMut(&str, Option<&str>) -> Result<String, ServerError> + 'n;

pub struct BatchClient<'n> {
    pub transport: Box<Transport<'n>>,
    /// The server's address, for error messages.
    pub admin: String,
    /// The [`RecordKind::PATH`](crate::RecordKind::PATH) of the records.
    pub path: &'static str,
    pub feedback: Feedback,
}

/// The rows of one request, each as JSON.
#[derive(Default)]
pub(crate) struct Batch {
    rows: Vec<String>,
    bytes: usize,
}

impl Batch {
    /// Takes rows until the batch is full.
    pub(crate) fn fill(rows: &mut impl Iterator<Item = String>) -> Self {
        let mut batch = Self::default();
        while !batch.is_full()
            && let Some(row) = rows.next()
        {
            batch.push(row);
        }
        batch
    }

    pub(crate) fn push(&mut self, row: String) {
        self.bytes += row.len() + 1;
        self.rows.push(row);
    }

    pub(crate) fn rows(&self) -> &[String] {
        &self.rows
    }

    pub(crate) fn is_full(&self) -> bool {
        self.rows.len() >= ROWS_MAX || self.bytes >= ROW_BYTES_MAX
    }
}

impl BatchClient<'_> {
    pub(crate) fn dry_run(&mut self, batch: &Batch) -> Result<BatchReport, ServerError> {
        self.send(batch, r#""dry_run":true"#)
    }

    pub(crate) fn apply(&mut self, batch: &Batch) -> Result<BatchReport, ServerError> {
        self.send(batch, r#""dry_run":false"#)
    }

    /// Returns the reason why the server has no capacity for `growth`, or `None` if it fits.
    pub(crate) fn check_capacity(
        &mut self,
        growth: BatchGrowth,
    ) -> Result<Option<String>, ServerError> {
        // Even a full server accepts changes that add nothing.
        if growth == BatchGrowth::default() {
            return Ok(None);
        }
        let fields = format!(r#""dry_run":true,"room_for":{}"#, json!(growth));
        Ok(self.send(&Batch::default(), &fields)?.no_room)
    }

    /// Posts `batch`. `fields` holds the other members of the request object, as JSON.
    fn send(&mut self, batch: &Batch, fields: &str) -> Result<BatchReport, ServerError> {
        let body = format!(r#"{{{fields},"rows":[{}]}}"#, batch.rows.join(","));
        let report: BatchReport = self.request(&format!("{}/batch", self.path), Some(&body))?;
        if report.rows.len() != batch.rows.len() {
            return Err(ServerError::RowCountMismatch { admin: self.admin.clone() });
        }
        Ok(report)
    }

    fn request<T: DeserializeOwned>(
        &mut self,
        path: &str,
        json: Option<&str>,
    ) -> Result<T, ServerError> {
        serde_json::from_str(&(self.transport)(path, json)?).map_err(|error| {
            let reason = format!("cannot read the response: {error}");
            ServerError::Refused { admin: self.admin.clone(), reason }
        })
    }

    /// Calls `visit` for each page. `visit` returns the cursor of the next page, or `None` to stop.
    ///
    /// Filter values are not URL-encoded, so they must be names from the policy.
    pub(crate) fn list<T: DeserializeOwned>(
        &mut self,
        filters: &[(&str, Option<&str>)],
        mut visit: impl FnMut(T) -> Option<String>,
    ) -> Result<(), ServerError> {
        let mut after = None;
        loop {
            let mut path = format!("{}?limit={ROWS_MAX}", self.path);
            for (name, value) in filters.iter().chain(&[("after", after.as_deref())]) {
                if let Some(value) = value {
                    path += &format!("&{name}={value}");
                }
            }
            after = visit(self.request(&path, None)?);
            if after.is_none() {
                return Ok(());
            }
        }
    }
}
