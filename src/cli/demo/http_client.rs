//! A blocking HTTP client for the demo's nodes. Unlike `AdminClient`, it reuses connections, and
//! takes no token or certificate from the environment.

use std::net::SocketAddr;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde_json::Value;

use super::error::CallError;

pub(super) struct HttpClient(ureq::Agent);

impl HttpClient {
    pub(super) fn new(timeout: Duration) -> Self {
        let config = ureq::Agent::config_builder()
            .timeout_connect(Some(timeout))
            .timeout_recv_response(Some(timeout))
            .timeout_recv_body(Some(timeout))
            .proxy(None)
            .http_status_as_error(false);
        Self(config.build().into())
    }

    /// Queries a health endpoint such as `/readyz`, and succeeds if the status is 2xx.
    pub(super) fn probe(&self, address: SocketAddr, path: &str) -> Result<(), CallError> {
        read_body(self.0.get(format!("http://{address}{path}")).call()?).map(drop)
    }

    pub(super) fn post<T: DeserializeOwned>(
        &self,
        address: SocketAddr,
        path: &str,
        body: &Value,
    ) -> Result<T, CallError> {
        let request = self.0.post(format!("http://{address}{path}"));
        let response = request.content_type("application/json").send(body.to_string())?;
        Ok(serde_json::from_str(&read_body(response)?)?)
    }
}

fn read_body(mut response: ureq::http::Response<ureq::Body>) -> Result<String, CallError> {
    let body = response.body_mut().read_to_string()?;
    if !response.status().is_success() {
        return Err(CallError::Refused { status: response.status().as_u16(), body });
    }
    Ok(body)
}
