//! Statistics on what was read, skipped and guessed, from which the caller warns about a log that
//! may have been misread.

pub(crate) mod hint;

use std::hash::BuildHasher;

use tollkeeper_engine::time::SECOND;

use crate::error::LineError;
use crate::fields::names::{FORWARDED, IP, METHOD, PATH, SECONDS};
use crate::fields::values::AddressKind;
use crate::fields::{Fields, ProxyStats};
use crate::formats::Gateway;
use crate::input::prefix::split_prefix;
use crate::parse::detect::ParsedLine;
use crate::parse::text::MatchQuality;

use hint::Hint;

const UNREADABLE_EXAMPLES_MAX: usize = 10;

const EXCERPT_BYTES_MAX: usize = 120;

/// Two services are enough to show that a file mixes several programs' lines.
const SERVICES_MAX: usize = 2;

/// The fingerprint covers the values of this many requests, and the times of all.
const HASHED_REQUESTS_MAX: u64 = 1000;

/// Any fixed seed works, because a collision only causes a spurious warning.
const FINGERPRINT: ahash::RandomState = ahash::RandomState::with_seeds(1, 2, 3, 4);

/// Statistics over all logs.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ReadStats {
    pub requests: u64,
    /// The number of lines that are not requests, including harmless ones. Blank lines, comments
    /// and headers are not counted.
    pub unreadable: u64,
    /// The number of skipped lines for which [`LineError::is_harmless`] is true.
    pub harmless: u64,
    /// The first few skipped lines. Harmless lines are evicted to make room for others.
    pub first_unreadable: Vec<UnreadableExample>,
    /// One entry per log, in the order that the logs were read.
    pub files: Vec<FileStats>,
    pub gateways: Vec<Gateway>,
    /// For each wanted value, the number of requests in which it is not empty.
    pub with_value: Vec<u64>,
    pub with_duration: u64,
    /// The number of requests with a forwarded header.
    pub with_forwarded: u64,
    /// Whether any path has a query string.
    pub has_queries: bool,
    /// The number of requests whose time has no fractional seconds.
    pub with_coarse_time: u64,
    /// Whether any time was assumed to be in UTC.
    pub lacks_zone: bool,
    /// Whether ambiguous dates were read month first, and no date confirmed that order.
    pub has_guessed_date_order: bool,
    /// The earliest and latest start times, in nanoseconds since the Unix epoch.
    pub time_range: Option<(u64, u64)>,
    /// Client fields that hold a hash instead of an IP address.
    pub hashed_addresses: Anomaly,
    /// Client fields that hold neither an IP address nor a hash.
    pub text_addresses: Anomaly,
    /// Addresses that are followed by fields which the format does not explain.
    pub addresses_with_extra_fields: Anomaly,
    /// Lines with two leading addresses, of which either might be the client.
    pub second_addresses: Anomaly,
    pub invalid_statuses: Anomaly,
    /// Times before 1991, which predate public web servers.
    pub implausible_times: Anomaly,
    /// Unitless values of 1 or more in a `duration` field. They were read as seconds, but may be in
    /// a smaller unit.
    pub long_durations: Anomaly,
    pub proxied: ProxyStats,
}

/// Statistics for one log.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct FileStats {
    pub requests: u64,
    /// The number of lines that were skipped, excluding harmless ones.
    pub unreadable: u64,
    pub formats: Vec<DetectedFormat>,
    /// The names of the container and collector formats that wrapped the lines.
    pub wrappers: Vec<&'static str>,
    /// Up to two Docker Compose services that logged requests, without replica numbers.
    pub services: Vec<String>,
    /// A flag to try if lines were unreadable, or if their address or path was not found.
    pub hint: Option<Hint>,
    /// A hash of the requests, for detecting a log that was given twice.
    pub fingerprint: u64,
}

#[derive(Debug, PartialEq, Eq)]
pub struct DetectedFormat {
    pub name: &'static str,
    pub gateway: Gateway,
    pub requests: u64,
    /// The number of words skipped before the first request in this format.
    pub prefix_words: usize,
    /// Pairs of a value's name for `--field` and the log field that first supplied it, such as `ip`
    /// and `remote_addr`.
    pub fields: [(&'static str, Option<String>); 5],
}

#[derive(Debug, PartialEq, Eq)]
pub struct UnreadableExample {
    /// An index into [`ReadStats::files`].
    pub source: u32,
    /// The line number, starting at 1.
    pub line: u64,
    pub error: LineError,
    /// The start of the line.
    pub excerpt: String,
}

/// A count of the requests with one kind of suspicious value, and the first such value.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Anomaly {
    pub requests: u64,
    pub example: String,
}

impl ReadStats {
    pub(super) fn record_request(&mut self, parsed_line: &ParsedLine, fields: &Fields) {
        let start = parsed_line.timing.start;
        self.requests += 1;
        self.with_duration += u64::from(parsed_line.timing.duration.is_some());
        self.with_forwarded += u64::from(fields.get(FORWARDED).is_some());
        self.has_queries =
            self.has_queries || fields.get(PATH).is_some_and(|path| path.contains(&b'?'));
        self.with_coarse_time += u64::from(start.resolution_secs > 0);
        self.lacks_zone |= start.lacks_zone;
        for (count, value) in self.with_value.iter_mut().zip(fields.values()) {
            *count += u64::from(value.is_some_and(|value| !value.is_empty()));
        }

        let (first, last) = self.time_range.unwrap_or((start.nanos, start.nanos));
        self.time_range = Some((first.min(start.nanos), last.max(start.nanos)));
        if !self.gateways.contains(&parsed_line.format.gateway) {
            self.gateways.push(parsed_line.format.gateway);
        }
        self.record_anomalies(parsed_line, fields);
    }

