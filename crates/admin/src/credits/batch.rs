//! Bulk grants and revocations, for `credits import`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use tollkeeper_engine::billing::credits::{CreditChange, CreditChangeOutcome};
use tollkeeper_frontends::Access;
use tollkeeper_frontends::http::json::required;
use tollkeeper_frontends::http::request::HttpRequest;
use tollkeeper_frontends::http::response::{HttpError, HttpResult, respond_json};
use tollkeeper_service::{CreditDryRun, LoadedPolicy, NotSaved, Service};

use crate::AdminPort;
use crate::batches::{
    Batch, GROWTH_BYTES_MAX, key_attributes, parse_batch, reject_invalid_rows, run_blocking,
    seed_fingerprint, truncate_message,
};
use crate::bodies::{BatchGrowth, BatchReport, CreditRow, Effect, RowOutcome};

use super::{find_limit, grant_warning, new_grant};

/// Validates all rows and, unless the request is a dry run, applies them. One invalid row rejects
/// the batch.
pub(crate) async fn batch(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let body = request.body.clone();
    let Batch { rows, dry_run, room_for } =
        run_blocking(move || parse_batch::<CreditRow>(&body)).await??;
    port.service.credit_submitter().read_barrier().await?;
    let service = Arc::clone(&port.service);
    let access = Arc::clone(&request.access);
    let (credit_changes, mut report) =
        run_blocking(move || dry_run_rows(&service, &access, &rows)).await?;

    // An import skips the rows that are reported as unchanged, so their state must be on disk.
    if port.service.change_queue().is_failing()
        && report.rows.iter().any(|row| row.effect == Effect::Unchanged)
    {
        return Err(NotSaved.into());
    }

    if !dry_run {
        reject_invalid_rows(&report.rows)?;
        port.service.credit_submitter().admit(report.growth.bytes)?;
        // Another client may have taken an id since the dry run.
        for outcome in
            port.service.credit_submitter().submit(request.author(), credit_changes).await?
        {
            outcome?;
        }
    }

    if let Some(row) = report.rows.iter_mut().find(|row| row.warning.is_none()) {
        row.warning = port.service.snapshots().storage_warning().map(str::to_owned);
    }

    let capacity_error = room_for.and_then(|growth| {
        port.service.credit_submitter().admit(growth.bytes.min(GROWTH_BYTES_MAX)).err()
    });
    report.no_room = capacity_error.map(|error| HttpError::from(error).report.message);
    run_blocking(move || respond_json(&report)).await
}

/// Returns the changes that `rows` amount to, and a report of their effects.
fn dry_run_rows(
    service: &Service,
    access: &Access,
    rows: &[CreditRow],
) -> (Vec<CreditChange>, BatchReport) {
    let loaded = service.loaded_arc();
    let mut credit_changes: Vec<CreditChange> = Vec::new();
    let mut ranges = Vec::new();
    for row in rows {
        let first = credit_changes.len();
        let added = add_credit_changes(service, &loaded, access, row, &mut credit_changes);
        ranges.push(added.map(|()| first..credit_changes.len()));
    }

    let now = service.credits_time();
    let simulation = service.credit_submitter().dry_run(&credit_changes);
    let mut report = BatchReport {
        rows: Vec::new(),
        growth: BatchGrowth { bytes: simulation.bytes, ..BatchGrowth::default() },
        no_room: None,
        attributes: Default::default(),
        account_attributes: Default::default(),
        anchor_attributes: Default::default(),
        origin: seed_fingerprint(&loaded.policy),
        unconfirmed: Vec::new(),
    };
    let debt_problems = find_debt_problems(service, &credit_changes, &simulation);
    for (row, range) in rows.iter().zip(ranges) {
        let outcome = range.and_then(|range| {
            let mut outcome = row_outcome(row, &credit_changes, &simulation, range.clone(), now)?;
            if let Some((_, problem)) = debt_problems.range(range).next() {
                let other = outcome.warning.map(|other| other + "; ").unwrap_or_default();
                outcome.warning = Some(format!("{other}{} {problem}", CreditRow::DEBT_WARNING));
            }
            Ok(outcome)
        });
        report.rows.push(outcome.unwrap_or_else(|error| RowOutcome {
            error: Some(truncate_message(error.report.message)),
            ..RowOutcome::from_effect(Effect::Wrong)
        }));
    }

    for prepaid in loaded.policy.prepaid_limits().filter(|prepaid| access.allows_api(prepaid.api)) {
        let mut names = key_attributes(prepaid.api);
        names.extend(prepaid.api.identities().map(str::to_owned));
        report.attributes.insert(prepaid.api.api().to_owned(), names);
    }
    (credit_changes, report)
}

