//! Persists the policy history, as a JSON array of its entries.
//!
//! Every snapshot contains the history. A standalone node does not read its policy from snapshots,
//! so that node also keeps the history in a file, which older releases ignore. Serving does not
//! depend on the file, so a failure to read or write it is only logged.

use std::path::Path;
use std::{fs, io};

use tollkeeper_platform::clock;
use tollkeeper_platform::logging;
use tollkeeper_service::{PolicyHistory, PolicyMetadata, Service};

use crate::policy_sources::PolicySources;
use crate::small_file;

const FILE_NAME: &str = "policy-history";

pub(crate) fn encode(history: &PolicyHistory) -> String {
    // Cannot fail, because an entry has only numbers and strings.
    serde_json::to_string(&Vec::from_iter(history.entries())).unwrap_or_default()
}

/// Returns `None` if `json` is corrupt.
pub(crate) fn decode(json: &[u8]) -> Option<PolicyHistory> {
    PolicyHistory::from_entries(serde_json::from_slice(json).ok()?)
}

/// Durably replaces the file in the data directory `data`.
pub(crate) fn write(data: &Path, history: &PolicyHistory) -> io::Result<()> {
    let path = data.join(FILE_NAME);
    small_file::replace(&path, encode(history).as_bytes())?;
    small_file::sync_parent(&path)
}

/// Loads a standalone node's history at startup. Also records the active policy, which may have
/// changed while the node was stopped or ran an older release.
pub(crate) fn restore(data: Option<&Path>, service: &Service) {
    if let Some(path) = data.map(|data| data.join(FILE_NAME)) {
        let corrupt = || io::Error::other("the file is corrupt");
        match fs::read(&path).and_then(|json| decode(&json).ok_or_else(corrupt)) {
            Ok(history) => service.policies().set_history(history),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => logging::warn!(
                file = path.display().to_string(),
                error = error.to_string(),
                "cannot read the policy history; starting a new one"
            ),
        }
    }
    record_active(data, service, PolicyMetadata::default());
}

/// Appends a standalone node's active policy to the history. The caller must serialize policy
/// changes.
pub(crate) fn record_active(data: Option<&Path>, service: &Service, metadata: PolicyMetadata) {
    let submission = PolicySources::from_loaded(&service.loaded()).into_submission(metadata);
    let mut history = service.policies().history();
    if history.record(submission, Some(clock::wall_now().as_nanos())) {
        publish(data, service, &history);
    }
}

/// Replaces and saves a standalone node's history. The caller must serialize policy changes.
pub(crate) fn publish(data: Option<&Path>, service: &Service, history: &PolicyHistory) {
    service.policies().set_history(history.clone());
    if let Some(Err(error)) = data.map(|data| write(data, history)) {
        logging::warn!(
            error = error.to_string(),
            "cannot save the policy history; a restart may lose its latest entries"
        );
    }
}
