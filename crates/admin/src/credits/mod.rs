//! Prepaid credits: single grants and revocations here, many at once in `batch.rs`, and what
//! customers have in `statements.rs`. Each route first catches up with the cluster, so it sees all
//! that was answered.

mod batch;
mod statements;

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use tollkeeper_engine::billing::credits::{NewGrant, Order, Ordered};
use tollkeeper_engine::billing::totals::{SeriesId, seconds_of};
use tollkeeper_engine::group::Undecided;
use tollkeeper_frontends::Access;
use tollkeeper_frontends::http::json::{Fields, excerpt, needed, wrong_field};
use tollkeeper_frontends::http::request::HttpRequest;
use tollkeeper_frontends::http::response::{HttpError, HttpResult, respond_json};
use tollkeeper_policy::{
    CustomerError, HASH, Policy, PrepaidLimit, Rights, parse_hash, parse_time,
};
use tollkeeper_service::{Core, LoadedPolicy};

use super::AdminPort;
use super::batches::off_thread;
use super::bodies::{CreditBreakdown, CreditReceipt, CreditRow, CreditsGivenUp};
use super::input::{key, wrong};

pub(super) use batch::batch;
pub(super) use statements::{Bookkeeper, list, show};

/// Checks wait while balances are given up. So after each step they get the log for this many times
/// as long, and catch up.
const PAUSES_PER_STEP: u32 = 2;
const PAUSE_MAX: Duration = Duration::from_millis(100);

const EXPIRED_WARNING: &str =
    "the grant has expired already, so the customer gets nothing; check its expiry";
const VOID_WARNING: &str =
    "this id was revoked before its grant came, so the customer gets nothing";
const LARGE_REFUND_WARNING: &str =
    "`refunded` is more than the grant's amount; it counts units of credit, not money";

pub(super) async fn grant(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let row = read(&request, &["api", "limit", "key", "id", "amount", "expires", "reason"])?;
    port.service.orders().catch_up().await?;
    let loaded = port.service.loaded_arc();
    let prepaid = find_limit(&loaded.policy, &request.access, &row)?;
    let new = new_grant(&port.service, &loaded, prepaid, &row)?;
    let ordered = place_order(port, &request, Order::Grant(new.clone())).await?;

    let mut receipt = receipt_of(port, new.series, new.id.to_string()).await?;
    let balance = receipt.balance.unwrap_or_default();
    let (outcome, message) = match ordered {
        Ordered::Done => ("granted", format!("granted {}; the balance is {balance}", new.amount)),
        Ordered::Void => ("void", "the grant is void".to_owned()),
        _ => (
            "repeated",
            format!("this grant was made before, so nothing has changed; the balance is {balance}"),
        ),
    };
    if let Some(warning) = warning_of(&new, ordered, port.service.credits_time()) {
        receipt.warning = Some(warning.to_owned());
    }
    Ok(respond_json(&CreditReceipt { outcome: outcome.to_owned(), message, ..receipt }))
}

pub(super) async fn revoke(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let row = read(&request, &["api", "limit", "id", "refunded"])?;
    port.service.orders().catch_up().await?;
    let series = find_limit(&port.service.loaded().policy, &request.access, &row)?.limit.series();
    let id = needed("id", row.id)?;
    let order = match row.refunded {
        Some(refunded) => Order::RevokePart { series, id: id.as_str().into(), refunded },
        None => Order::Revoke(series, id.as_str().into()),
    };
    let ordered = place_order(port, &request, order).await?;

    let mut receipt = receipt_of(port, series, id).await?;
    let balance = receipt.balance.unwrap_or_default();
    let CreditBreakdown { granted, used, revoked, reserved, .. } =
        receipt.grant.as_ref().map(|grant| grant.breakdown).unwrap_or_default();
    let stats = format!(
        "{revoked} of {granted} taken back, {used} used, {reserved} of those reserved; \
         the balance is {balance}"
    );
    if row.refunded.is_some_and(|refunded| refunded > granted) {
        receipt.warning = Some(LARGE_REFUND_WARNING.to_owned());
    }

    let (outcome, message) = match ordered {
        Ordered::Done => ("revoked", format!("revoked: {stats}")),
        Ordered::Repeated if row.refunded.is_some() => {
            ("repeated", format!("so much was revoked before, so nothing has changed: {stats}"))
        }
        Ordered::Repeated => {
            ("repeated", format!("this grant was revoked before, so nothing has changed: {stats}"))
        }
        Ordered::Expired => ("expired", format!("the grant had expired: {stats}")),
        Ordered::UnknownId | Ordered::Void => {
            receipt.warning = Some("nothing was taken back; check the id and the limit".to_owned());
            let fate = if row.refunded.is_some() { "lacks the refunded units" } else { "is void" };
            ("unknown_id", format!("no grant has this id; one that comes later {fate}"))
        }
    };
    Ok(respond_json(&CreditReceipt { outcome: outcome.to_owned(), message, ..receipt }))
}

