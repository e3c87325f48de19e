//! Credit statements, for one customer or as a paginated list. A cursor is valid on every node.

use std::collections::BTreeMap;
use std::sync::Arc;

use tollkeeper_engine::billing::credits::{Balance, Breakdown, Grant};
use tollkeeper_engine::billing::payment::Statement;
use tollkeeper_engine::billing::totals::{Gap, Gaps, PAGES, SeriesId, from_epoch_secs, page_of};
use tollkeeper_engine::cold_sort::ColdSort;
use tollkeeper_engine::hex;
use tollkeeper_engine::key::{Key, KeySpace};
use tollkeeper_frontends::Access;
use tollkeeper_frontends::http::json::excerpt;
use tollkeeper_frontends::http::request::HttpRequest;
use tollkeeper_frontends::http::response::{HttpResult, respond_json};
use tollkeeper_policy::{Permissions, PrepaidLimit, format_time, name_attributes};
use tollkeeper_service::{Core, Service};

use crate::AdminPort;
use crate::bodies::{
    CreditBreakdown, CreditList, CreditRow, CreditStatement, EarlyRefund, GapRow, GrantReport,
    VoidedId,
};
use crate::input::invalid_request;
use crate::lists::{PageBudget, query_param};

use super::{
    customer_attributes, customer_hash, find_limit, parse_credit_row, unknown_limit_error,
};

/// A statement's gaps are merged down to this many.
const GAPS_MAX: usize = 32;

/// What a statement, grant or gap costs of the page budget, in addition to its text.
const ENTRY_BYTES: usize = 64;

/// A builder that shares one scan of the open reservations among many statements. Charges continue
/// while it is in use.
pub(crate) struct StatementBuilder<'s> {
    core: &'s Core,
    /// Units taken by reservations of old releases, which charge instead of placing a hold. Indexed
    /// by customer key and grant number.
    charged: BTreeMap<(Key, u32), u64>,
    now: u32,
}

impl<'s> StatementBuilder<'s> {
    pub(crate) fn new(core: &'s Core) -> Self {
        let charged = core.state().reservations().snapshot_if_drawing_on_grants();
        let charged = charged.map(|saved| saved.reserved_by_grant()).unwrap_or_default();
        Self { core, charged, now: core.credits_time() }
    }

    fn read(&self, series: SeriesId, key: Key) -> Option<Statement> {
        self.core.state().statement(series, key, self.core.now())
    }

    fn report(&self, key: Key, grant: &Grant, statement: &Statement) -> GrantReport {
        let charged = self.charged.get(&(key, grant.number)).copied().unwrap_or(0);
        let held = statement.held.iter().find(|draw| draw.grant == grant.number);
        grant_report(grant, charged.saturating_add(held.map_or(0, |draw| draw.units)), self.now)
    }

    /// Returns a customer's statement, which is all zeros if there has been no grant.
    pub(crate) fn statement(&self, prepaid: PrepaidLimit<'_>, key: Key) -> CreditStatement {
        let series = prepaid.limit.series();
        let statement = self.read(series, key);
        let balance = statement.as_ref().map(|statement| &*statement.balance);
        let name = balance.map(|balance| name_attributes(&balance.name)).unwrap_or_default();

        let mut grants = Vec::new();
        let mut reserved = 0;
        if let Some(statement) = &statement {
            let all = statement.balance.grants().iter();
            grants.extend(all.map(|grant| self.report(key, grant, statement)));
            let by_grant = grants.iter().map(|grant| grant.breakdown.reserved);
            reserved = by_grant.fold(statement.held_debt, u64::saturating_add);
        }

        CreditStatement {
            api: prepaid.api.api().to_owned(),
            limit: prepaid.limit.name.to_string(),
            named: prepaid.key_of(&name) == Ok(key),
            key: name.into_iter().map(|(attribute, value)| (attribute, value.into())).collect(),
            hash: format!("{:016x}", series.subject_hash(key)),
            breakdown: credit_breakdown(
                balance.map(|balance| balance.breakdown(self.now)).unwrap_or_default(),
                reserved,
            ),
            debt: balance.map_or(0, Balance::debt),
            grants,
            gaps: self.gaps(series, key),
        }
    }

