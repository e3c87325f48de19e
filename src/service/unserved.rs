//! Callers that reach a port and get no decision. Gateways let requests pass then, and mostly say
//! nothing. So each port counts these callers by cause, for the metrics, the log and the console.

use std::fmt::Display;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::metrics::cells::Protocol;

/// The log has one line for a port and a cause in this many seconds.
const LOG_EVERY_SECONDS: u32 = 10;

/// The console shows a cause for this many seconds.
const RECENT_SECONDS: u32 = 60;

/// The most characters of a detail. A longer one is cut.
const DETAIL_CHARS_MAX: usize = 160;

/// Why a caller got no decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnservedCause {
    /// The handshake of TLS failed.
    TlsHandshake,
    /// It does not speak TLS, but must.
    NeedsTls,
    /// It speaks TLS, but the port does not.
    UnexpectedTls,
    /// It speaks another protocol than the port.
    WrongProtocol,
    /// The port has as many connections as it allows.
    TooManyConnections,
    /// The process has no file descriptor for another connection.
    OpenFiles,
    /// The server has reset its HTTP/2 stream.
    ResetStream,
    /// It asked for a method, a path or an API that does not exist.
    NotFound,
    /// It lacks a certificate, a token or a right.
    NotAllowed,
    /// Its request is not valid.
    BadRequest,
    /// It gave up before the decision.
    GivenUp,
}

impl UnservedCause {
    /// All causes, in the order of their numbers.
    pub const ALL: [Self; 11] = [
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
        Self::GivenUp,
    ];

    /// The value of the label in metrics.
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
            Self::GivenUp => "given_up",
        }
    }

    /// What the operator can do.
    const fn help(self, protocol: Protocol) -> &'static str {
        match (self, protocol) {
            (Self::TlsHandshake, _) => {
                "check that both ends have valid certificates of the same CA, and the client's TLS \
                 settings"
            }
            (Self::NeedsTls, _) => {
                "turn TLS on in the client, or name the port in `--insecure` if its network is \
                 trusted"
            }
            (Self::UnexpectedTls, _) => "start with `--tls`, or turn TLS off in the client",
            (Self::WrongProtocol, Protocol::Envoy) => {
                "this port speaks gRPC, so give Envoy's cluster `http2_protocol_options`, or the \
                 Kubernetes service `appProtocol: grpc`"
            }
            (Self::WrongProtocol, _) => {
                "point the client to the port for its protocol: `--rls` for gRPC, `--http`, \
                 `--resp` for Redis, or `--listen` for the binary protocol"
            }
            (Self::TooManyConnections, _) => {
                "raise `--max-connections` or `--max-memory`, or have the clients open fewer"
            }
            (Self::OpenFiles, _) => {
                "raise the hard limit of open files: `LimitNOFILE` in systemd, `--ulimit nofile` in \
                 Docker, or `ulimit -Hn`"
            }
            (Self::ResetStream, Protocol::Envoy) => {
                "set `authority` in Envoy's `envoy_grpc` to a host name, send smaller headers, or \
                 lower the cluster's `max_concurrent_streams`"
            }
            (Self::ResetStream, _) => "send valid and smaller headers, or fewer requests at a time",
            (Self::NotFound, _) => "correct the name in the client's settings",
            (Self::NotAllowed, _) => {
                "give the client a certificate or a token, and its principal the right"
            }
            (Self::BadRequest, _) => "correct what the client sends",
            (Self::GivenUp, _) => "if this is frequent, raise the gateway's `timeout`",
        }
    }
}

/// The callers of one port that got no decision.
#[derive(Default)]
pub struct Unserved([Tally; UnservedCause::ALL.len()]);

#[derive(Default)]
struct Tally {
    count: AtomicU64,
    /// Whether a caller was described since the last line of the log. Later ones are only counted,
    /// so a flood takes no lock.
    is_described: AtomicBool,
    latest: Mutex<Latest>,
}

#[derive(Default)]
struct Latest {
    client: Option<IpAddr>,
    detail: String,
    /// The count at the last line of the log.
    logged: u64,
    /// Seconds until the log may have another line.
    quiet_seconds: u32,
    /// Seconds until the console forgets the cause.
    recent_seconds: u32,
}

/// A line for the log.
#[derive(Debug)]
pub struct UnservedLine {
    /// Why the callers got no decision.
    pub cause: UnservedCause,
    /// How many there were since the last line.
    pub count: u64,
    /// The first of them, if its address is known.
    pub client: Option<IpAddr>,
    /// What happened to it, and what helps.
    pub sentence: String,
}

