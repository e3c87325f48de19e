//! `tollkeeper status`: fetches a node's status from the admin API and formats it as text.

use std::process::ExitCode;

use clap::Args;

use crate::admin::bodies::{
    CertificateStatus, CountAndRate, LimitStatus, MemoryStatus, MissingAttribute, RuleStatus,
    Status, UnmatchedTarget, Utilization,
};
use crate::admin::humanize::bytes;
use crate::policy::printable;
use crate::tls::EXPIRY_WARNING_PERIOD;

use super::http::AdminClient;
use super::text::{pluralize, table};

/// Show a server's policy, connections, and rates over the last ten seconds. For each limit, shows
/// the current and maximum number of counters, the denials, and the requests matched or skipped.
/// Also lists the limits and rules that have not applied on this node under the current policy,
/// with the likely cause.
///
/// Exits 0 on success, and 2 on an error.
#[derive(Args)]
pub(super) struct StatusArgs {
    #[command(flatten)]
    node: AdminClient,
}

impl StatusArgs {
    pub(super) fn run(self) -> ExitCode {
        self.node.show(self.node.get("/v1/status"), |status| as_text(&status))
    }
}

fn as_text(status: &Status) -> String {
    let uptime = format_duration(status.uptime_seconds);
    let mut text = format!("tollkeeper {} · up {uptime} · {}\n", status.version, phase(status));
    text += &policy_lines(status);
    text += &traffic_lines(status);

    text += &memory_line(&status.memory);

    text.extend(status.certificates.iter().map(expiry_warning));
    for (label, sentences) in
        [("alarm", &status.alarms), ("warning", &status.warnings), ("note", &status.notes)]
    {
        text.extend(sentences.iter().map(|line| format!("{label:<13}{}\n", printable(line))));
    }

    text.extend([limits_table(status), rules_table(status), never_applied(status)]);
    text.truncate(text.trim_end().len());
    text
}

fn policy_lines(status: &Status) -> String {
    let policy = &status.policy;
    let age = format_duration(policy.age_seconds);
    let origin = crate::admin::humanize::printable_label(&policy.origin);
    let mut text = format!("policy       {origin} · version {} · {age} old\n", policy.version);
    if let Some(error) = &policy.last_error {
        let age = format_duration(error.age_seconds);
        text += &format!("             not in effect for {age}: {}\n", error.message);
    }

    let reloads = pluralize(policy.reloads, "reload");
    let failed = policy.failed_reloads;
    let overrides = pluralize(policy.overrides, "override");
    let identities = match policy.identities {
        1 => "1 identity".to_owned(),
        many => format!("{many} identities"),
    };
    text + &format!("changes      {reloads} · {failed} failed · {overrides} · {identities}\n")
}

fn traffic_lines(status: &Status) -> String {
    let mut text = format!(
        "keys         {} · table {}\n",
        format_utilization(&status.keys),
        bytes(status.table_bytes)
    );
    text += &format!("checks       {}\n", format_rate(&status.checks));
    text += &format!("denials      {}\n", format_rate(&status.denials));
    text.extend(status.missing.iter().map(missing_attribute_line));

    text += &format!("connections  {}", format_utilization(&status.connections));
    if status.wrong_tokens > 0 {
        text += &format!(" · {} refused", pluralize(status.wrong_tokens, "wrong token"));
    }
    text + "\n"
}

fn limits_table(status: &Status) -> String {
    let headings =
        ["api", "limit", "kind", "mode", "keys", "most", "denials", "matched", "skipped"];
    let mut rows = vec![headings.map(str::to_owned)];
    rows.extend(status.limits.iter().map(row));

    let Utilization { now, max } = status.inline_keys;
    if now > 0 {
        let [now, max] = [now, max].map(|keys| keys.to_string());
        rows.push(["inline", "-", "-", "-", &now, &max, "-", "-", "-"].map(str::to_owned));
    }
    format!("\n{}", table(&rows, &[4, 5, 6, 7, 8]))
}