    /// Returns the gaps of the limit and of the customer, oldest first. Gaps before the first grant
    /// are included, because a restore may have lost an earlier grant.
    fn gaps(&self, series: SeriesId, key: Key) -> Vec<GapRow> {
        let totals = self.core.state().totals();
        let common =
            totals.lock_head().series.get(&series).map(|series| series.record.gaps.all().to_vec());
        let mut all = common.unwrap_or_default();
        totals.with_customer(key, |customer| {
            for metadata in &customer.metadata {
                all.extend_from_slice(metadata.gaps.all());
            }
        });

        let mut gaps = all.into_iter().collect::<Gaps<GAPS_MAX>>().all().to_vec();
        gaps.cold_sort_by_key(|gap| gap.span);
        gaps.into_iter().map(gap_row).collect()
    }
}

/// Returns the grant `id` and its customer's balance.
pub(super) fn find_grant(core: &Core, series: SeriesId, id: &str) -> Option<(GrantReport, i64)> {
    let (key, _) = core.state().credits().find(series, id)?;
    let builder = StatementBuilder::new(core);
    let statement = builder.read(series, key)?;
    let grant =
        statement.balance.grants().iter().rfind(|grant| *grant.id == *id && grant.amount > 0)?;
    let balance = statement.balance.breakdown(builder.now).balance;
    Some((builder.report(key, grant, &statement), balance))
}

pub(crate) async fn show(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let row = parse_credit_row(&request, &["api", "limit", "key"])?;
    port.service.credit_submitter().read_barrier().await?;
    let service = Arc::clone(&port.service);
    let access = Arc::clone(&request.access);
    port.search_queue.run(move || find_statement(&service, &access, &row)).await?
}

fn find_statement(core: &Core, access: &Access, row: &CreditRow) -> HttpResult {
    let loaded = core.loaded_arc();
    let prepaid = find_limit(&loaded.policy, access, row)?;
    let series = prepaid.limit.series();
    let attributes = customer_attributes(row)?;

    let builder = StatementBuilder::new(core);
    let key = match customer_hash(&attributes)? {
        None => prepaid.resolve_customer(attributes, &loaded.identities)?.0,
        Some(hash) => {
            let balances = core.state().credits().balances();
            let found = balances.iter().find(|(key, balance)| {
                series.subject_hash(*key) == hash && balance.series == series
            });
            found.ok_or_else(|| invalid_request(format!("no balance has the hash {hash:016x}")))?.0
        }
    };
    Ok(respond_json(&builder.statement(prepaid, key)))
}

struct CreditQuery {
    api: Option<String>,
    limit: Option<String>,
    /// The cursor: a storage page in the upper 64 bits, and a hash of the key in the lower.
    start: u128,
    budget: PageBudget,
}

pub(crate) async fn list(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let start = match query_param(&request, "after").filter(|after| !after.is_empty()) {
        None => 0,
        Some(after) => hex::parse(after.as_bytes()).map(u128::from_be_bytes).ok_or_else(|| {
            invalid_request(format!(
                "`after` must be the `next` cursor of a previous page, but is `{}`",
                excerpt(&after)
            ))
        })?,
    };
    let budget = PageBudget::from_request(&request)?.bounded();
    let query = CreditQuery {
        api: query_param(&request, "api"),
        limit: query_param(&request, "limit_name"),
        start,
        budget,
    };

    port.service.credit_submitter().read_barrier().await?;
    let service = Arc::clone(&port.service);
    let access = Arc::clone(&request.access);
    port.search_queue.run(move || find_page(&service, &access, query)).await?
}

