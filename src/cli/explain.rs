//! `tollkeeper explain` and `tollkeeper usage`: show why a request is allowed or denied, and what a
//! subject has used. Neither command charges anything.

use clap::Args;
use serde_json::{Map, Value, json};

use crate::admin::bodies::{ExplainReport, Forecast, LimitState, UsageReport};
use crate::policy::maxima::VALUE_BYTES_MAX;

use super::argument_error::ArgumentError;
use super::http::AdminClient;
use super::overrides::format_key;
use super::request::{Attribute, Costs, RouteOrClass};
use super::text::{dash_if_empty, duration, or_dash, table};
use super::{CommandResult, fail_with};

/// Show which limits apply to a request and why, with each limit's key and usage
///
/// `>` marks the limit that determines the decision. If the API sets `answer`, the last line says
/// whether a cluster would decide from a quota share (from memory) or replicate through its log
/// before responding, and why.
///
/// If a limit is exhausted and --cost does not name its meter, the decision assumes a cost of 1 for
/// that meter.
///
/// Charges nothing. Exits 0 if the request would be allowed, 1 if denied, and 2 on an error or if
/// the server could not decide.
#[derive(Args)]
#[command(after_help = "Examples:
  tollkeeper explain media \"POST /v1/images\" team=t1
  tollkeeper explain vault \"POST /upload/file\" account=a7 tier=free auth=api_key --json")]
pub(super) struct Explain {
    /// Name of the API in the server's policy
    api: String,
    /// Method and path, such as "POST /v1/images" (a path alone means GET), or the name of a class
    #[arg(value_name = "\"METHOD PATH\"|CLASS")]
    target: RouteOrClass,
    /// Attributes of the request, such as team=t1
    #[arg(value_name = "NAME=VALUE")]
    attributes: Vec<Attribute>,
    #[command(flatten)]
    costs: Costs,
    #[command(flatten)]
    node: AdminClient,
}

/// Show one subject's usage of each limit of an API
///
/// Lists the units used and remaining, when the quota is full again, and which override applies.
///
/// Some limits are keyed by method, path or path segment. Add `method=GET path=/v1/x` to see their
/// counters for that request; otherwise they are listed with the values that they require. Charges
/// nothing. Exits 0 on success and 2 on an error.
#[derive(Args)]
#[command(after_help = "Examples:
  tollkeeper usage media team=t1
  tollkeeper usage media @hash=5f0c2a9be17d4c33
  tollkeeper usage redis project=express-rate-limit key=192.0.2.
  tollkeeper usage studio account=a7 tier=pro --json
  tollkeeper usage shop user=u method=GET path=/orders/7")]
pub(super) struct UsageArgs {
    /// Name of the API in the server's policy
    api: String,
    /// Attributes of the subject's requests, such as team=t1, optionally with `method` and `path`;
    /// or @hash=HASH, with a hash from `tollkeeper top`
    #[arg(value_name = "NAME=VALUE")]
    attributes: Vec<Attribute>,
    #[command(flatten)]
    node: AdminClient,
}

const EXIT_DENIED: u8 = 1;

const EXIT_UNDECIDED: u8 = 2;

/// Converts attributes to a JSON object. Fails if a name occurs twice.
pub(super) fn attributes_to_json(
    attributes: &[Attribute],
) -> Result<Map<String, Value>, ArgumentError> {
    let mut all = Map::new();
    for Attribute { name, value } in attributes {
        if all.insert(name.clone(), json!(value)).is_some() {
            return Err(ArgumentError::DuplicateAttribute(name.clone()));
        }
    }
    Ok(all)
}