/// Drops all balances of a limit, so that a policy may remove it.
pub(super) async fn give_up(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let row = read(&request, &["api", "limit"])?;
    port.service.orders().catch_up().await?;
    let series = find_limit(&port.service.loaded().policy, &request.access, &row)?.limit.series();
    let customers = port.service.state().credits().customers().get(&series).copied().unwrap_or(0);

    let service = Arc::clone(&port.service);
    let mut pause = Duration::ZERO;
    for order in off_thread(move || service.orders().giving_up(series)).await? {
        sleep(pause).await;
        let began = port.service.uptime();
        place_order(port, &request, order).await?;
        let step = Duration::from_nanos(port.service.uptime().get().saturating_sub(began.get()));
        pause = (step * PAUSES_PER_STEP).min(PAUSE_MAX);
    }
    Ok(respond_json(&CreditsGivenUp { customers }))
}

async fn place_order(
    port: &AdminPort,
    request: &HttpRequest,
    order: Order,
) -> Result<Ordered, HttpError> {
    let orders = vec![order];
    port.service.orders().check_for_members(&orders)?;
    let rehearsal = port.service.orders().rehearse(&orders);
    for outcome in rehearsal.outcomes {
        outcome?;
    }

    port.service.orders().admit(rehearsal.bytes)?;
    let mut outcomes = port.service.orders().place(request.author(), orders).await?;
    Ok(outcomes.pop().ok_or(Undecided::Unknown)??)
}

/// A receipt with the stats of a grant, and no words yet.
async fn receipt_of(
    port: &AdminPort,
    series: SeriesId,
    id: String,
) -> Result<CreditReceipt, HttpError> {
    let service = Arc::clone(&port.service);
    let (grant, balance) =
        off_thread(move || statements::find_grant(&service, series, &id)).await?.unzip();
    Ok(CreditReceipt {
        outcome: String::new(),
        message: String::new(),
        warning: port.service.snapshots().storage_warning().map(str::to_owned),
        balance,
        grant,
    })
}

fn warning_of(grant: &NewGrant, ordered: Ordered, now: u32) -> Option<&'static str> {
    match ordered {
        Ordered::Void => Some(VOID_WARNING),
        Ordered::Done if grant.expires_at.is_some_and(|expires_at| expires_at <= now) => {
            Some(EXPIRED_WARNING)
        }
        _ => None,
    }
}

/// Reads a request that may have these fields.
fn read(request: &HttpRequest, allowed: &[&str]) -> Result<CreditRow, HttpError> {
    let mut fields = Fields::parse(&request.body)?.only(allowed)?;
    // `null` is an error in this field alone: to leave it out would revoke the whole grant.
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
    found.as_u64().map(Some).ok_or_else(|| wrong_field(name, &found, "a positive whole number"))
}

/// The limit that a row names, if the client may use it.
fn find_limit<'p>(
    policy: &'p Policy,
    access: &Access,
    row: &CreditRow,
) -> Result<PrepaidLimit<'p>, HttpError> {
    let api = needed("api", row.api.clone())?;
    let name = needed("limit", row.limit.clone())?;
    if let Some(handle) = policy.handle_of(&api, None) {
        access.check(Rights::CREDITS, handle)?;
    }

    let found = policy
        .prepaid_limits()
        .find(|prepaid| prepaid.api.api() == api && prepaid.limit.is_named(&name));
    found.ok_or_else(|| no_limit(policy, access, &format!("{api}.{name}")))
}

fn no_limit(policy: &Policy, access: &Access, title: &str) -> HttpError {
    let usable = policy.prepaid_limits().filter(|prepaid| access.may_use(prepaid.api));
    let titles: Vec<String> = usable.map(|prepaid| prepaid.title()).collect();
    let help = if titles.is_empty() {
        "give a limit `prepaid = true`".to_owned()
    } else {
        format!("choose from {}", titles.join(", "))
    };
    wrong(format!("there is no prepaid limit `{}`; {help}", excerpt(title)))
}

/// The attributes of a row's customer. A limit without `per` has one balance, whose key is `"*"`.
fn attributes_of(row: &CreditRow) -> Result<Vec<(String, String)>, HttpError> {
    let attributes = key(row.key.clone())
        .map_err(|_| wrong("field `key` must be an object of strings that names the customer"))?;
    Ok(attributes.unwrap_or_default())
}

/// The hash, if the attributes name a customer by that.
fn hash_in(attributes: &[(String, String)]) -> Result<Option<u64>, HttpError> {
    match attributes {
        [(name, hash)] if name == HASH => parse_hash(hash.as_bytes()).map(Some).map_err(wrong),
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
    let id = needed("id", row.id.clone())?;
    let attributes = attributes_of(row)?;
    let (key, name) = match hash_in(&attributes)? {
        None => prepaid.customer(attributes, &loaded.identities)?,
        // An export names a customer so if its attributes are not stored. That is enough for a
        // repeat.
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
        amount: row.amount.ok_or_else(|| wrong("field `amount` is missing"))?,
        used: row.used.unwrap_or(0),
        debt: row.debt.unwrap_or(0),
        expires_at: row.expires.as_deref().map(expiry).transpose()?,
        reason: row.reason.as_deref().unwrap_or_default().into(),
    })
}

fn expiry(text: &str) -> Result<u32, HttpError> {
    // Files store the last second as "never".
    parse_time(text).map(seconds_of).filter(|second| *second < u32::MAX).ok_or_else(|| {
        let text = excerpt(text);
        wrong(format!(
            "`expires` must be a day or a time before 2106, such as 2028-01-01 or \
             2028-01-01T12:00:00Z, but is `{text}`"
        ))
    })
}