impl Unserved {
    /// Counts a caller. `detail` says what happened, and may contain what the caller has sent.
    #[cold]
    pub fn note(&self, cause: UnservedCause, client: Option<IpAddr>, detail: &dyn Display) {
        let tally = &self.0[cause as usize];
        // The flag only saves work: the lock orders everything else.
        if tally.is_described.load(Ordering::Relaxed) {
            tally.count.fetch_add(1, Ordering::Relaxed);
            return;
        }
        let visible = |char: char| if char.is_ascii_graphic() { char } else { ' ' };
        let mut latest = tally.lock();
        latest.detail = detail.to_string().chars().take(DETAIL_CHARS_MAX).map(visible).collect();
        (latest.client, latest.recent_seconds) = (client, RECENT_SECONDS);
        tally.is_described.store(true, Ordering::Relaxed);
        tally.count.fetch_add(1, Ordering::Relaxed);
    }

    /// How many callers got no decision for this cause.
    pub fn count(&self, cause: UnservedCause) -> u64 {
        self.0[cause as usize].count.load(Ordering::Relaxed)
    }

    /// Lets a second pass. Returns the lines that are due in the log.
    pub fn tick(&self, protocol: Protocol) -> Vec<UnservedLine> {
        let due = |(cause, tally): (UnservedCause, &Tally)| {
            let mut latest = tally.lock();
            latest.quiet_seconds = latest.quiet_seconds.saturating_sub(1);
            latest.recent_seconds = latest.recent_seconds.saturating_sub(1);
            let count = self.count(cause) - latest.logged;
            if count == 0 || latest.quiet_seconds > 0 {
                return None;
            }
            latest.logged += count;
            (latest.quiet_seconds, latest.recent_seconds) = (LOG_EVERY_SECONDS, RECENT_SECONDS);
            tally.is_described.store(false, Ordering::Relaxed);
            let sentence = sentence(protocol, cause, &latest.detail);
            Some(UnservedLine { cause, count, client: latest.client, sentence })
        };
        UnservedCause::ALL.into_iter().zip(&self.0).filter_map(due).collect()
    }

    /// A sentence for each cause of about the last minute.
    pub fn recent(&self, protocol: Protocol) -> impl Iterator<Item = (UnservedCause, String)> {
        UnservedCause::ALL.into_iter().zip(&self.0).filter_map(move |(cause, tally)| {
            let latest = tally.lock();
            (latest.recent_seconds > 0).then(|| (cause, sentence(protocol, cause, &latest.detail)))
        })
    }
}

impl Tally {
    fn lock(&self) -> MutexGuard<'_, Latest> {
        self.latest.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn sentence(protocol: Protocol, cause: UnservedCause, detail: &str) -> String {
    let (flag, lacking) = match protocol {
        Protocol::Binary => ("--listen", "decision"),
        Protocol::Admin => ("--admin", "answer"),
        Protocol::Resp => ("--resp", "decision"),
        Protocol::Http => ("--http", "decision"),
        Protocol::Envoy => ("--rls", "decision"),
    };
    format!("callers of `{flag}` get no {lacking}: {detail}; {}", cause.help(protocol))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_is_logged_every_ten_seconds_and_then_forgotten() {
        let (unserved, mut lines) = (Unserved::default(), Vec::new());
        for second in 0..200 {
            for _ in 0..if second < 25 { 100 } else { 0 } {
                unserved.note(UnservedCause::NotFound, None, &second);
            }
            lines.extend(unserved.tick(Protocol::Envoy).iter().map(|line| (second, line.count)));
            assert_eq!(unserved.recent(Protocol::Envoy).count(), usize::from(second < 90));
        }
        assert_eq!(lines, [(0, 100), (10, 1000), (20, 1000), (30, 400)]);
    }

    #[test]
    fn each_cause_has_its_own_count_and_a_short_printable_sentence() {
        for cause in UnservedCause::ALL {
            let unserved = Unserved::default();
            unserved.note(cause, None, &"a\n\u{202e}\u{1b}".repeat(1000));
            for protocol in Protocol::ALL {
                let [(found, sentence)] = &unserved.recent(protocol).collect::<Vec<_>>()[..] else {
                    panic!("{cause:?}");
                };
                assert_eq!((*found, unserved.count(cause)), (cause, 1));
                assert!(sentence.len() < 400 && sentence.bytes().all(|b| (32..127).contains(&b)));
            }
        }
    }
}
