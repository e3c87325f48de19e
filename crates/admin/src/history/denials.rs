//! `POST /v1/history/denials`, which merges the denial spans of all nodes.

use hyper::StatusCode;
use tollkeeper_frontends::http::request::HttpRequest;
use tollkeeper_frontends::http::response::{HttpError, HttpResult, respond_json};
use tollkeeper_policy::version_text;
use tollkeeper_service::observe::activity::ClusterQuery;
use tollkeeper_service::observe::denial_spans::{
    DenialSpan, DenialSpanId, DenialSpanPage, DenierKind, HistoryResponse, HourSum, SpanFilter,
    StoreQuery,
};

use crate::AdminPort;
use crate::bodies::{DenialList, DenialRow, HistoryQuery, MissingNode};
use crate::input::deserialize;

use super::unsearched::find_unsearched;
use super::{DenialKind, QueryScope, bad_cursor, format_timestamp};

impl MissingNode {
    /// Derives the reason from the node's response, which is `None` if the node did not respond.
    pub(super) fn new(node: u64, answer: Option<HistoryResponse>) -> Self {
        let reason = match answer {
            Some(HistoryResponse::Unavailable(reason)) => reason,
            Some(HistoryResponse::Off) => {
                "the node keeps no denial history, which requires --data and --history-days above \
                 0"
                .to_owned()
            }
            _ => "the node is not responding".to_owned(),
        };
        Self { node, why: reason }
    }
}

fn format_cursor(
    DenialSpanId { hour, subject, denier, by, policy, first }: &DenialSpanId,
) -> String {
    // The name comes last because it may contain dots.
    format!("{hour}.{subject}.{}.{policy}.{first}.{by}", *denier as u8)
}

fn parse_cursor(text: &str) -> Option<DenialSpanId> {
    let [hour, subject, denier, policy, first, by] =
        text.splitn(6, '.').collect::<Vec<_>>().try_into().ok()?;
    Some(DenialSpanId {
        hour: hour.parse().ok()?,
        subject: subject.parse().ok()?,
        denier: *DenierKind::ALL.get(denier.parse::<usize>().ok()?)?,
        by: by.to_owned(),
        policy: policy.parse().ok()?,
        first: first.parse().ok()?,
    })
}

pub(crate) async fn denials(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let query: HistoryQuery = deserialize(&request)?;
    if super::selects_totals(&query) {
        let message =
            "only totals have `month`, `ended_after` and `limit_name`: use `from` and `to`";
        return Err(HttpError::bad_request("BAD_REQUEST", message));
    }

    let scope = QueryScope::new(port, &request, &query)?;
    let start =
        query.after.as_deref().map(|after| parse_cursor(after).ok_or_else(|| bad_cursor(after)));
    let kind = if query.shadow { DenialKind::Shadow } else { DenialKind::Enforced };
    let (page, mut missing) =
        find_denial_spans(port.service.cluster_query(), &scope, kind, start.transpose()?).await?;
    let mut unsearched = Vec::new();
    if query.after.is_none() {
        unsearched =
            find_unsearched(port, &scope, kind, &page.denial_spans, page.since, &mut missing).await;
    }

    Ok(respond_json(&DenialList {
        denials: page.denial_spans.into_iter().map(|span| denial_row(&scope, span)).collect(),
        attributes: scope.attributes.clone(),
        dropped: page.dropped,
        since: format_timestamp(page.since),
        missing,
        unsearched,
        next: page.next.as_ref().map(format_cursor),
    }))
}

fn denial_row(scope: &QueryScope, DenialSpan { id, last, count, name }: DenialSpan) -> DenialRow {
    DenialRow {
        key: scope.visible_key(&name),
        hash: format!("{:016x}", id.subject),
        by: id.denier,
        name: id.by,
        first: format_timestamp(id.first),
        last: format_timestamp(last),
        count,
        policy_version: version_text(id.policy as u64),
    }
}

/// Returns one merged page of spans, and the nodes that are missing from it. Fails if all nodes are
/// missing.
pub(crate) async fn find_denial_spans(
    cluster_query: ClusterQuery<'_>,
    scope: &QueryScope,
    kind: DenialKind,
    start: Option<DenialSpanId>,
) -> Result<(DenialSpanPage, Vec<MissingNode>), HttpError> {
    let QueryScope { api, customer_filter, from, to, rows_max: max_rows, .. } = scope.clone();
    let is_shadow = kind == DenialKind::Shadow;
    let span_filter = SpanFilter {
        api,
        whom: customer_filter,
        is_shadow,
        from,
        to,
        start: start.unwrap_or_default(),
        most: max_rows,
    };

    let mut pages = Vec::new();
    let mut missing = Vec::new();
    for (node, answer) in cluster_query.histories(StoreQuery::DenialSpans(span_filter)).await {
        match answer {
            Some(HistoryResponse::DenialSpans(page)) => pages.push(page),
            other => missing.push(MissingNode::new(node, other)),
        }
    }

    match missing.first() {
        Some(MissingNode { why: reason, .. }) if pages.is_empty() => {
            let message = format!("denial history is unavailable because {reason}");
            Err(HttpError::new(StatusCode::CONFLICT, "NO_HISTORY", message))
        }
        _ => Ok((DenialSpanPage::merged(pages, max_rows as usize), missing)),
    }
}

/// Returns every node's denial counts from `hour` on, in buckets of `step` hours, and the nodes
/// that are missing.
pub(crate) async fn find_hourly_sums(
    cluster_query: ClusterQuery<'_>,
    hour: u32,
    step: u32,
) -> (Vec<HourSum>, Vec<MissingNode>) {
    let mut sums = Vec::new();
    let mut missing = Vec::new();
    for (node, answer) in cluster_query.histories(StoreQuery::Sums(hour, step)).await {
        match answer {
            Some(HistoryResponse::Sums(more)) => sums.extend(more),
            other => missing.push(MissingNode::new(node, other)),
        }
    }
    (sums, missing)
}
