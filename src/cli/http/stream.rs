//! Requests to individual nodes, whose responses do not end.

use std::io::{BufRead, BufReader};

use serde::Serialize;
use serde_json::json;

use super::addresses::AdminAddresses;
use super::{AdminClient, AdminError, IDLE_TIMEOUT, read_body, request_error};

impl AdminClient {
    /// Returns the addresses in `--admin`, as `HOST:PORT`.
    pub(in crate::cli) fn listed_addresses(&self) -> Result<Vec<String>, AdminError> {
        self.check_schemes()?;
        Ok(self.admin.all().iter().map(|address| address.host_and_port.clone()).collect())
    }

    /// Returns a client for one node, with the same credentials.
    pub(in crate::cli) fn for_address(&self, host_and_port: &str) -> Self {
        Self { admin: AdminAddresses::single(host_and_port.to_owned()), ..self.clone() }
    }

    /// Posts `body` as JSON, and returns the response's body as it arrives.
    pub(in crate::cli) fn post_for_stream(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> Result<Box<dyn BufRead + Send>, AdminError> {
        let request = self.connect(IDLE_TIMEOUT)?.post(self.url(path));
        let request = self.authorize(request.header("content-type", "application/json"))?;
        let response = request.send(json!(body).to_string());
        let response = response.map_err(|error| request_error(error, IDLE_TIMEOUT))?;
        if !response.status().is_success() {
            return read_body(Ok(response), IDLE_TIMEOUT)
                .and_then(|text| Err(AdminError::Refused(text)));
        }
        Ok(Box::new(BufReader::new(response.into_body().into_reader())))
    }
}