fn find_page(service: &Service, access: &Access, query: CreditQuery) -> HttpResult {
    let loaded = service.loaded_arc();
    let api = query.api.as_deref();
    let limit = query.limit.as_deref();
    if let Some(handle) = api.and_then(|api| loaded.policy.find_handle(api, None)) {
        access.check(Permissions::CREDITS, handle)?;
    }

    let mut limits = loaded.policy.prepaid_by_series();
    limits.retain(|_, prepaid| {
        access.allows_api(prepaid.api)
            && api.is_none_or(|api| api == prepaid.api.api())
            && limit.is_none_or(|name| prepaid.limit.is_named(name))
    });
    if limits.is_empty() && api.or(limit).is_some() {
        let title = format!("{}.{}", api.unwrap_or("*"), limit.unwrap_or("*"));
        return Err(unknown_limit_error(&loaded.policy, access, &title));
    }

    let counts = service.state().credits().customers().clone();
    let all: u64 = limits.keys().filter_map(|series| counts.get(series)).sum();
    let page = fill_page(&StatementBuilder::new(service), &limits, query.start, query.budget);
    let warning = service.snapshots().storage_warning().map(str::to_owned);
    Ok(respond_json(&CreditList { all: all as usize, warning, ..page }))
}

fn fill_page(
    builder: &StatementBuilder<'_>,
    limits: &BTreeMap<SeriesId, PrepaidLimit<'_>>,
    start: u128,
    mut budget: PageBudget,
) -> CreditList {
    // Keys are secret, so customers are ordered by a hash of the key.
    let ids = KeySpace::derive(builder.core.state().seed(), [&b"statement"[..]]);
    let balances = builder.core.state().credits().balances();
    let mut list = CreditList::default();
    for number in (start >> 64) as usize..PAGES {
        let mut selected = Vec::new();
        for (key, balance) in
            balances.iter_from_page(number).take_while(|(key, _)| page_of(*key) == number)
        {
            let Some(prepaid) = limits.get(&balance.series) else { continue };
            let id = ids.key_of_one(key.to_words().map(u64::to_le_bytes).as_flattened()).short();
            selected.push(((number as u128) << 64 | u128::from(id), key, balance, *prepaid));
        }
        selected.cold_sort_by_key(|(position, ..)| *position);

        for (position, key, balance, prepaid) in
            selected.into_iter().filter(|(position, ..)| *position >= start)
        {
            let statement = builder.statement(prepaid, key);
            let texts: usize =
                statement.grants.iter().map(|grant| grant.id.len() + grant.reason.len()).sum();
            let entries = 1 + statement.grants.len() + statement.gaps.len();
            if !budget.try_consume(balance.name.len() + texts + entries * ENTRY_BYTES) {
                return CreditList { next: Some(format!("{position:032x}")), ..list };
            }
            if balance.is_tombstone() {
                push_tombstone(&mut list, statement, &balance.grants()[0]);
            } else {
                list.statements.push(statement);
            }
        }
    }
    list
}

/// Lists a revocation whose grant has not arrived.
fn push_tombstone(list: &mut CreditList, statement: CreditStatement, tombstone: &Grant) {
    let CreditStatement { api, limit, .. } = statement;
    let id = tombstone.id.to_string();
    if tombstone.revoked_at.is_some() {
        list.voided.push(VoidedId { api, limit, id });
    } else {
        list.early_refunds.push(EarlyRefund { api, limit, id, refunded: tombstone.refunded });
    }
}

fn grant_report(grant: &Grant, reserved: u64, now: u32) -> GrantReport {
    GrantReport {
        id: grant.id.to_string(),
        // Another request's refund may have lowered `used` below the reserved units.
        breakdown: credit_breakdown(grant.breakdown(now), reserved.min(grant.used)),
        granted_at: format_timestamp(grant.granted_at),
        expires: grant.expires_at.map(format_timestamp),
        revoked_at: grant.revoked_at.map(format_timestamp),
        refunded: (grant.refunded > 0).then_some(grant.refunded),
        reason: grant.reason.to_string(),
    }
}

fn credit_breakdown(breakdown: Breakdown, reserved: u64) -> CreditBreakdown {
    let Breakdown { granted, used, expired, revoked, balance } = breakdown;
    CreditBreakdown { granted, used, expired, revoked, balance, reserved }
}

fn gap_row(gap: Gap) -> GapRow {
    GapRow {
        from: format_timestamp(gap.span.from),
        to: format_timestamp(gap.span.to.saturating_add(1)),
        cause: gap.cause.name().to_owned(),
        direction: gap.cause.direction().name().to_owned(),
    }
}

fn format_timestamp(second: u32) -> String {
    format_time(from_epoch_secs(second))
}
