//! Handlers for `/v1/policy`, which read and replace the active policy, and list the earlier ones.

use hyper::StatusCode;
use tollkeeper_engine::batch::SubmitError;
use tollkeeper_engine::time::UtcTime;
use tollkeeper_frontends::http::request::HttpRequest;
use tollkeeper_frontends::http::response::{HttpError, HttpResult, respond_json};
use tollkeeper_policy::{ChangeResult, format_time, version_text};
use tollkeeper_service::observe::activity::{ClusterResult, OutcomeComparison};
use tollkeeper_service::operator::{printable_label, shorten_label};
use tollkeeper_service::{Author, PolicyMetadata, PolicySubmission, StoredPolicy, in_doubt_text};

use super::AdminPort;
use super::bodies::{
    ApplyPolicyRequest, PolicyApplied, PolicyFile, PolicyFiles, PolicyHistoryEntry,
    PolicyHistoryReport, PolicyOutcomesReport, PolicyTrafficReport,
};
use super::changes::change_response;
use super::cluster::refusal_error;
use super::input::{deserialize, invalid_request};

/// A longer `who` is truncated.
const WHO_BYTES_MAX: usize = 128;

/// Responds with the active policy, or with the stored policy that `?sequence=` selects.
pub(super) async fn policy(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let Some(sequence) = request.parameter("sequence") else {
        let loaded = port.service.loaded();
        return Ok(respond_json(&policy_files(&loaded.origin, loaded.policy.sources())));
    };
    let sequence = str::from_utf8(&sequence).ok().and_then(|text| text.parse::<u64>().ok());
    let sequence = sequence.ok_or_else(|| invalid_request("`sequence` must be a whole number"))?;

    let history = port.service.policies().history();
    let Some(stored) = history.entries().find(|stored| stored.sequence == sequence) else {
        let message = format!("the history has no policy number {sequence}");
        return Err(HttpError::new(StatusCode::NOT_FOUND, "NOT_FOUND", message));
    };
    Ok(respond_json(&policy_files(&stored.origin, &stored.texts)))
}

fn policy_files(origin: &str, texts: &[(String, String)]) -> PolicyFiles {
    let files = texts.iter().cloned().map(|(name, text)| PolicyFile { name, text });
    PolicyFiles { origin: origin.to_owned(), files: files.collect() }
}

pub(super) async fn history(port: &AdminPort, _: HttpRequest) -> HttpResult {
    let entry = |stored: &StoredPolicy| PolicyHistoryEntry {
        sequence: stored.sequence,
        version: version_text(stored.version),
        author: Some(stored.author.clone()).filter(|author| !author.is_empty()),
        applied_at: stored.applied_at_nanos.map(UtcTime::from_nanos).map(format_time),
        origin: shorten_label(&stored.origin).into_owned(),
        watch: stored.watch,
    };
    let policies = port.service.policies().history().entries().rev().map(entry).collect();
    Ok(respond_json(&PolicyHistoryReport { policies, disabled: None }))
}

pub(super) async fn traffic(port: &AdminPort, _: HttpRequest) -> HttpResult {
    let ClusterResult { value, unresponsive } = port.service.cluster_query().policy_traffic().await;
    let sequence = port.service.policies().history().sequence();
    Ok(respond_json(&PolicyTrafficReport { sequence, nodes: value, unresponsive }))
}

/// Responds with the outcomes of requests before and after the last policy change. Only the API that
/// `?api=` names is reported by limit.
pub(super) async fn outcomes(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let api = request.parameter("api").unwrap_or_default();
    let api = str::from_utf8(&api).map_err(|_| invalid_request("`api` must be UTF-8"))?;
    let history = port.service.policies().history();
    let mut versions = history.entries().rev().map(|stored| stored.version);
    let (version, previous) = (versions.next().unwrap_or_default(), versions.next());

    let ClusterResult { value: OutcomeComparison { before, after }, unresponsive } =
        port.service.cluster_query().policy_outcomes(api, version, previous).await;
    // Read again, so that a caller notices a change that has made the outcomes incomplete.
    let history = port.service.policies().history();
    let sequence = history.sequence();
    let version = version_text(version);
    Ok(respond_json(&PolicyOutcomesReport { sequence, version, before, after, unresponsive }))
}

pub(super) async fn set_policy(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let ApplyPolicyRequest { origin, files, who, replaces, delete_now, watch } =
        deserialize(&request)?;
    let texts = files.into_iter().map(|file| (file.name, file.text)).collect();
    let author = author_text(&request.author(), who.as_deref().unwrap_or_default());
    let metadata = PolicyMetadata { author, replaces, delete_now, watch };
    let submission =
        PolicySubmission { origin: shorten_label(&origin).into_owned(), texts, metadata };
    let watch = watch.map(|watch| format!(", watch {}", watch.name())).unwrap_or_default();
    let origin = printable_label(&origin) + &watch;

    let origin = if delete_now { format!("{origin}, with --delete-now") } else { origin };
    let before = version_text(port.service.loaded().policy.version());
    let log = |after| request.audit(&port.service, "policy".to_owned(), before, after);
    let applied = port.service.policies().apply(submission)?.await;
    match &applied {
        Ok(Ok(ChangeResult::Policy(after))) => {
            log(format!("{} from {origin}", version_text(*after)));
        }
        Err(SubmitError::UnknownOutcome) => log(in_doubt_text(&format!("another from {origin}"))),
        _ => {}
    }

    let applied = applied?.map_err(|error| refusal_error(error.to_string()))?;
    let ChangeResult::Policy(version) = applied else { return Ok(change_response(applied)) };
    let history = port.service.policies().history();
    let stored = history.entries().rfind(|stored| stored.version == version);
    Ok(respond_json(&PolicyApplied {
        version: version_text(version),
        sequence: stored.filter(|_| history.has_recorded_changes()).map(|stored| stored.sequence),
        warning: port.service.snapshots().storage_warning().map(str::to_owned),
        warnings: port.service.sampler().forward_auth_warnings(),
    }))
}

/// Formats an author as `ada (ops at 10.0.0.1)`. The server cannot verify `who`, so the text always
/// has the principal and the address.
fn author_text(author: &Author, who: &str) -> String {
    let client = format!("{} at {}", author.principal, author.address);
    match &who[..who.floor_char_boundary(WHO_BYTES_MAX)] {
        "" => client,
        who => format!("{who} ({client})"),
    }
}