impl Explain {
    pub(super) fn run(self) -> CommandResult {
        let attributes = attributes_to_json(&self.attributes).map_err(fail_with)?;

        let mut body = json!({ "api": self.api, "attributes": attributes });
        match &self.target {
            RouteOrClass::Route { method, path } => {
                body["method"] = json!(method);
                body["path"] = json!(path);
            }
            RouteOrClass::Class(class) => body["class"] = json!(class),
        }
        let costs = self.costs.as_object();
        if !costs.is_empty() {
            body["cost"] = costs.into();
        }

        let answer = self.node.post("/v1/explain", &body);
        Ok(self.node.show_with_exit_code(answer, |report: ExplainReport| {
            let code = match report.decision.as_deref() {
                Some("allow") => 0,
                Some(_) => EXIT_DENIED,
                None => EXIT_UNDECIDED,
            };
            (explain_text(&report), code)
        }))
    }
}

impl UsageArgs {
    pub(super) fn run(self) -> CommandResult {
        let mut attributes = attributes_to_json(&self.attributes).map_err(fail_with)?;

        let mut body = json!({ "api": self.api });
        for field in ["method", "path"] {
            if let Some(value) = attributes.remove(field) {
                body[field] = value;
            }
        }
        body["attributes"] = attributes.into();
        Ok(self.node.show(self.node.post("/v1/usage", &body), |report| usage_text(&report)))
    }
}

/// Appends the account and the tier, where known, to `first`.
fn header_line(first: String, tier: Option<&str>, account: Option<&str>) -> String {
    let mut line = first;
    for (label, value) in [("account", account), ("tier", tier)] {
        if let Some(value) = value {
            line.push_str(&format!(" · {label} {}", super::text::printable(&truncate(value))));
        }
    }
    line
}

const SHOWN_BYTES: usize = 64;

/// Shortens a value of more than `VALUE_BYTES_MAX` bytes to `SHOWN_BYTES`, and appends its length.
fn truncate(value: &str) -> String {
    match value.len() {
        ..=VALUE_BYTES_MAX => value.to_owned(),
        bytes => format!("{}… ({bytes} bytes)", &value[..value.floor_char_boundary(SHOWN_BYTES)]),
    }
}

fn explain_text(report: &ExplainReport) -> String {
    let decision = report.decision.as_deref().unwrap_or("no decision");
    let first = match (&report.rule, report.limits.iter().find(|limit| limit.binds)) {
        (Some(rule), _) => format!("{decision} by rule {rule}"),
        (None, Some(binding)) => format!("{decision} {}", binding.limit),
        (None, None) => decision.to_owned(),
    };
    let mut text = header_line(first, report.tier.as_deref(), report.account.as_deref());

    let mut rows = vec![
        ["", "limit", "quota", "key", "used", "of", "left", "full in", "why"].map(str::to_owned),
    ];
    for limit in &report.limits {
        let marker = if limit.binds { ">" } else { "" };
        let mut reason = limit.why.clone();
        if limit.fits == Some(false) && !limit.standby {
            let retry = retry_text(limit);
            reason = format!("{reason}, denies: {retry}");
        }
        append_notes(limit, &mut reason);

        let [name, quota, key, used, maximum, left, refilled_in] = row(limit);
        rows.push([marker.to_owned(), name, quota, key, used, maximum, left, refilled_in, reason]);
    }

    text.push('\n');
    text.push_str(&table(&rows, &[4, 5, 6]));
    if let Some(answer) = report.cluster_path_text() {
        text.push_str(&format!("in a cluster{}\n", super::text::printable(&answer)));
    }
    text
}

/// Describes when a request that `limit` denies could pass.
fn retry_text(limit: &LimitState) -> String {
    match (limit.retry.as_deref(), limit.retry_after_ns) {
        (Some("after"), Some(nanos)) if limit.of == Some(0) => {
            format!("blocked, retry in {}", duration(nanos))
        }
        (Some("after"), Some(nanos)) => format!("retry in {}", duration(nanos)),
        _ if limit.kind == "prepaid" && limit.quota.is_none() => {
            "needs a grant of credits".to_owned()
        }
        (Some("on_others"), _) => "retry when others release capacity".to_owned(),
        _ if limit.of == Some(0) => "blocked".to_owned(),
        _ => "never passes at this cost".to_owned(),
    }
}

