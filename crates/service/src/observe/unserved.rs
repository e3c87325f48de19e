//! Counts and explains connections and calls that got no decision.
//!
//! Gateways usually fail open on these errors without saying so. Each port therefore counts them by
//! cause, for the metrics, the server log and the console.
//!
//! A *detail* is the text that describes one error. Errors with the same cause share a log line,
//! except that some causes have a line per detail, such as one for each unknown Redis command. So
//! do unknown APIs and classes, which requests for unknown paths must not hide.

use std::fmt::Display;
use std::net::IpAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use tollkeeper_platform::metrics::cells::Protocol;

use crate::lock;

const LOG_INTERVAL_SECONDS: u32 = 10;

/// How long an error is listed as a current problem.
const RECENT_SECONDS: u32 = 60;

/// Leaves room for a script's hash and the server's own error text.
const DETAIL_CHARS_MAX: usize = 200;

/// How many distinct details of one cause get their own log line at a time. The rest share a line.
const DETAILS_MAX: usize = 16;

/// How many of those lines one command or script may take, so that its errors hide no others.
const DETAILS_PER_SUBJECT_MAX: usize = 4;

/// The detail for a client that closed its connection or reset its stream before the response.
pub const DISCONNECTED_EARLY: &str = "a client disconnected or cancelled before the response";

/// The reason why a connection or call got no decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnservedCause {
    TlsHandshake,
    /// The port requires TLS, but the client does not use it.
    NeedsTls,
    /// The client uses TLS, but the port does not.
    UnexpectedTls,
    WrongProtocol,
    TooManyConnections,
    /// The process is out of file descriptors.
    OpenFiles,
    /// The server reset an HTTP/2 stream.
    ResetStream,
    /// The method, path, API or class does not exist.
    NotFound,
    /// The client lacks a certificate, token or permission.
    NotAllowed,
    BadRequest,
    /// The client gave up before the decision.
    CallerGone,
    /// A Lua script is not allowed, does not compile, or exceeded its budget.
    RefusedScript,
    /// A Redis command or script returned an error.
    FailedCommand,
    /// The server does not implement a Redis command.
    UnknownCommand,
}

impl UnservedCause {
    /// All causes, in the order of their discriminants. The console uses this order, so the cause
    /// that is often harmless comes last.
    pub const ALL: [Self; 14] = [
        Self::TlsHandshake,
        Self::NeedsTls,
        Self::UnexpectedTls,
        Self::WrongProtocol,
        Self::TooManyConnections,
        Self::OpenFiles,
        Self::ResetStream,
        Self::NotFound,
        Self::NotAllowed,
        Self::BadRequest,
        Self::CallerGone,
        Self::RefusedScript,
        Self::FailedCommand,
        Self::UnknownCommand,
    ];

