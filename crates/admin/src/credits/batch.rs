//! Many grants in one request, for `credits import`. A batch with a wrong row changes nothing, and
//! a dry run says what each row would do.

use std::ops::Range;
use std::sync::Arc;

use tollkeeper_engine::billing::credits::Order;
use tollkeeper_frontends::Access;
use tollkeeper_frontends::http::json::needed;
use tollkeeper_frontends::http::request::HttpRequest;
use tollkeeper_frontends::http::response::{HttpError, HttpResult, respond_json};
use tollkeeper_service::{LoadedPolicy, NotSaved, Rehearsal, Service};

use crate::AdminPort;
use crate::batches::{
    Batch, ROOM_BYTES_MAX, key_attributes, off_thread, origin, parse_batch, refuse_wrong_row, short,
};
use crate::bodies::{BatchGrowth, BatchReport, CreditRow, Effect, RowOutcome};

use super::{find_limit, new_grant, warning_of};

pub(crate) async fn batch(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let body = request.body.clone();
    let Batch { rows, dry_run, room_for } =
        off_thread(move || parse_batch::<CreditRow>(&body)).await??;
    port.service.orders().catch_up().await?;
    let service = Arc::clone(&port.service);
    let access = Arc::clone(&request.access);
    let (orders, mut report) = off_thread(move || check(&service, &access, &rows)).await?;
    port.service.orders().check_for_members(&orders)?;

    // An import does not send what is unchanged, so that must be on disk.
    if port.service.change_queue().is_failing()
        && report.rows.iter().any(|row| row.effect == Effect::Unchanged)
    {
        return Err(NotSaved.into());
    }

    if !dry_run {
        refuse_wrong_row(&report.rows)?;
        port.service.orders().admit(report.growth.bytes)?;
        // Another client may have taken an id since the check.
        for outcome in port.service.orders().place(request.author(), orders).await? {
            outcome?;
        }
    }

    if let Some(row) = report.rows.iter_mut().find(|row| row.warning.is_none()) {
        row.warning = port.service.snapshots().storage_warning().map(str::to_owned);
    }

    let no_room = room_for
        .and_then(|growth| port.service.orders().admit(growth.bytes.min(ROOM_BYTES_MAX)).err());
    report.no_room = no_room.map(|error| HttpError::from(error).report.message);
    off_thread(move || respond_json(&report)).await
}

/// The orders of rows, and what they would do.
fn check(service: &Service, access: &Access, rows: &[CreditRow]) -> (Vec<Order>, BatchReport) {
    let loaded = service.loaded_arc();
    let mut orders: Vec<Order> = Vec::new();
    let mut ranges = Vec::new();
    for row in rows {
        let first = orders.len();
        let added = add_orders(service, &loaded, access, row, &mut orders);
        ranges.push(added.map(|()| first..orders.len()));
    }

    let now = service.credits_time();
    let rehearsal = service.orders().rehearse(&orders);
    let mut report = BatchReport {
        rows: Vec::new(),
        growth: BatchGrowth { bytes: rehearsal.bytes, ..BatchGrowth::default() },
        no_room: None,
        attributes: Default::default(),
        account_attributes: Default::default(),
        origin: origin(&loaded.policy),
    };
    for (row, range) in rows.iter().zip(ranges) {
        let outcome = range.and_then(|range| outcome_of(row, &orders, &rehearsal, range, now));
        report.rows.push(outcome.unwrap_or_else(|error| RowOutcome {
            error: Some(short(error.report.message)),
            ..RowOutcome::of(Effect::Wrong)
        }));
    }

    for prepaid in loaded.policy.prepaid_limits().filter(|prepaid| access.may_use(prepaid.api)) {
        let mut names = key_attributes(prepaid.api);
        names.extend(prepaid.api.identities().map(str::to_owned));
        report.attributes.insert(prepaid.api.api().to_owned(), names);
    }
    (orders, report)
}

/// Adds the grant of a row, its revocation, or both.
fn add_orders(
    service: &Service,
    loaded: &LoadedPolicy,
    access: &Access,
    row: &CreditRow,
    orders: &mut Vec<Order>,
) -> Result<(), HttpError> {
    let prepaid = find_limit(&loaded.policy, access, row)?;
    let id = needed("id", row.id.clone())?;
    let is_revoked = row.revoked == Some(true);
    let revokes = is_revoked || row.refunded.is_some();
    let has_grant = row.amount.is_some() || row.debt.is_some() || !revokes;
    let grant = has_grant.then(|| new_grant(service, loaded, prepaid, row)).transpose()?;

    // The refunded part goes first, so that it never pays.
    if let Some(refunded) = row.refunded {
        let series = prepaid.limit.series();
        orders.push(Order::RevokePart { series, id: id.as_str().into(), refunded });
    }
    orders.extend(grant.map(Order::Grant));
    if is_revoked {
        orders.push(Order::Revoke(prepaid.limit.series(), id.into()));
    }
    Ok(())
}

/// What a row does, whose orders are at `range`.
fn outcome_of(
    row: &CreditRow,
    orders: &[Order],
    rehearsal: &Rehearsal,
    range: Range<usize>,
    now: u32,
) -> Result<RowOutcome, HttpError> {
    let names = [&row.api, &row.limit, &row.id].map(|name| name.as_deref().unwrap_or_default());
    let mut outcome = RowOutcome { id: Some(names.join(".")), ..RowOutcome::of(Effect::Unchanged) };
    if rehearsal.are_new[range.start] {
        outcome.effect = Effect::Added;
    } else if rehearsal.are_changes[range.clone()].contains(&true) {
        outcome.effect = Effect::Changed;
    }

    for (order, ordered) in orders[range.clone()].iter().zip(&rehearsal.outcomes[range]) {
        let ordered = (*ordered)?;
        if let Order::Grant(grant) = order {
            outcome.warning = warning_of(grant, ordered, now).map(str::to_owned);
        }
    }
    Ok(outcome)
}
