//! `POST /v1/policy/deletions`, which counts the usage totals that a policy would delete. The policy
//! is not applied.

use std::sync::Arc;

use tollkeeper_engine::billing::totals::{from_epoch_secs, to_epoch_secs};
use tollkeeper_engine::billing::totals_store::{DeletionTiming, PlannedDeletion};
use tollkeeper_engine::cold_sort::ColdSort;
use tollkeeper_engine::time::SECOND;
use tollkeeper_frontends::http::request::HttpRequest;
use tollkeeper_frontends::http::response::{HttpResult, respond_json};
use tollkeeper_policy::format_time;
use tollkeeper_service::Service;

use super::AdminPort;
use super::bodies::{Deletion, DeletionList, DeletionsQuery};
use super::cluster::refusal_error;
use super::input::deserialize;

pub(super) async fn deletions(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let query: DeletionsQuery = deserialize(&request)?;
    let service = Arc::clone(&port.service);
    port.compile_queue.run(move || list_deletions(&service, query)).await?
}

/// Compiles the policy and may scan all customers, so call it on a blocking thread.
fn list_deletions(service: &Service, query: DeletionsQuery) -> HttpResult {
    let texts: Vec<_> = query.files.into_iter().map(|file| (file.name, file.text)).collect();
    let compiled = service.memory().compile_policy(&texts);
    let policy = compiled.map_err(|errors| refusal_error(errors.to_string()))?;
    let keeps = policy.api_limits().filter_map(|(_, limit)| {
        let keep = limit.retention.configured_keep()?;
        Some((limit.series(), (keep.get() / SECOND) as u32))
    });

    let timing =
        if query.delete_now { DeletionTiming::Immediate } else { DeletionTiming::AfterGracePeriod };
    let totals = service.state().totals();
    let now = to_epoch_secs(service.now().calendar());
    let mut planned = totals.planned_deletions(&keeps.collect(), timing, now);
    planned
        .cold_sort_by_key(|deletion| (deletion.api.clone(), deletion.limit.clone(), deletion.at));
    let deletions = planned.into_iter().map(deletion_row).collect();
    Ok(respond_json(&DeletionList { deletions, has_grace_period: true }))
}

fn deletion_row(deletion: PlannedDeletion) -> Deletion {
    let PlannedDeletion { api, limit, at, window_ends, totals } = deletion;
    let format = |second| format_time(from_epoch_secs(second));
    Deletion { api, limit, totals, ended_before: format(window_ends.end), at: at.map(format) }
}
