//! Says what a log cannot tell, and what to add to the gateway's log so that it can.

use std::collections::BTreeSet;
use std::fmt;

use serde::Serialize;

use crate::access_log::Gateway;
use crate::cli::text::count;
use crate::engine::quota::Kind;
use crate::policy::{Limit, Mode, Origin, REQUESTS};

use super::inputs::Log;
use super::run::Run;

/// Stands for the time that a request took, among attributes.
const DURATION: &str = "duration";

/// What HAProxy's `option httplog` writes.
const HAPROXY_FORMAT: &str = "%ci:%cp [%tr] %ft %b/%s %TR/%Tw/%Tc/%Tr/%Ta %ST %B %CC %CS %tsc \
                              %ac/%fc/%bc/%sc/%rc %sq/%bq %hr %hs %{+Q}r";

/// Something that the policy needs, and that no request of the log has.
#[derive(Serialize, PartialEq)]
pub(super) struct Gap {
    /// An attribute, a meter or `duration`.
    pub(super) lacks: String,
    /// The limits that could not be replayed without it.
    pub(super) limits: Vec<String>,
    /// What the replay has done in its place.
    pub(super) effect: String,
}

/// A line that is no request.
#[derive(Serialize)]
pub(super) struct UnreadableLine {
    file: String,
    line: u64,
    why: String,
    text: String,
}

impl fmt::Display for UnreadableLine {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { file, line, why, text } = self;
        write!(out, "{file}:{line}: {why}{}{text}", if text.is_empty() { "" } else { ": " })
    }
}

pub(super) fn unreadable(log: &Log) -> Vec<UnreadableLine> {
    let shown = log.survey.first_unreadable.iter().map(|found| UnreadableLine {
        file: log.files[found.source as usize].clone(),
        line: found.line,
        why: found.error.to_string(),
        text: found.excerpt.clone(),
    });
    shown.collect()
}

/// All that one policy needs and the log lacks.
pub(super) fn find(run: &Run<'_>, log: &Log) -> Vec<Gap> {
    let handle = run.handle;
    let gap = |lacks: &str, needs: &dyn Fn(&Limit) -> bool, effect: &str| {
        let mut limits: Vec<String> = handle
            .limits()
            .iter()
            .filter(|limit| needs(limit))
            .map(|limit| limit.name.to_string())
            .collect();
        limits.dedup();
        Gap { lacks: lacks.to_owned(), limits, effect: effect.to_owned() }
    };
    let mut gaps = Vec::new();
    for name in run.lacking() {
        let is_part =
            |limit: &Limit| limit.per().iter().any(|part| part.split('/').next() == Some(name));
        let is_named = |limit: &Limit| {
            run.lacking()
                .any(|other| limit.per().iter().any(|part| part.split('/').next() == Some(other)))
        };
        let needs = |limit: &Limit| match name {
            "status" => limit.counts_reports() || limit.is_cleared_by_reports(),
            "tier" => run.left_out.contains(&*limit.name) && (is_part(limit) || !is_named(limit)),
            _ => is_part(limit) || run.left_out.contains(&*limit.name) && !is_named(limit),
        };
        let effect = match name {
            "account" if handle.identities().next().is_some() => {
                "Give --identities or --backup, so that keys have accounts."
            }
            "tier" => {
                "Customers have the default tier, if there is one. --identities or --backup give them their own."
            }
            _ => "Conditions and rules see requests without it.",
        };
        gaps.push(gap(name, &needs, effect));
    }
    for (meter, name) in
        (0..).zip(handle.meters()).filter(|(_, name)| &***name != REQUESTS && !log.has(name, true))
    {
        gaps.push(gap(name, &|limit| limit.meter == meter, "Requests cost nothing there."));
    }
    let durations =
        gap(DURATION, &|limit| limit.kind() == Kind::Concurrent, "Permits are given back at once.");
    gaps.extend(
        (log.survey.with_duration == 0 && !durations.limits.is_empty()).then_some(durations),
    );
    if !log.has("path", false) {
        let counted = run.tally.customers.iter().flat_map(|customer| &customer.causes);
        let reached: BTreeSet<String> = counted
            .map(|counts| counts.cause)
            .collect::<BTreeSet<_>>()
            .into_iter()
            .map(|cause| run.name_of(cause))
            .collect();
        let is_missed = |limit: &Limit| {
            !limit.is_fallback
                && limit.mode != Mode::Off
                && !reached.contains(&limit.full_name())
                && !run.left_out.contains(&*limit.name)
        };
        gaps.extend(
            Some(gap("path", &is_missed, "Every request is taken for `GET /`."))
                .filter(|gap| !gap.limits.is_empty()),
        );
    }
    gaps
}

/// What a gateway must log for the gaps, under the names by which a replay finds it.
pub(super) fn fields_for(run: &Run<'_>, gaps: &[Gap]) -> Vec<String> {
    let handle = run.handle;
    let field = |gap: &Gap| match handle.slot(&gap.lacks).and_then(|slot| handle.origin(slot)) {
        Some(Origin::Query(_)) => None,
        Some(origin) => Some(origin.carrier().to_owned()),
        None if handle.identities().next().is_some()
            && ["account", "tier"].contains(&&*gap.lacks) =>
        {
            None
        }
        None => Some(gap.lacks.clone()),
    };
    gaps.iter().filter_map(field).collect()
}