    fn record_anomalies(&mut self, parsed_line: &ParsedLine, fields: &Fields) {
        let address = fields.get(IP);
        match parsed_line.score.address {
            AddressKind::Hash => self.hashed_addresses.record(address),
            AddressKind::Text => self.text_addresses.record(address),
            _ if parsed_line.score.quality == MatchQuality::Loose => {
                self.addresses_with_extra_fields.record(address)
            }
            _ if parsed_line.follows_address => self.second_addresses.record(address),
            _ => {}
        }
        self.invalid_statuses.record(fields.invalid_status());

        let timing = &parsed_line.timing;
        if !timing.start.is_plausible() {
            self.implausible_times.record(fields.get(timing.column));
        }

        if timing.duration >= Some(SECOND)
            && fields.field(SECONDS).is_some_and(|name| name.eq_ignore_ascii_case("duration"))
            && parsed_line.format.gateway == Gateway::Other
        {
            let seconds = fields.get(SECONDS);
            self.long_durations.record(seconds.filter(|text| !text.ends_with(b"s")));
        }
    }

    /// Records `count` unreadable lines in the current file. `line` and `text` describe the first
    /// of them.
    pub(super) fn record_unreadable(
        &mut self,
        line: u64,
        text: &[u8],
        error: LineError,
        count: u64,
    ) {
        self.unreadable += count;
        let examples = &mut self.first_unreadable;
        if error.is_harmless() {
            self.harmless += count;
        } else if examples.len() == UNREADABLE_EXAMPLES_MAX
            && let Some(index) = examples.iter().rposition(|examples| examples.error.is_harmless())
        {
            examples.remove(index);
        }

        if examples.len() < UNREADABLE_EXAMPLES_MAX {
            let source = self.files.len() as u32;
            examples.push(UnreadableExample { source, line, error, excerpt: excerpt(text) });
        }
    }
}

impl FileStats {
    /// Records the service name if `line` has a Docker Compose prefix such as `web-1 |`. Replicas
    /// count as one service.
    pub(super) fn record_service(&mut self, line: &[u8]) {
        let Some(name) =
            split_prefix(line, 1).filter(|prefix_split| prefix_split.rest.starts_with(b"| "))
        else {
            return;
        };
        let name = String::from_utf8_lossy(name.last_word);
        let name =
            name.trim_end_matches(|letter: char| letter.is_ascii_digit() || "-_.".contains(letter));

        if self.services.len() < SERVICES_MAX && self.services.iter().all(|known| known != name) {
            self.services.push(name.to_owned());
        }
    }

    pub(super) fn record_request(&mut self, parsed_line: &ParsedLine, fields: &Fields) {
        self.requests += 1;
        self.fingerprint = self.fingerprint.wrapping_add(parsed_line.timing.start.nanos);
        if self.requests <= HASHED_REQUESTS_MAX {
            for value in fields.values() {
                self.fingerprint = BuildHasher::hash_one(&FINGERPRINT, (self.fingerprint, value));
            }
        }

        let known = self.formats.iter().position(|found| found.name == parsed_line.format.name);
        let index = known.unwrap_or(self.formats.len());
        if known.is_none() {
            self.formats.push(DetectedFormat {
                name: parsed_line.format.name,
                gateway: parsed_line.format.gateway,
                requests: 0,
                prefix_words: parsed_line.prefix_words,
                fields: ["time", "ip", "forwarded", "method", "path"].map(|name| (name, None)),
            });
        }

        let found = &mut self.formats[index];
        found.requests += 1;
        let columns = [parsed_line.timing.column, IP, FORWARDED, METHOD, PATH];
        for ((_, field), column) in found.fields.iter_mut().zip(columns) {
            if field.is_none() {
                *field = fields.field(column).map(|name| excerpt(name.as_bytes()));
            }
        }
    }
}

impl Anomaly {
    fn record(&mut self, value: Option<&[u8]>) {
        let Some(value) = value else { return };
        if self.requests == 0 {
            self.example = excerpt(value);
        }
        self.requests += 1;
    }
}

fn excerpt(text: &[u8]) -> String {
    String::from_utf8_lossy(&text[..text.len().min(EXCERPT_BYTES_MAX)]).into_owned()
}
