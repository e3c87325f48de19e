//! Handlers for `/v1/policy`, which read and replace the active policy.

use tollkeeper_engine::batch::SubmitError;
use tollkeeper_frontends::http::request::HttpRequest;
use tollkeeper_frontends::http::response::{HttpResult, respond_json};
use tollkeeper_policy::{ChangeResult, version_text};
use tollkeeper_service::in_doubt_text;

use super::AdminPort;
use super::bodies::{PolicyApplied, PolicyFile, PolicyFiles};
use super::changes::change_response;
use super::cluster::refusal_error;
use super::input::deserialize;

pub(super) async fn policy(port: &AdminPort, _: HttpRequest) -> HttpResult {
    let loaded = port.service.loaded();
    let files =
        loaded.policy.sources().iter().cloned().map(|(name, text)| PolicyFile { name, text });
    Ok(respond_json(&PolicyFiles { origin: loaded.origin.clone(), files: files.collect() }))
}

pub(super) async fn set_policy(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let PolicyFiles { origin, files } = deserialize(&request)?;
    let texts = files.into_iter().map(|file| (file.name, file.text)).collect();
    let before = version_text(port.service.loaded().policy.version());
    let log = |after| request.audit(&port.service, "policy".to_owned(), before, after);
    let applied = port.service.policies().apply(origin.clone(), texts)?.await;
    match &applied {
        Ok(Ok(ChangeResult::Policy(after))) => {
            log(format!("{} from {origin}", version_text(*after)));
        }
        Err(SubmitError::UnknownOutcome) => log(in_doubt_text(&format!("another from {origin}"))),
        _ => {}
    }

    let applied = applied?.map_err(|error| refusal_error(error.to_string()))?;
    let ChangeResult::Policy(version) = applied else { return Ok(change_response(applied)) };
    let warning = port.service.snapshots().storage_warning().map(str::to_owned);
    let warnings = port.service.sampler().forward_auth_warnings();
    Ok(respond_json(&PolicyApplied { version: version_text(version), warning, warnings }))
}
