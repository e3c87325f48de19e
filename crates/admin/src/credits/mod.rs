//! Handlers for prepaid credits: grants, revocations and statements.
//!
//! Grants and revocations are idempotent by grant id, so a payment webhook can retry them. Each
//! handler starts with a read barrier, so that it sees the changes acknowledged by any node.

mod batch;
mod statements;

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use tollkeeper_engine::batch::SubmitError;
use tollkeeper_engine::billing::credits::{CreditChange, CreditChangeOutcome, NewGrant};
use tollkeeper_engine::billing::totals::{SeriesId, to_epoch_secs};
use tollkeeper_frontends::Access;
use tollkeeper_frontends::http::json::{Fields, excerpt, invalid_field, required};
use tollkeeper_frontends::http::request::HttpRequest;
use tollkeeper_frontends::http::response::{HttpError, HttpResult, respond_json};
use tollkeeper_policy::{
    CustomerError, HASH, Permissions, Policy, PrepaidLimit, parse_hash, parse_time,
};
use tollkeeper_service::{Core, LoadedPolicy};

use super::AdminPort;
use super::batches::run_blocking;
use super::bodies::{BalancesDeleted, CreditBreakdown, CreditReceipt, CreditRow};
use super::input::{invalid_request, parse_key};

pub(super) use batch::batch;
pub(super) use statements::{StatementBuilder, list, show};

/// Checks wait during each step of a deletion. The deletion then pauses for this multiple of the
/// step's duration, so that checks catch up.
const STEP_PAUSE_FACTOR: u32 = 2;
const PAUSE_MAX: Duration = Duration::from_millis(100);

const EXPIRED_WARNING: &str =
    "the grant has already expired, so the customer gets no credits; check its expiry";
const VOID_WARNING: &str =
    "this id was revoked before the grant arrived, so the customer gets no credits";
const LARGE_REFUND_WARNING: &str =
    "`refunded` is more than the grant's amount; it counts units of credit, not money";

pub(super) async fn grant(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let row =
        parse_credit_row(&request, &["api", "limit", "key", "id", "amount", "expires", "reason"])?;
    port.service.credit_submitter().read_barrier().await?;
    let loaded = port.service.loaded_arc();
    let prepaid = find_limit(&loaded.policy, &request.access, &row)?;
    let new = new_grant(&port.service, &loaded, prepaid, &row)?;
    let change_outcome =
        submit_credit_change(port, &request, CreditChange::Grant(new.clone())).await?;

    let mut receipt = build_receipt(port, new.series, new.id.to_string()).await?;
    let balance = receipt.balance.unwrap_or_default();
    let (outcome, message) = match change_outcome {
        CreditChangeOutcome::Applied => {
            ("granted", format!("granted {}; the balance is {balance}", new.amount))
        }
        CreditChangeOutcome::Void => ("void", "the grant is void".to_owned()),
        _ => (
            "repeated",
            format!("this grant was already applied, so nothing changed; the balance is {balance}"),
        ),
    };
    if let Some(warning) = grant_warning(&new, change_outcome, port.service.credits_time()) {
        receipt.warning = Some(warning.to_owned());
    }
    Ok(respond_json(&CreditReceipt { outcome: outcome.to_owned(), message, ..receipt }))
}

pub(super) async fn revoke(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let row = parse_credit_row(&request, &["api", "limit", "id", "refunded"])?;
    port.service.credit_submitter().read_barrier().await?;
    let series = find_limit(&port.service.loaded().policy, &request.access, &row)?.limit.series();
    let id = required("id", row.id)?;
    let change = match row.refunded {
        Some(refunded) => CreditChange::RevokePart { series, id: id.as_str().into(), refunded },
        None => CreditChange::Revoke(series, id.as_str().into()),
    };
    let change_outcome = submit_credit_change(port, &request, change).await?;

    let mut receipt = build_receipt(port, series, id).await?;
    let balance = receipt.balance.unwrap_or_default();
    let CreditBreakdown { granted, used, revoked, reserved, .. } =
        receipt.grant.as_ref().map(|grant| grant.breakdown).unwrap_or_default();
    let stats = format!(
        "{revoked} of {granted} revoked, {used} used (including {reserved} reserved); the balance \
         is {balance}"
    );
    if row.refunded.is_some_and(|refunded| refunded > granted) {
        receipt.warning = Some(LARGE_REFUND_WARNING.to_owned());
    }

    let (outcome, message) = match change_outcome {
        CreditChangeOutcome::Applied => ("revoked", format!("revoked: {stats}")),
        CreditChangeOutcome::Replayed if row.refunded.is_some() => {
            ("repeated", format!("this amount was already revoked, so nothing changed: {stats}"))
        }
        CreditChangeOutcome::Replayed => {
            ("repeated", format!("this grant was already revoked, so nothing changed: {stats}"))
        }
        CreditChangeOutcome::Expired => ("expired", format!("the grant had expired: {stats}")),
        CreditChangeOutcome::UnknownId | CreditChangeOutcome::Void => {
            receipt.warning =
                Some("no credits were revoked; check the id and the limit".to_owned());
            let effect = if row.refunded.is_some() {
                "will be reduced by the refunded units"
            } else {
                "will be void"
            };
            ("unknown_id", format!("no grant has this id; a later grant with this id {effect}"))
        }
    };
    Ok(respond_json(&CreditReceipt { outcome: outcome.to_owned(), message, ..receipt }))
}