pub(super) fn usage_text(report: &UsageReport) -> String {
    let mut text =
        header_line(report.api.clone(), report.tier.as_deref(), report.account.as_deref());
    if let Some(rule) = &report.denied_by {
        text.push_str(&format!(" · denied by rule {rule}"));
    } else if !report.may_deny.is_empty() {
        text.push_str(&format!(" · rules that may deny: {}", report.may_deny.join(", ")));
    }

    if report.limits.is_empty() {
        text.push_str(if report.api == "redis" {
            " · no such key"
        } else {
            " · no limit applies"
        });
        return text;
    }

    let mut rows =
        vec![["limit", "quota", "key", "used", "of", "left", "full in", ""].map(str::to_owned)];
    for limit in &report.limits {
        let mut reason = match limit.forecast {
            _ if !limit.applies => limit.why.clone(),
            Some(Forecast::RunsOutNs(nanos @ 1..)) => format!("runs out in {}", duration(nanos)),
            _ => String::new(),
        };
        append_notes(limit, &mut reason);

        let [name, quota, key, used, maximum, left, refilled_in] = row(limit);
        rows.push([name, quota, key, used, maximum, left, refilled_in, reason]);
    }

    text.push('\n');
    text.push_str(&table(&rows, &[3, 4, 5]));
    text
}

/// Appends notes on shadow mode, the limit's role in a fallback chain, debt and overrides.
fn append_notes(limit: &LimitState, reason: &mut String) {
    let mut notes: Vec<String> = Vec::new();
    if limit.mode == "shadow" {
        notes.push("shadow".to_owned());
    }
    if limit.pays {
        notes.push("pays".to_owned());
    } else if limit.standby && limit.applies {
        notes.push("on standby".to_owned());
    }
    if limit.kind == "prepaid" && limit.quota.is_none() {
        let debt = limit.used.unwrap_or(0).saturating_sub(limit.of.unwrap_or(0));
        if debt > 0 {
            notes.push(format!("debt {debt}"));
        }
    }
    if let Some(next) = &limit.otherwise {
        notes.push(format!("otherwise {next}"));
    }
    if let Some(overridden) = &limit.overridden {
        notes.push(format!("override: {overridden}"));
    }

    if !notes.is_empty() {
        let gap = if reason.is_empty() { "" } else { " · " };
        reason.push_str(&format!("{gap}{}", notes.join(" · ")));
    }
}

/// Returns the cells that both tables have: limit, quota, key, used, of, left and full in.
fn row(limit: &LimitState) -> [String; 7] {
    let short = |(name, value): (&String, &Value)| {
        (name.clone(), value.as_str().map_or(Value::Null, |value| truncate(value).into()))
    };
    let key = format_key(&limit.key.iter().map(short).collect());
    let has_counter = limit.cost.is_some() || limit.used.is_some();

    [
        limit.limit.clone(),
        format!("{} {}", limit.kind, limit.quota.as_deref().unwrap_or_default()),
        dash_if_empty(&key),
        match (limit.reserved, limit.written_off, or_dash(limit.used)) {
            (0, 0, used) => used,
            (reserved, 0, used) => format!("{used} ({reserved} reserved)"),
            (0, lost, used) => format!("{used} ({lost} written off)"),
            (reserved, lost, used) => format!("{used} ({reserved} reserved, {lost} written off)"),
        },
        match limit.of {
            None if has_counter && limit.kind != "redis" => "unlimited".to_owned(),
            maximum => or_dash(maximum),
        },
        or_dash(limit.remaining),
        match limit.full_ns {
            Some(nanos @ 1..) if limit.used != Some(0) => duration(nanos),
            _ => "-".to_owned(),
        },
    ]
}
