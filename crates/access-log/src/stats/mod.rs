//! What the reader has learnt about the logs besides their requests: their formats, the lines that
//! it could not read, and all that speaks against its reading.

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

/// So many unreadable lines are kept, to show them.
const UNREADABLE_EXAMPLES_MAX: usize = 10;

/// The most bytes that are shown of a line or a value.
const EXCERPT_BYTES_MAX: usize = 120;

/// So many services of a file are kept. Two show that it has the lines of several programs.
const SERVICES_MAX: usize = 2;

/// A fingerprint has the values of so many requests, and the times of all.
const HASHED_REQUESTS_MAX: u64 = 1000;

/// Any fixed key will do, because a collision only causes a needless warning.
const FINGERPRINT: ahash::RandomState = ahash::RandomState::with_seeds(1, 2, 3, 4);

/// What is known about all lines together.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ReadStats {
    /// How many are requests.
    pub requests: u64,
    /// How many are not. Blank lines, comments and headers do not count.
    pub unreadable: u64,
    /// How many of those are [harmless](LineError::is_harmless).
    pub harmless: u64,
    /// The first few unreadable lines. If there are too many, harmless ones are dropped first.
    pub first_unreadable: Vec<UnreadableExample>,
    /// One for each file, in the order in which they were read.
    pub files: Vec<FileStats>,
    /// What has written the requests.
    pub gateways: Vec<Gateway>,
    /// For each wanted value, how many requests have it.
    pub with_value: Vec<u64>,
    /// How many requests have a duration.
    pub with_duration: u64,
    /// How many have a forwarded header.
    pub with_forwarded: u64,
    /// Whether some request has a query in its path.
    pub has_queries: bool,
    /// How many have a time without fractions of a second.
    pub with_coarse_time: u64,
    /// Whether some time was taken for UTC, because it names no zone.
    pub lacks_zone: bool,
    /// Whether the month was taken to be first in dates that do not show it.
    pub has_guessed_date_order: bool,
    /// When the first and the last request began, in nanoseconds since 1970.
    pub time_range: Option<(u64, u64)>,
    /// Hashes in the place of the address.
    pub hashed_addresses: Anomaly,
    /// Any other text in that place.
    pub text_addresses: Anomaly,
    /// Addresses with more fields beside them than their format has.
    pub addresses_with_extra_fields: Anomaly,
    /// Addresses that directly follow another one.
    pub second_addresses: Anomaly,
    /// Values that stand in the place of the status, but are not an HTTP status.
    pub invalid_statuses: Anomaly,
    /// Times that are too early to be true, because there were no web servers yet.
    pub implausible_times: Anomaly,
    /// Values of 1 or more in a field `duration`, which have no unit and were taken for seconds.
    pub long_durations: Anomaly,
    /// The requests that may have come through a proxy.
    pub proxied: ProxyStats,
}

/// What is known about one file.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct FileStats {
    /// How many of its lines are requests.
    pub requests: u64,
    /// How many cannot be read, without the harmless ones.
    pub unreadable: u64,
    /// The formats of its requests.
    pub formats: Vec<DetectedFormat>,
    /// What its lines were wrapped in.
    pub wrappers: Vec<&'static str>,
    /// The first two services of Compose that have requests in it.
    pub services: Vec<String>,
    /// The flag to try for lines that cannot be read, or whose address or path was not found.
    pub hint: Option<Hint>,
    /// Files with the same requests have the same fingerprint.
    pub fingerprint: u64,
}

/// A format of a file, with the names of the fields that were taken for each value.
#[derive(Debug, PartialEq, Eq)]
pub struct DetectedFormat {
    /// What it is called.
    pub name: &'static str,
    /// What writes it.
    pub gateway: Gateway,
    /// How many requests have it.
    pub requests: u64,
    /// How many words stand before the first of them.
    pub prefix_words: usize,
    /// Where the time, the address, the forwarded header, the method and the path were found. Each
    /// pair has the name that `--field` uses and the name in the log, such as `ip` and
    /// `remote_addr`. The latter comes from the first line that has the value.
    pub fields: [(&'static str, Option<String>); 5],
}

/// A line that is no request.
#[derive(Debug, PartialEq, Eq)]
pub struct UnreadableExample {
    /// The number of its file, from 0.
    pub source: u32,
    /// Its number, from 1.
    pub line: u64,
    /// What is wrong.
    pub error: LineError,
    /// How it begins.
    pub excerpt: String,
}

/// The requests that have one kind of doubtful value.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Anomaly {
    /// How many there are.
    pub requests: u64,
    /// The value of the first.
    pub example: String,
}

impl ReadStats {
    /// Counts a request.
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

    /// Counts so many lines of the current file that are no request. The first has this number and
    /// text.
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
    /// Notes the service in a line such as `web-1  | …`. Its replicas count as one.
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