/// Deletes all balances of a prepaid limit in steps, so that a policy may remove the limit.
pub(super) async fn delete_balances(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let row = parse_credit_row(&request, &["api", "limit"])?;
    port.service.credit_submitter().read_barrier().await?;
    let series = find_limit(&port.service.loaded().policy, &request.access, &row)?.limit.series();
    let customers = port.service.state().credits().customers().get(&series).copied().unwrap_or(0);

    let service = Arc::clone(&port.service);
    let mut pause = Duration::ZERO;
    for change in run_blocking(move || service.credit_submitter().deletion_changes(series)).await? {
        sleep(pause).await;
        let began = port.service.uptime();
        submit_credit_change(port, &request, change).await?;
        let step = Duration::from_nanos(port.service.uptime().get().saturating_sub(began.get()));
        pause = (step * STEP_PAUSE_FACTOR).min(PAUSE_MAX);
    }
    Ok(respond_json(&BalancesDeleted { customers }))
}

/// Validates one change with a dry run, checks that it fits in memory, and submits it.
async fn submit_credit_change(
    port: &AdminPort,
    request: &HttpRequest,
    change: CreditChange,
) -> Result<CreditChangeOutcome, HttpError> {
    let credit_changes = vec![change];
    let simulation = port.service.credit_submitter().dry_run(&credit_changes);
    for outcome in simulation.outcomes {
        outcome?;
    }

    port.service.credit_submitter().admit(simulation.bytes)?;
    let mut outcomes =
        port.service.credit_submitter().submit(request.author(), credit_changes).await?;
    Ok(outcomes.pop().ok_or(SubmitError::UnknownOutcome)??)
}

/// Returns a receipt for the grant `id`. The caller fills in `outcome` and `message`.
async fn build_receipt(
    port: &AdminPort,
    series: SeriesId,
    id: String,
) -> Result<CreditReceipt, HttpError> {
    let service = Arc::clone(&port.service);
    let (grant, balance) =
        run_blocking(move || statements::find_grant(&service, series, &id)).await?.unzip();
    Ok(CreditReceipt {
        outcome: String::new(),
        message: String::new(),
        warning: port.service.snapshots().storage_warning().map(str::to_owned),
        balance,
        grant,
    })
}

/// Returns a warning if the grant was accepted but gives the customer nothing.
fn grant_warning(grant: &NewGrant, outcome: CreditChangeOutcome, now: u32) -> Option<&'static str> {
    match outcome {
        CreditChangeOutcome::Void => Some(VOID_WARNING),
        CreditChangeOutcome::Applied
            if grant.expires_at.is_some_and(|expires_at| expires_at <= now) =>
        {
            Some(EXPIRED_WARNING)
        }
        _ => None,
    }
}

fn parse_credit_row(request: &HttpRequest, allowed: &[&str]) -> Result<CreditRow, HttpError> {
    let mut fields = Fields::parse(&request.body)?.reject_unknown(allowed)?;
    // Read before nulls are dropped: a null `refunded` must not turn into a full revocation.
    let refunded = take_units(&mut fields, "refunded")?;
    fields.0.retain(|_, value| !value.is_null());

    Ok(CreditRow {
        api: fields.take_text("api")?,
        limit: fields.take_text("limit")?,
        key: fields.take("key"),
        id: fields.take_text("id")?,
        amount: take_units(&mut fields, "amount")?,
        refunded,
        expires: fields.take_text("expires")?,
        reason: fields.take_text("reason")?,
        ..CreditRow::default()
    })
}