    /// Returns the label for metrics and logs.
    pub const fn name(self) -> &'static str {
        match self {
            Self::TlsHandshake => "tls_handshake",
            Self::NeedsTls => "needs_tls",
            Self::UnexpectedTls => "unexpected_tls",
            Self::WrongProtocol => "wrong_protocol",
            Self::TooManyConnections => "too_many_connections",
            Self::OpenFiles => "open_files",
            Self::ResetStream => "reset_stream",
            Self::NotFound => "not_found",
            Self::NotAllowed => "not_allowed",
            Self::BadRequest => "bad_request",
            Self::CallerGone => "given_up",
            Self::RefusedScript => "refused_script",
            Self::FailedCommand => "failed_command",
            Self::UnknownCommand => "unknown_command",
        }
    }

    /// Whether each detail is reported separately. A harmless command that a client tries on
    /// connecting must not hide one that its limiter needs.
    const fn has_line_per_detail(self) -> bool {
        matches!(self, Self::UnknownCommand | Self::RefusedScript | Self::FailedCommand)
    }

    /// Returns advice for the operator.
    const fn help(self, protocol: Protocol) -> &'static str {
        match (self, protocol) {
            (Self::TlsHandshake, _) => {
                "check that both ends have valid certificates from the same CA, and check the \
                 client's TLS settings"
            }
            (Self::NeedsTls, _) => {
                "enable TLS in the client, or list the port in `--insecure` if its network is \
                 trusted"
            }
            (Self::UnexpectedTls, _) => "start with `--tls`, or disable TLS in the client",
            (Self::WrongProtocol, Protocol::Envoy) => {
                "this port speaks gRPC, so give Envoy's cluster `http2_protocol_options`, or the \
                 Kubernetes service `appProtocol: grpc`"
            }
            (Self::WrongProtocol, _) => {
                "point the client to the port for its protocol: `--rls` for gRPC, `--http`, \
                 `--resp` for Redis, or `--listen` for the binary protocol"
            }
            (Self::TooManyConnections, _) => {
                "raise `--max-connections` or `--max-memory`, or have the clients open fewer \
                 connections"
            }
            (Self::OpenFiles, _) => {
                "raise the hard limit on open files: `LimitNOFILE` in systemd, `--ulimit nofile` \
                 in Docker, or `ulimit -Hn`"
            }
            (Self::ResetStream, Protocol::Envoy) => {
                "set `authority` in Envoy's `envoy_grpc` to a host name, send smaller headers, or \
                 lower the cluster's `max_concurrent_streams`"
            }
            (Self::ResetStream, _) => "send valid and smaller headers, or fewer requests at a time",
            (Self::NotFound, _) => "correct the name in the client's settings",
            (Self::NotAllowed, _) => {
                "give the client a certificate or a token, and grant its principal the required \
                 permission"
            }
            (Self::BadRequest, _) => "fix the client's request",
            (Self::CallerGone, Protocol::Http | Protocol::Resp) => {
                "if this is frequent, raise the gateway's `timeout`, or set \
                 `--answer-within` below it"
            }
            (Self::CallerGone, _) => "if this is frequent, raise the gateway's `timeout`",
            (Self::UnknownCommand, _) => {
                "a limiter that needs this command may fail open, so check that it still denies; \
                 docs/reference/redis-commands.md lists the commands"
            }
            (Self::RefusedScript, _) => {
                "the limiter that uses this script may fail open, so allow or fix the script"
            }
            (Self::FailedCommand, _) => {
                "a limiter that hides this error may fail open, so check that it still denies"
            }
        }
    }
}

/// The errors of one port, by cause.
#[derive(Default)]
pub struct Unserved([CauseStats; UnservedCause::ALL.len()]);

#[derive(Default)]
struct CauseStats {
    count: AtomicU64,
    /// Whether the next log line already has an example. Further errors are then only counted, so a
    /// flood takes no lock. Errors with a line per detail ignore this flag.
    is_described: AtomicBool,
    groups: Mutex<ErrorGroups>,
}

#[derive(Default)]
struct ErrorGroups {
    /// The groups for individual details, each with its count.
    by_detail: Vec<(ErrorGroup, u64)>,
    /// The group for all remaining errors.
    other: ErrorGroup,
    /// The errors ever counted in `by_detail`, including groups that have expired.
    counted_by_detail: u64,
}

/// Errors that share a log line.
#[derive(Default)]
struct ErrorGroup {
    client: Option<IpAddr>,
    detail: String,
    /// The count at the last log line.
    logged: u64,
    /// Seconds until the next line may be logged.
    quiet_seconds: u32,
    /// Seconds until the group is no longer a current problem.
    recent_seconds: u32,
}

/// A summary of similar errors.
#[derive(Debug)]
pub struct UnservedLine {
    pub cause: UnservedCause,
    pub count: u64,
    /// The address of one affected client, if known.
    pub client: Option<IpAddr>,
    /// What happened, and how to fix it.
    pub message: String,
}