fn rules_table(status: &Status) -> String {
    if status.rules.is_empty() {
        return String::new();
    }
    let mut rows = vec![["api", "rule", "effect", "matched", "skipped"].map(str::to_owned)];
    for RuleStatus { api, name, effect, matched, skipped } in status.rules.iter().cloned() {
        rows.push([api, name, effect, matched.to_string(), skipped.to_string()]);
    }
    format!("\n{}", table(&rows, &[3, 4]))
}

fn never_applied(status: &Status) -> String {
    if status.never_applied.is_empty() {
        return String::new();
    }
    let mut rows =
        vec![["api", "not applied under this policy", "likely cause"].map(str::to_owned)];
    for UnmatchedTarget { api, kind, name, cause, .. } in status.never_applied.iter().cloned() {
        rows.push([api, format!("{kind} {name}"), cause]);
    }
    format!("\n{}", table(&rows, &[]))
}

fn phase(status: &Status) -> &'static str {
    match status {
        Status { draining: true, .. } => "draining",
        Status { starting: true, .. } => {
            "starting: not accepting checks, and no policy is in effect yet"
        }
        _ => "serving",
    }
}

fn missing_attribute_line(missing: &MissingAttribute) -> String {
    let MissingAttribute { api, attribute, denials, invalid, age_seconds } = missing;
    let last = format_duration(*age_seconds);
    let reason = match denials.saturating_sub(*invalid) {
        0 => format!("an invalid `{attribute}`"),
        _ if *invalid == 0 => format!("lack of `{attribute}`"),
        missing_count => format!("`{attribute}`: {missing_count} missing, {invalid} invalid"),
    };
    format!("             {denials} in {api} for {reason} · the last {last} ago\n")
}

/// Returns a line if the certificate has expired or expires soon, and otherwise an empty string.
fn expiry_warning(certificate: &CertificateStatus) -> String {
    let CertificateStatus { file, expires_seconds: left } = certificate;
    match *left {
        left if left <= 0.0 => {
            format!("certificates {file} expired {} ago\n", format_duration(-left))
        }
        left if left < EXPIRY_WARNING_PERIOD.as_secs_f64() => {
            format!("certificates {file} expires in {}\n", format_duration(left))
        }
        _ => String::new(),
    }
}

fn row(limit: &LimitStatus) -> [String; 9] {
    let name = match &limit.window {
        None => limit.name.clone(),
        Some(window) => format!("{}.{window}", limit.name),
    };
    [
        limit.api.clone(),
        name,
        limit.kind.clone(),
        limit.mode.clone(),
        limit.keys.to_string(),
        limit.keys_max.to_string(),
        limit.denials.to_string(),
        limit.matched.to_string(),
        limit.skipped.to_string(),
    ]
}

fn memory_line(memory: &MemoryStatus) -> String {
    let MemoryStatus { state_bytes, source, .. } = memory;
    let [now, max, budget] = [state_bytes.now, state_bytes.max, memory.budget_bytes].map(bytes);
    let node = memory.smallest_node.map(|node| format!(", limited by node {node}"));
    let node = node.unwrap_or_default();
    format!("memory       {now} of {max}{node} · budget {budget}, by {source}\n")
}

fn format_utilization(utilization: &Utilization) -> String {
    format!("{} of {}", utilization.now, utilization.max)
}

fn format_rate(rate: &CountAndRate) -> String {
    let per_second = rate.per_second;
    let decimals = if per_second < 100.0 { 1 } else { 0 };
    format!("{} · {per_second:.decimals$} per second", rate.total)
}

/// Formats a duration in its two largest units, as in `3 h 20 min`.
fn format_duration(seconds: f64) -> String {
    let seconds = seconds.max(0.0) as u64;
    let days = seconds / 86_400;
    let hours = seconds / 3600 % 24;
    let minutes = seconds / 60 % 60;
    let rest = seconds % 60;
    match (days, hours, minutes) {
        (0, 0, 0) => format!("{rest} s"),
        (0, 0, _) => format!("{minutes} min {rest} s"),
        (0, _, _) => format!("{hours} h {minutes} min"),
        _ => format!("{days} d {hours} h"),
    }
}

#[cfg(test)]
mod tests {
    use crate::admin::bodies::{PolicyStatus, ReloadFailure};

    use super::*;

