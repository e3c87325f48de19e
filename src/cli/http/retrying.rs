//! An admin API client for bulk commands, which reuses its connection and retries transient
//! failures.

use std::thread::sleep;
use std::time::Duration;

use ureq::http::StatusCode;

use super::{AdminClient, AdminError, Response, read_body};

const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The delay before each retry. The sum is longer than an election.
const BACKOFF_MILLIS: [u64; 7] = [0, 100, 200, 400, 800, 1500, 2000];

pub(in crate::cli) struct RetryingClient<'n> {
    node: &'n AdminClient,
    agent: ureq::Agent,
    /// Read only once, because the token file may be a pipe.
    token: Option<String>,
    /// Connection errors are retried only after a first response, so that a wrong address fails at
    /// once.
    has_responded: bool,
}

impl<'n> RetryingClient<'n> {
    pub(in crate::cli) fn new(node: &'n AdminClient) -> Result<Self, AdminError> {
        let token = node.token.read().map_err(|error| AdminError::Refused(error.to_string()))?;
        Ok(Self { node, agent: node.connect(IDLE_TIMEOUT)?, token, has_responded: false })
    }

    /// Posts `json`, or sends a GET request if it is `None`. Retries if the connection fails or the
    /// cluster has no leader, so the request must be idempotent.
    pub(in crate::cli) fn request(
        &mut self,
        path: &str,
        json: Option<&str>,
    ) -> Result<String, AdminError> {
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
                    return answer;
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