impl Unserved {
    /// Counts an error. `detail` may come from the client, so it is truncated and sanitized.
    #[cold]
    pub fn record(&self, cause: UnservedCause, client: Option<IpAddr>, detail: &dyn Display) {
        let cause_stats = &self.0[cause as usize];
        // Relaxed is enough: the flag only saves work, and the lock orders everything else.
        if cause.has_line_per_detail() {
            cause_stats.record_by_detail(client, detail);
        } else if cause_stats.is_described.load(Ordering::Relaxed) {
            cause_stats.count.fetch_add(1, Ordering::Relaxed);
        } else {
            let detail = sanitize(detail);
            let mut error_groups = lock(&cause_stats.groups);
            error_groups.other.describe(client, detail);
            cause_stats.is_described.store(true, Ordering::Relaxed);
            cause_stats.count.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Counts a call for an API or class that the policy lacks. Each name gets its own line.
    #[cold]
    pub fn record_unknown_name(&self, client: Option<IpAddr>, detail: &dyn Display) {
        self.0[UnservedCause::NotFound as usize].record_by_detail(client, detail);
    }

    pub fn count(&self, cause: UnservedCause) -> u64 {
        self.0[cause as usize].count.load(Ordering::Relaxed)
    }

    /// Returns the lines that are due, each with the count since its last line. Call it once per
    /// second.
    pub fn tick(&self, protocol: Protocol) -> Vec<UnservedLine> {
        let mut lines = Vec::new();
        for (cause, cause_stats) in UnservedCause::ALL.into_iter().zip(&self.0) {
            let mut error_groups = lock(&cause_stats.groups);
            for (error_group, count) in error_groups.with_counts(self.count(cause)) {
                let Some(count) = error_group.tick(count) else { continue };
                cause_stats.is_described.store(false, Ordering::Relaxed);
                let message = format_message(protocol, cause, &error_group.detail);
                lines.push(UnservedLine { cause, count, client: error_group.client, message });
            }
            error_groups.by_detail.retain(|(error_group, _)| error_group.recent_seconds > 0);
        }
        lines
    }

    /// Returns the errors that occurred in the last minute, with cumulative counts.
    pub fn recent(&self, protocol: Protocol) -> Vec<UnservedLine> {
        let mut lines = Vec::new();
        for (cause, cause_stats) in UnservedCause::ALL.into_iter().zip(&self.0) {
            let mut error_groups = lock(&cause_stats.groups);
            let error_groups = error_groups.with_counts(self.count(cause));
            for (error_group, count) in
                error_groups.filter(|(error_group, _)| error_group.recent_seconds > 0)
            {
                let message = format_message(protocol, cause, &error_group.detail);
                lines.push(UnservedLine { cause, count, client: error_group.client, message });
            }
        }
        lines
    }
}

impl CauseStats {
    fn record_by_detail(&self, client: Option<IpAddr>, detail: &dyn Display) {
        let detail = sanitize(detail);
        let mut error_groups = lock(&self.groups);
        error_groups.count_by_detail(&detail).describe(client, detail);
        self.count.fetch_add(1, Ordering::Relaxed);
    }
}

impl ErrorGroups {
    /// Counts an error in the group for `detail`, and returns that group. A subject with too many
    /// groups reuses its last one. Returns `other` if the cause has too many groups.
    fn count_by_detail(&mut self, detail: &str) -> &mut ErrorGroup {
        let details = self.by_detail.iter().map(|(error_group, _)| &error_group.detail).enumerate();
        let same_detail =
            details.clone().find(|(_, known)| without_figures(known).eq(without_figures(detail)));
        let mut same_subject = details.filter(|(_, known)| subject(known) == subject(detail));
        let group = same_detail.or_else(|| same_subject.nth(DETAILS_PER_SUBJECT_MAX - 1));
        let index = group.map_or(self.by_detail.len(), |(index, _)| index);
        if index == DETAILS_MAX {
            return &mut self.other;
        }

        if index == self.by_detail.len() {
            self.by_detail.push(Default::default());
        }
        let (error_group, count) = &mut self.by_detail[index];
        *count += 1;
        self.counted_by_detail += 1;
        error_group
    }

    /// Returns each group with its count. `total` is the cause's count, and must be read under the
    /// lock.
    fn with_counts(&mut self, total: u64) -> impl Iterator<Item = (&mut ErrorGroup, u64)> {
        let by_detail = self.by_detail.iter_mut().map(|(error_group, count)| (error_group, *count));
        by_detail.chain([(&mut self.other, total - self.counted_by_detail)])
    }
}

impl ErrorGroup {
    fn describe(&mut self, client: Option<IpAddr>, detail: String) {
        self.client = client;
        self.detail = detail;
        self.recent_seconds = RECENT_SECONDS;
    }

    /// Advances by one second, and returns the number of new errors if a line is due.
    fn tick(&mut self, count: u64) -> Option<u64> {
        self.quiet_seconds = self.quiet_seconds.saturating_sub(1);
        self.recent_seconds = self.recent_seconds.saturating_sub(1);
        if count == self.logged || self.quiet_seconds > 0 {
            return None;
        }
        self.quiet_seconds = LOG_INTERVAL_SECONDS;
        self.recent_seconds = RECENT_SECONDS;
        Some(count - std::mem::replace(&mut self.logged, count))
    }
}

/// Returns the text before the first colon, which names the command or script that failed.
fn subject(detail: &str) -> &str {
    detail.split_once(": ").map_or(detail, |(subject, _)| subject)
}

/// Returns the words of `detail` that are not numbers. A figure that changes, such as the memory
/// limit, does not make a new problem.
fn without_figures(detail: &str) -> impl Iterator<Item = &str> {
    detail.split(' ').filter(|word| !word.bytes().all(|byte| byte.is_ascii_digit()))
}

fn sanitize(detail: &dyn Display) -> String {
    let visible = |char: char| if char.is_ascii_graphic() { char } else { ' ' };
    let detail = detail.to_string();
    let mut chars = detail.chars().map(visible);
    let mut text: String = chars.by_ref().take(DETAIL_CHARS_MAX).collect();
    if chars.next().is_some() {
        text.push_str("[...]");
    }
    text
}

fn format_message(protocol: Protocol, cause: UnservedCause, detail: &str) -> String {
    let (flag, missing) = match protocol {
        Protocol::Binary => ("--listen", "decision"),
        Protocol::Admin => ("--admin", "answer"),
        Protocol::Resp => ("--resp", "decision"),
        Protocol::Http => ("--http", "decision"),
        Protocol::Envoy => ("--rls", "decision"),
    };
    let detail = detail.trim_end_matches('.');
    format!("callers of `{flag}` get no {missing}: {detail}; {}", cause.help(protocol))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_is_logged_every_ten_seconds_and_then_forgotten() {
        let (unserved, mut lines) = (Unserved::default(), Vec::new());
        for second in 0..200 {
            for _ in 0..if second < 25 { 100 } else { 0 } {
                unserved.record(UnservedCause::NotFound, None, &second);
            }
            lines.extend(unserved.tick(Protocol::Envoy).iter().map(|line| (second, line.count)));
            assert_eq!(unserved.recent(Protocol::Envoy).len(), usize::from(second < 90));
        }
        assert_eq!(lines, [(0, 100), (10, 1000), (20, 1000), (30, 400)]);
    }

    #[test]
    fn unknown_paths_hide_no_unknown_api_and_many_names_share_a_line() {
        let unserved = Unserved::default();
        (0..100).for_each(|_| unserved.record(UnservedCause::NotFound, None, &"/favicon.ico"));
        unserved.record_unknown_name(None, &"shpo");
        let lines = unserved.tick(Protocol::Http);
        let lines = lines.iter().map(|line| (line.message.contains("shpo"), line.count));
        assert_eq!(lines.collect::<Vec<_>>(), [(true, 1), (false, 100)]);

        (0..1000).for_each(|name| unserved.record_unknown_name(None, &format!("`{name}`")));
        assert_eq!(unserved.recent(Protocol::Http).len(), DETAILS_MAX + 1);
        assert_eq!(unserved.count(UnservedCause::NotFound), 1101);
    }

    #[test]
    fn a_frequent_command_hides_no_other() {
        let (unserved, cause, mut lines) =
            (Unserved::default(), UnservedCause::UnknownCommand, Vec::new());
        let brief = |line: &UnservedLine| (line.message.contains("RARE"), line.count);
        for second in 0..100 {
            (0..100).for_each(|_| unserved.record(cause, None, &"FREQUENT"));
            if second == 3 {
                unserved.record(cause, None, &"RARE");
            }
            lines.extend(unserved.tick(Protocol::Resp).iter().map(|line| (second, brief(line))));
            let mut expected = vec![(false, 100 * (second + 1))];
            expected.extend((3..63).contains(&second).then_some((true, 1)));
            assert!(unserved.recent(Protocol::Resp).iter().map(brief).eq(expected), "{second}");
        }
        assert_eq!(lines[..3], [(0, (false, 100)), (3, (true, 1)), (10, (false, 1000))]);
        assert_eq!((lines.len(), unserved.count(cause)), (11, 10_001));
    }

    #[test]
    fn details_beyond_the_maximum_share_a_line_and_all_are_counted() {
        let (unserved, cause) = (Unserved::default(), UnservedCause::RefusedScript);
        for round in 1..=2 {
            for script in 0..1000 {
                unserved.record(cause, None, &format!("a{}", round * 1000 + script));
            }
            let lines = unserved.tick(Protocol::Resp);
            let expected = [1; DETAILS_MAX].into_iter().chain([1000 - DETAILS_MAX as u64]);
            assert!(lines.iter().map(|line| line.count).eq(expected));
            assert!(lines[0].message.contains(&format!(": a{round}000;")));
            assert!((0..RECENT_SECONDS).all(|_| unserved.tick(Protocol::Resp).is_empty()));
            assert_eq!(
                (unserved.recent(Protocol::Resp).len(), unserved.count(cause)),
                (0, round * 1000)
            );
        }
    }

    #[test]
    fn details_that_differ_only_in_a_figure_share_a_line_with_the_latest_figure() {
        let (unserved, cause) = (Unserved::default(), UnservedCause::FailedCommand);
        let script = "5ce675d4602c519af2620de333bc1324ff0bc5b1";
        let detail = |bytes: u64| {
            format!(
                "the script {script} has failed: OOM the keys of Redis clients may take {bytes} \
                 bytes, and there is no room for more: raise --resp-max-bytes or --max-memory"
            )
        };
        (1..=100).for_each(|gigabytes| unserved.record(cause, None, &detail(gigabytes << 30)));
        let [line] = &unserved.recent(Protocol::Resp)[..] else { panic!("not one line") };
        assert_eq!(line.count, 100);
        assert!(line.message.contains(&format!(": {};", detail(100 << 30))), "{line:?}");
    }

    #[test]
    fn a_script_with_varying_errors_hides_no_other() {
        let (unserved, cause) = (Unserved::default(), UnservedCause::FailedCommand);
        let fail_often = || {
            for user in 0..100 {
                unserved.record(cause, None, &format!("the script a has failed: no user u{user}"));
            }
        };
        fail_often();
        unserved.record(cause, None, &"the script b has failed: OOM");
        fail_often();
        let lines = unserved.recent(Protocol::Resp);
        let lines = lines.iter().map(|line| (line.message.contains("script b"), line.count));
        let expected = [(false, 2), (false, 2), (false, 2), (false, 194), (true, 1)];
        assert_eq!(lines.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn a_truncated_detail_is_marked() {
        let longest = "a".repeat(DETAIL_CHARS_MAX);
        assert_eq!(sanitize(&longest), longest);
        assert_eq!(sanitize(&format!("{longest}b")), format!("{longest}[...]"));
    }

    #[test]
    fn each_cause_has_its_own_count_and_a_short_printable_sentence() {
        for cause in UnservedCause::ALL {
            let unserved = Unserved::default();
            unserved.record(cause, None, &"a\n\u{202e}\u{1b}".repeat(1000));
            for protocol in Protocol::ALL {
                let [UnservedLine { cause: found, message, .. }] = &unserved.recent(protocol)[..]
                else {
                    panic!("{cause:?}");
                };
                assert_eq!((*found, unserved.count(cause)), (cause, 1));
                assert!(message.len() < 400 && message.bytes().all(|b| (32..127).contains(&b)));
            }
        }
    }
}