    #[test]
    fn a_status_is_printed_as_a_summary_and_a_table() {
        let limit = |name: &str, window: Option<&str>, keys, denials| LimitStatus {
            api: "media".into(),
            name: name.into(),
            window: window.map(str::to_owned),
            kind: "bucket".into(),
            mode: "enforce".into(),
            keys,
            keys_max: 800,
            denials,
            matched: denials + 1,
            skipped: 0,
        };
        let status = Status {
            version: "0.1.0".into(),
            uptime_seconds: 192.7,
            starting: false,
            draining: false,
            policy: PolicyStatus {
                origin: "built-in example \"media\"".into(),
                version: "00000000000000ab".into(),
                age_seconds: 90_061.0,
                reloads: 1,
                failed_reloads: 1,
                last_error: Some(ReloadFailure {
                    message: "media.toml:7:3: unknown key `brust`".into(),
                    age_seconds: 65.0,
                }),
                overrides: 2,
                identities: 3,
            },
            apis: vec!["media".into()],
            limits: vec![limit("images_post", None, 12, 1), limit("read", Some("day"), 1, 120)],
            inline_keys: Utilization { now: 0, max: 800 },
            keys: Utilization { now: 13, max: 1000 },
            table_bytes: 1_250_000,
            memory: MemoryStatus {
                budget_bytes: 8_000_000,
                source: "--max-memory".into(),
                state_bytes: Utilization { now: 2_000_000, max: 4_000_000 },
                idle_bytes: 0,
                smallest_node: Some(2),
            },
            checks: CountAndRate { total: 121, per_second: 12.1 },
            denials: CountAndRate { total: 131, per_second: 0.1 },
            missing: vec![MissingAttribute {
                api: "media".into(),
                attribute: "mode".into(),
                denials: 130,
                invalid: 0,
                age_seconds: 3.4,
            }],
            alarms: Vec::new(),
            warnings: Vec::new(),
            notes: Vec::new(),
            rules: vec![RuleStatus {
                api: "media".into(),
                name: "bots".into(),
                effect: "deny".into(),
                matched: 0,
                skipped: 121,
            }],
            never_applied: vec![UnmatchedTarget {
                api: "media".into(),
                kind: "deny".into(),
                name: "bots".into(),
                skipped: 121,
                cause: "its requests lack `agent`".into(),
            }],
            wrong_tokens: 3,
            secret_fingerprint: String::new(),
            connections: Utilization { now: 1, max: 10_000 },
            certificates: [("tls.crt", 90_061.0), ("ca.crt", 3e8)]
                .map(|(file, expires_seconds)| CertificateStatus {
                    file: file.to_owned(),
                    expires_seconds,
                })
                .into(),
        };
        let expected = "\
tollkeeper 0.1.0 · up 3 min 12 s · serving
policy       built-in example \"media\" · version 00000000000000ab · 1 d 1 h old
             not in effect for 1 min 5 s: media.toml:7:3: unknown key `brust`
changes      1 reload · 1 failed · 2 overrides · 3 identities
keys         13 of 1000 · table 1.2 MB
checks       121 · 12.1 per second
denials      131 · 0.1 per second
             130 in media for lack of `mode` · the last 3 s ago
connections  1 of 10000 · 3 wrong tokens refused
memory       2.0 MB of 4.0 MB, limited by node 2 · budget 8.0 MB, by --max-memory
certificates tls.crt expires in 1 d 1 h

api    limit        kind    mode     keys  most  denials  matched  skipped
media  images_post  bucket  enforce    12   800        1        2        0
media  read.day     bucket  enforce     1   800      120      121        0

api    rule  effect  matched  skipped
media  bots  deny          0      121

api    not applied under this policy  likely cause
media  deny bots                      its requests lack `agent`";
        assert_eq!(as_text(&status), expected);
        assert!(as_text(&Status { starting: true, ..status }).contains(" 12 s · starting: "));
    }

    #[test]
    fn durations_and_sizes_are_short() {
        assert_eq!(
            [format_duration(0.9), format_duration(59.0), format_duration(3600.0)],
            ["0 s", "59 s", "1 h 0 min"]
        );
        assert_eq!([bytes(999), bytes(1000), bytes(2_500_000_000)], ["999 B", "1.0 kB", "2.5 GB"]);
    }
}
