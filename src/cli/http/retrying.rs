//! Many requests to the admin address on one connection, each of which is safe to send again.

use std::thread::sleep;
use std::time::Duration;

use serde::de::DeserializeOwned;
use ureq::http::StatusCode;

use super::{AdminClient, AdminError, Response, parse, read_body};

/// Longest wait for a server that shows no sign of life.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The pauses before a request is sent again, in milliseconds. Together they outlast an election.
const BACKOFF_MILLIS: [u64; 7] = [0, 100, 200, 400, 800, 1500, 2000];

/// A client that keeps its connection open, and sends a request again after a temporary error.
pub(in crate::cli) struct RetryingClient<'n> {
    node: &'n AdminClient,
    agent: ureq::Agent,
    /// Read once, because its file may be a pipe.
    token: Option<String>,
    /// Whether the server has ever answered. Until it has, a failed connection means a wrong
    /// address, and is not tried again.
    has_responded: bool,
}

impl<'n> RetryingClient<'n> {
    pub(in crate::cli) fn new(node: &'n AdminClient) -> Result<Self, AdminError> {
        let token = node.token.read().map_err(|error| AdminError::Refused(error.to_string()))?;
        Ok(Self { node, agent: node.agent(IDLE_TIMEOUT)?, token, has_responded: false })
    }

    /// Sends a POST request with this JSON, or a GET request without any. Tries again if the
    /// connection ends or the cluster has no leader.
    pub(in crate::cli) fn request<T: DeserializeOwned>(
        &mut self,
        path: &str,
        json: Option<&str>,
    ) -> Result<T, AdminError> {
        let mut pauses = BACKOFF_MILLIS.into_iter();
        loop {
            let response = self.send_once(path, json);
            let status = response.as_ref().ok().map(|response| response.status());
            let answer = read_body(response, IDLE_TIMEOUT);

            let is_temporary = status == Some(StatusCode::SERVICE_UNAVAILABLE)
                || (self.has_responded && matches!(answer, Err(AdminError::Unreachable(_))));
            match pauses.next().filter(|_| is_temporary) {
                Some(pause) => sleep(Duration::from_millis(pause)),
                None => {
                    self.has_responded = true;
                    return Ok(parse(answer?)?.0);
                }
            }
        }
    }

    fn send_once(&self, path: &str, json: Option<&str>) -> Response {
        let mut request = ureq::http::Request::builder().uri(self.node.url(path));
        if let Some(token) = &self.token {
            request = request.header("authorization", format!("Bearer {token}"));
        }

        match json {
            None => self.agent.run(request.body(())?),
            Some(json) => {
                let request = request.method("POST").header("content-type", "application/json");
                self.agent.run(request.body(json)?)
            }
        }
    }
}