/// The header that usually has an attribute: `X-Api-Key`, or `Cookie` for `@cookie`.
fn header(name: &str) -> String {
    let words = name.strip_prefix('@').map_or(format!("x-{name}"), str::to_owned);
    let capitalized = |word: &str| {
        word.split_at_checked(1).map_or(String::new(), |(first, rest)| first.to_uppercase() + rest)
    };
    words.split(['-', '_']).map(capitalized).collect::<Vec<_>>().join("-")
}

/// For each gateway, the lines of its config that log these fields, and times to the millisecond.
pub(super) fn advice(gateways: &[Gateway], fields: &[String]) -> Vec<String> {
    let headers: Vec<&String> = fields
        .iter()
        .filter(|name| !["ip", "path", "status", DURATION].contains(&name.as_str()))
        .collect();
    let each = |write: &dyn Fn(&str, &str) -> String| {
        headers
            .iter()
            .map(|name| write(name.trim_start_matches('@'), &header(name)))
            .collect::<String>()
    };
    let nginx = each(&|name, header| {
        format!(" {name}=\"$http_{}\"", header.to_lowercase().replace('-', "_"))
    });
    let lines = |gateway: &Gateway| match gateway {
        Gateway::NginxOrApache => vec![
            format!(
                "nginx: log_format replay '$remote_addr - $remote_user [$time_local] \"$request\" $status $body_bytes_sent \
                 \"$http_referer\" \"$http_user_agent\" end=$msec duration=$request_time{nginx}';"
            ),
            format!(
                "Apache: LogFormat \"%h %l %u %t \\\"%r\\\" %>s %b \\\"%{{Referer}}i\\\" \\\"%{{User-Agent}}i\\\" start=%{{usec}}t duration_us=%D{}\" replay",
                each(&|name, header| format!(" {name}=\\\"%{{{header}}}i\\\""))
            ),
        ],
        Gateway::Nginx => vec![format!(
            "nginx, at the end of log_format and of --log-format: end=$msec duration=$request_time{nginx}"
        )],
        Gateway::Envoy => vec![format!(
            "Envoy, at the end of its format or as fields of JSON: ip=%DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%{}",
            each(&|name, header| format!(
                " {name}=\"%REQ({})%\"",
                if name == "host" { ":AUTHORITY" } else { header }
            ))
        )],
        Gateway::Caddy => headers
            .iter()
            .map(|name| {
                format!(
                    "Caddy: log_append {} {{header.{}}}",
                    name.trim_start_matches('@'),
                    header(name)
                )
            })
            .collect(),
        Gateway::Traefik => vec![format!(
            "Traefik: --accesslog.format=json{}",
            each(&|_, header| format!(" --accesslog.fields.headers.names.{header}=keep"))
        )],
        Gateway::Haproxy => {
            let variable = |name: &str| format!("txn.log_{}", name.replace('-', "_"));
            let set = headers.iter().map(|name| {
                format!(
                    "HAProxy: http-request set-var({}) req.fhdr({})",
                    variable(name.trim_start_matches('@')),
                    header(name)
                )
            });
            let format = each(&|name, _| format!(" {name}=%{{+Q}}[var({})]", variable(name)));
            set.chain([format!("HAProxy: log-format \"{HAPROXY_FORMAT}{format}\"")]).collect()
        }
        Gateway::Alb => {
            vec!["ALB logs no headers: replay the log of the servers behind it".to_owned()]
        }
        Gateway::Other if fields.is_empty() => vec!["Write times with milliseconds".to_owned()],
        Gateway::Other => fields
            .iter()
            .map(|name| {
                format!(
                    "Add a field `{}`, or name yours: --field {name}=FIELD",
                    name.trim_start_matches('@')
                )
            })
            .collect(),
    };
    gateways.iter().flat_map(lines).collect()
}

/// Advice as the end of a message.
pub(super) fn advice_lines(advice: &[String]) -> String {
    advice.iter().map(|line| format!("\n  {line}")).collect()
}

/// What else may make the result differ from a server's.
pub(super) fn notes(runs: &[Run<'_>], log: &Log) -> Vec<String> {
    let (survey, run, mut notes) = (&log.survey, &runs[0], Vec::new());
    if survey.lacks_zone {
        notes.push("Times without a zone are taken for UTC. --zone names another.".to_owned());
    }
    if let without @ 1.. = survey.requests - survey.with_duration
        && survey.with_duration > 0
        && run.handle.limits().iter().any(|limit| limit.kind() == Kind::Concurrent)
    {
        notes.push(format!(
            "The logs have no duration for {}, whose permits are given back at once.",
            count(without, "request")
        ));
    }
    if let keys @ 1.. = run.customers.foreign_keys {
        notes.push(format!(
            "The export has {} that only its own cluster can match. Also give a --backup of that cluster, or a file with the keys themselves.",
            count(keys, "hashed key")
        ));
    }
    let unfit =
        run.customers.overrides.unfit().1.filter(|stored| stored.record.api == run.handle.api());
    let limits = BTreeSet::from_iter(unfit.map(|stored| stored.record.limit));
    notes.extend(limits.iter().map(|limit| {
        format!("Some overrides of `{limit}` do not fit the policy, and are left out.")
    }));
    notes
}