/// Finds the grants whose debt is ignored or may be counted twice, and returns the reasons by index.
fn find_debt_problems(
    service: &Service,
    credit_changes: &[CreditChange],
    simulation: &CreditDryRun,
) -> BTreeMap<usize, &'static str> {
    let mut debtors = BTreeSet::new();
    let mut problems = BTreeMap::new();
    for (index, change) in credit_changes.iter().enumerate() {
        let CreditChange::Grant(grant) = change else { continue };
        if grant.debt == 0 && grant.used <= grant.amount {
            continue;
        }

        let known = service.state().credits().balance(grant.key).map(|known| known.debt());
        if matches!(simulation.outcomes[index], Ok(CreditChangeOutcome::Applied)) {
            // A balance without debt may have paid off the same debt from an earlier import.
            if !debtors.insert(grant.key) || known.is_some() {
                problems.insert(index, "added to a balance that may already include that debt");
            }
        } else if grant.debt > 0 && known != Some(grant.debt) && !debtors.contains(&grant.key) {
            problems.insert(index, "ignored, because the server already knows the grant's id");
        }
    }
    problems
}

/// Appends the one to three changes of `row`. Appends nothing on error.
fn add_credit_changes(
    service: &Service,
    loaded: &LoadedPolicy,
    access: &Access,
    row: &CreditRow,
    credit_changes: &mut Vec<CreditChange>,
) -> Result<(), HttpError> {
    let prepaid = find_limit(&loaded.policy, access, row)?;
    let id = required("id", row.id.clone())?;
    let is_revoked = row.revoked == Some(true);
    let revokes = is_revoked || row.refunded.is_some();
    let has_grant = row.amount.is_some() || row.debt.is_some() || !revokes;
    let grant = has_grant.then(|| new_grant(service, loaded, prepaid, row)).transpose()?;

    // The refund precedes the grant, so that the refunded units can never be spent.
    if let Some(refunded) = row.refunded {
        let series = prepaid.limit.series();
        credit_changes.push(CreditChange::RevokePart { series, id: id.as_str().into(), refunded });
    }
    credit_changes.extend(grant.map(CreditChange::Grant));
    if is_revoked {
        credit_changes.push(CreditChange::Revoke(prepaid.limit.series(), id.into()));
    }
    Ok(())
}

/// Combines the outcomes of the changes in `range`, which belong to `row`.
fn row_outcome(
    row: &CreditRow,
    credit_changes: &[CreditChange],
    simulation: &CreditDryRun,
    range: Range<usize>,
    now: u32,
) -> Result<RowOutcome, HttpError> {
    let names = [&row.api, &row.limit, &row.id].map(|name| name.as_deref().unwrap_or_default());
    let mut outcome =
        RowOutcome { id: Some(names.join(".")), ..RowOutcome::from_effect(Effect::Unchanged) };
    if simulation.are_new[range.start] {
        outcome.effect = Effect::Added;
    } else if simulation.are_changes[range.clone()].contains(&true) {
        outcome.effect = Effect::Changed;
    }

    for (change, change_outcome) in
        credit_changes[range.clone()].iter().zip(&simulation.outcomes[range])
    {
        let change_outcome = (*change_outcome)?;
        if let CreditChange::Grant(grant) = change {
            // A customer has the same hash in all limits with the same `per`.
            let customer = grant.series.subject_hash(grant.key);
            outcome.account_id = Some(format!("{:016x}.{customer:016x}", grant.series.0));
            outcome.warning = grant_warning(grant, change_outcome, now).map(str::to_owned);
        }
    }
    Ok(outcome)
}