fn take_units(fields: &mut Fields, name: &str) -> Result<Option<u64>, HttpError> {
    let Some(found) = fields.take(name) else { return Ok(None) };
    found.as_u64().map(Some).ok_or_else(|| invalid_field(name, &found, "a positive whole number"))
}

/// Returns the prepaid limit that `row` names, and checks the caller's permission for its API.
fn find_limit<'p>(
    policy: &'p Policy,
    access: &Access,
    row: &CreditRow,
) -> Result<PrepaidLimit<'p>, HttpError> {
    let api = required("api", row.api.clone())?;
    let name = required("limit", row.limit.clone())?;
    if let Some(handle) = policy.find_handle(&api, None) {
        access.check(Permissions::CREDITS, handle)?;
    }

    let found = policy
        .prepaid_limits()
        .find(|prepaid| prepaid.api.api() == api && prepaid.limit.is_named(&name));
    found.ok_or_else(|| unknown_limit_error(policy, access, &format!("{api}.{name}")))
}

fn unknown_limit_error(policy: &Policy, access: &Access, title: &str) -> HttpError {
    let usable = policy.prepaid_limits().filter(|prepaid| access.allows_api(prepaid.api));
    let titles: Vec<String> = usable.map(|prepaid| prepaid.qualified_name()).collect();
    let help = if titles.is_empty() {
        "set `prepaid = true` on a limit".to_owned()
    } else {
        format!("choose from {}", titles.join(", "))
    };
    invalid_request(format!("there is no prepaid limit `{}`; {help}", excerpt(title)))
}

/// Returns the attributes in `key`. A limit without `per` has a single balance, whose key is `"*"`.
fn customer_attributes(row: &CreditRow) -> Result<Vec<(String, String)>, HttpError> {
    let attributes = parse_key(row.key.clone()).map_err(|_| {
        invalid_request("field `key` must be an object of strings that names the customer")
    })?;
    Ok(attributes.unwrap_or_default())
}

/// Returns the hash, if the customer is given by hash instead of by attributes.
fn customer_hash(attributes: &[(String, String)]) -> Result<Option<u64>, HttpError> {
    match attributes {
        [(name, hash)] if name == HASH => {
            parse_hash(hash.as_bytes()).map(Some).map_err(invalid_request)
        }
        _ => Ok(None),
    }
}

fn new_grant(
    core: &Core,
    loaded: &LoadedPolicy,
    prepaid: PrepaidLimit<'_>,
    row: &CreditRow,
) -> Result<NewGrant, HttpError> {
    let series = prepaid.limit.series();
    let id = required("id", row.id.clone())?;
    let attributes = customer_attributes(row)?;
    let (key, name) = match customer_hash(&attributes)? {
        None => prepaid.resolve_customer(attributes, &loaded.identities)?,
        // An export uses the hash if the customer's attributes are not stored. A hash suffices to
        // repeat an existing grant, but not to make a new one.
        Some(hash) => {
            let owner = core.state().credits().find(series, &id).map(|(key, _)| key);
            let owner = owner.filter(|key| series.subject_hash(*key) == hash);
            (owner.ok_or(CustomerError::Hash)?, Box::default())
        }
    };

    Ok(NewGrant {
        series,
        key,
        name,
        id: id.into(),
        amount: row.amount.ok_or_else(|| invalid_request("field `amount` is missing"))?,
        used: row.used.unwrap_or(0),
        debt: row.debt.unwrap_or(0),
        expires_at: row.expires.as_deref().map(parse_expiry).transpose()?,
        reason: row.reason.as_deref().unwrap_or_default().into(),
    })
}

/// Parses an expiry into Unix seconds.
fn parse_expiry(text: &str) -> Result<u32, HttpError> {
    // Files use `u32::MAX` to mean that a grant never expires.
    parse_time(text).map(to_epoch_secs).filter(|second| *second < u32::MAX).ok_or_else(|| {
        let text = excerpt(text);
        invalid_request(format!(
            "`expires` must be a date or a time before 2106, such as 2028-01-01 or \
             2028-01-01T12:00:00Z, but is `{text}`"
        ))
    })
}
