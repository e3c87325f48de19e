//! Turns the fields of a log line into a request, whatever the log's format.
//!
//! A *field* is a named value in a line. A *column* is a value that the reader needs, such as the
//! start time or the client address. Gateways name their fields differently, and one line may have
//! several candidates for a column. `names` therefore maps each field to columns with a *rank*, and
//! the non-empty field with the lowest rank wins.
//!
//! For each line, a parser calls `Fields::clear` and then `Fields::set` for every field.
//! `Fields::finish` then derives the timing, method and path.

pub(crate) mod names;
pub(crate) mod values;

use std::cmp::Reverse;
use std::net::IpAddr;
use std::rc::Rc;

use tollkeeper_engine::cold_sort::ColdSort;
use tollkeeper_engine::time::SECOND;
use tollkeeper_policy::{TrustedProxies, UNKNOWN_ADDRESS, is_null, parse_address};

use crate::error::LineError;
use crate::formats::Format;
use crate::options::{BASE_VALUES, Options};
use crate::time::{
    DateOrder, LogTime, MICROSECOND, MILLISECOND, NANOSECOND, TimeReader, parse_duration,
    starts_with_time_of_day,
};

use names::{
    DATE, END, FORWARDED, FieldMapping, IP, METHOD, MICROS, MILLIS, NANOS, PATH, QUERY, REQUEST,
    RankedColumn, SECONDS, START, STATUS, TIME, TIME_TAKEN, ZONE,
};
use values::{
    AddressKind, hop_syntax, host_of_url, is_status, is_status_placeholder, last_hop, split_request,
};

/// The length of the longest text that `is_null` accepts.
const NULL_BYTES_MAX: usize = 6;

/// Added to the rank of an invalid status, so that a valid status from any field wins.
const INVALID_STATUS_PENALTY: usize = 1 << 20;

/// The rank of a column for which the line has no field.
const NO_FIELD: usize = usize::MAX;

/// The rank of a column whose field is present but empty.
const EMPTY_FIELD: usize = usize::MAX - 1;

/// The first column after those of [`BASE_VALUES`].
const FIRST_OPTIONAL: usize = IP + 1;

const PROXIES_MAX: usize = 1 << 13;

const CLIENTS_MAX: usize = 1 << 14;

#[derive(Clone)]
struct Column {
    /// Whether the value is a cost, and so must be a whole number.
    is_amount: bool,
    value: Vec<u8>,
    rank: usize,
    /// The name of the field that supplied `value`. Stale if `value` is empty.
    field: Rc<str>,
}

/// The columns of the current line, indexed by the constants in `names`. Reused for every line of a
/// file.
pub(super) struct Fields {
    columns: Vec<Column>,
    /// The index of the `@host` column, if that value is wanted.
    host: Option<usize>,
    times: TimeReader,
}

#[derive(Clone, Copy)]
pub(super) struct Timing {
    pub(super) start: LogTime,
    /// The duration in nanoseconds, if known.
    pub(super) duration: Option<u64>,
    /// The column from which `start` was derived.
    pub(super) column: usize,
}

impl Fields {
    /// # Panics
    ///
    /// Panics unless `options.wanted` starts with [`BASE_VALUES`].
    pub(super) fn new(options: &Options) -> Self {
        let names = options.wanted.iter().map(|wanted| &*wanted.name);
        assert!(names.clone().take(BASE_VALUES.len()).eq(BASE_VALUES));

        let empty =
            Column { is_amount: false, value: Vec::new(), rank: NO_FIELD, field: "".into() };
        let mut columns = vec![empty.clone(); METHOD];
        for wanted in &options.wanted {
            columns.push(Column { is_amount: wanted.is_amount, ..empty.clone() });
        }

        let host = (METHOD..).zip(names).find(|(_, name)| *name == "@host");
        Self {
            columns,
            host: host.map(|(column, _)| column),
            times: TimeReader::new(
                options.zone.clone(),
                options.is_day_first.then_some(DateOrder::DayFirst),
            ),
        }
    }

    pub(super) fn clear(&mut self) {
        for column in &mut self.columns {
            column.value.clear();
            column.rank = NO_FIELD;
        }
    }

    /// Stores `value` in each mapped column, unless the column already has a value with a lower
    /// rank.
    ///
    /// Of two fields with the same name the later wins, because a gateway writes its own fields
    /// after the client's.
    pub(super) fn set(&mut self, field_mapping: &FieldMapping, value: &[u8]) {
        for &RankedColumn { index, rank } in &field_mapping.columns {
            let column = &mut self.columns[index];
            let mut value = value.trim_ascii();
            // Data frame exports write whole numbers as `200.0`.
            if index == STATUS || column.is_amount {
                value = value.strip_suffix(b".0").unwrap_or(value);
            }
            if index == IP
                && let [b'"', quoted @ .., b'"'] = value
            {
                value = quoted;
            }

            // Caddy redacts credentials. The request had a value, so the column is unknown rather
            // than empty.
            if value == b"REDACTED" {
                if column.value.is_empty() {
                    column.rank = NO_FIELD;
                }
                continue;
            }
            if is_empty(value) || (index == STATUS && is_status_placeholder(value)) {
                column.rank = column.rank.min(EMPTY_FIELD);
                continue;
            }

            let is_invalid_status = index == STATUS && !is_status(value);
            // `response` is the status in Logstash, but the response body elsewhere.
            if is_invalid_status && &*field_mapping.field == "response" {
                continue;
            }

            let rank = if is_invalid_status { rank + INVALID_STATUS_PENALTY } else { rank };
            if rank <= column.rank {
                column.rank = rank;
                column.field.clone_from(&field_mapping.field);
                value.clone_into(&mut column.value);
            }
        }
    }

    /// Records that the line lists all request headers, so an optional value without a field is
    /// empty rather than unknown.
    pub(super) fn mark_headers_complete(&mut self) {
        for column in &mut self.columns[FIRST_OPTIONAL..] {
            column.rank = column.rank.min(EMPTY_FIELD);
        }
    }

    /// Returns the column's value, unless it is empty or missing.
    pub(super) fn get(&self, column: usize) -> Option<&[u8]> {
        Some(&*self.columns[column].value).filter(|value| !value.is_empty())
    }

    /// Returns the name of the field that supplied the column's value.
    pub(super) fn field(&self, column: usize) -> Option<&Rc<str>> {
        self.get(column).map(|_| &self.columns[column].field)
    }

    pub(super) fn invalid_status(&self) -> Option<&[u8]> {
        self.get(STATUS).filter(|status| !is_status(status))
    }

    pub(super) fn address_kind(&self) -> AddressKind {
        AddressKind::classify(&self.columns[IP].value)
    }

    pub(super) fn set_client(&mut self, address: Vec<u8>) {
        self.columns[IP].value = address;
    }

    /// Returns the wanted values in order, with `None` where the line has no such field.
    pub(super) fn values(&self) -> impl Iterator<Item = Option<&[u8]>> {
        let value_columns = self.columns[METHOD..].iter();
        value_columns.map(|column| (column.rank != NO_FIELD).then_some(&*column.value))
    }

    /// Returns whether the line has fields for the method and path, even if they are empty.
    pub(super) fn has_request_fields(&self) -> bool {
        let has_field = |column: usize| self.columns[column].rank != NO_FIELD;
        has_field(REQUEST) || (has_field(METHOD) && has_field(PATH))
    }

    pub(super) fn has_optional_values(&self) -> bool {
        (FIRST_OPTIONAL..self.columns.len())
            .any(|column| self.get(column).is_some() && Some(column) != self.host)
    }

    pub(super) fn has_guessed_date_order(&self) -> bool {
        self.times.has_guessed_date_order()
    }

    /// Derives the timing, completes the method and path, and validates costs. Call it after all
    /// fields are set.
    pub(super) fn finish(&mut self, format: &Format) -> Result<Timing, LineError> {
        let timing = self.parse_timing(format)?;
        self.complete_request();

        // Some servers log the forwarded header in place of the address.
        if self.get(FORWARDED).is_none() && self.columns[IP].value.contains(&b',') {
            self.columns[FORWARDED] = self.columns[IP].clone();
        }

        let mut amounts = self.columns[IP..].iter().filter(|column| column.is_amount);
        if !amounts.all(|column| column.value.iter().all(u8::is_ascii_digit)) {
            return Err(LineError::Cost);
        }
        Ok(timing)
    }

    /// Checks that the line has a method and a path.
    ///
    /// Returns the harmless `Malformed` if the line appears to record an invalid request: the
    /// request fields are present, and the status is missing, 4xx or 5xx.
    pub(super) fn check_request(&self) -> Result<(), LineError> {
        if self.get(METHOD).is_some() && self.get(PATH).is_some() {
            return Ok(());
        }
        match self.get(STATUS) {
            None | Some([b'4' | b'5', _, _]) if self.has_request_fields() => {
                Err(LineError::Malformed)
            }
            _ => Err(LineError::Request),
        }
    }

    /// Derives the start time and duration. If the line has both a start and an end time, the one
    /// with the finer resolution is preferred.
    fn parse_timing(&mut self, format: &Format) -> Result<Timing, LineError> {
        // `request_time` is a duration in nginx, but the start time in AWS logs.
        let has_misnamed_time = self.get(SECONDS).is_some_and(has_date_and_time);
        let logged_duration = self.logged_duration()?;

        let columns = [START, END, TIME, DATE];
        let column = columns.into_iter().find(|column| self.get(*column).is_some());
        let column = column.or(has_misnamed_time.then_some(SECONDS)).ok_or(LineError::NoTime)?;
        let time = self.parse_time(column, format)?;

        let timing = Timing { start: time, duration: logged_duration, column };
        let needs_end = logged_duration.is_none() || time.resolution_secs > 0;
        let end = match column {
            END => time,
            START if needs_end && self.get(END).is_some() => self.parse_time(END, format)?,
            _ => return Ok(timing),
        };

        // Compute the start from the end and the duration if the logged start is missing or
        // coarser. Compute a missing duration only if the end is at least as precise as the start.
        match logged_duration {
            Some(duration) if column == END || end.resolution_secs < time.resolution_secs => {
                let start = LogTime { nanos: end.nanos.saturating_sub(duration), ..end };
                Ok(Timing { start, column: END, ..timing })
            }
            None if column == START && end.resolution_secs <= time.resolution_secs => {
                Ok(Timing { duration: Some(end.nanos.saturating_sub(time.nanos)), ..timing })
            }
            _ => Ok(timing),
        }
    }

    /// Returns the value of the first usable duration column, in nanoseconds.
    fn logged_duration(&self) -> Result<Option<u64>, LineError> {
        for column in [SECONDS, MILLIS, MICROS, NANOS, TIME_TAKEN] {
            let Some(text) = self.get(column) else { continue };
            let unit = match column {
                SECONDS if has_date_and_time(text) => continue,
                SECONDS => SECOND,
                TIME_TAKEN if text.contains(&b':') => continue,
                TIME_TAKEN if text.contains(&b'.') => SECOND,
                MILLIS | TIME_TAKEN => MILLISECOND,
                MICROS => MICROSECOND,
                _ => NANOSECOND,
            };
            return parse_duration(text, unit);
        }
        Ok(None)
    }

    /// Parses a time column, combined with the date and zone columns if the log keeps those
    /// separate.
    fn parse_time(&mut self, column: usize, format: &Format) -> Result<LogTime, LineError> {
        let time = &*self.columns[column].value;
        let is_time_of_day = starts_with_time_of_day(time);
        let date = if is_time_of_day { &*self.columns[DATE].value } else { b"" };
        let zone = match &*self.columns[ZONE].value {
            [] if format.is_utc && is_time_of_day => b"Z",
            zone => zone,
        };

        if date.is_empty() && zone.is_empty() {
            return self.times.read(time);
        }
        self.times.read([date, time, zone].join(&b' ').trim_ascii())
    }

    /// Fills in the method and path from the request line and the host from an absolute URL, and
    /// appends a separately logged query to the path.
    fn complete_request(&mut self) {
        let (built_in, value_columns) = self.columns.split_at_mut(METHOD);
        let [method, path, others @ ..] = value_columns else { return };

        let request = &built_in[REQUEST];
        if let Some([logged_method, target]) = split_request(&request.value) {
            method.fill_if_empty(logged_method, request);
            path.fill_if_empty(target, request);
        } else if request.value.starts_with(b"/") {
            // Logstash puts the target in `request`, and the log file's name in `path`.
            if &*path.field == "path" {
                path.value.clear();
            }
            path.fill_if_empty(&request.value, request);
        }

        if let Some((column, host)) = self.host.zip(host_of_url(&path.value)) {
            others[column - STATUS].fill_if_empty(host, path);
        }

        let query = &built_in[QUERY].value;
        if !query.is_empty() && !path.value.is_empty() && !path.value.contains(&b'?') {
            path.value.push(b'?');
            path.value.extend_from_slice(query.strip_prefix(b"?").unwrap_or(query));
        }
    }
}

impl Column {
    /// Sets an empty column to `part`, which was extracted from the column `whole`.
    fn fill_if_empty(&mut self, part: &[u8], whole: &Self) {
        if self.value.is_empty() {
            self.value.extend_from_slice(part);
            self.rank = whole.rank;
            self.field.clone_from(&whole.field);
        }
    }
}

/// Returns whether `value` is empty or a placeholder such as `-` or `null`.
fn is_empty(value: &[u8]) -> bool {
    match value {
        b"" | b"-" => true,
        [b'0'..=b'9', ..] => false,
        _ => value.len() <= NULL_BYTES_MAX && str::from_utf8(value).is_ok_and(is_null),
    }
}

fn has_date_and_time(text: &[u8]) -> bool {
    text.contains(&b':') && (text.contains(&b'/') || text.contains(&b'-'))
}

/// Statistics on requests whose forwarded header lists another address beyond the resolved client.
/// Such a client may be a proxy that should be trusted.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ProxyStats {
    pub requests: u64,
    /// The number of requests from each possible proxy.
    proxies: ahash::HashMap<IpAddr, u64>,
    clients: ahash::HashSet<IpAddr>,
}

impl ProxyStats {
    /// Returns the proxies' addresses, busiest first.
    pub fn proxies(&self) -> Vec<IpAddr> {
        let mut proxies: Vec<IpAddr> = self.proxies.keys().copied().collect();
        proxies.cold_sort_by_key(|proxy| (Reverse(self.proxies[proxy]), *proxy));
        proxies
    }

    /// Returns the number of distinct clients behind the proxies, capped at 16,384.
    pub fn client_count(&self) -> usize {
        self.clients.len()
    }

    fn record(&mut self, proxy: IpAddr, client: IpAddr) {
        self.requests += 1;
        if self.proxies.len() < PROXIES_MAX || self.proxies.contains_key(&proxy) {
            *self.proxies.entry(proxy).or_default() += 1;
        }
        if self.clients.len() < CLIENTS_MAX {
            self.clients.insert(client);
        }
    }
}

/// Replaces the logged address with the client's, by the same rule as the server.
///
/// Suppose that a line has the address 10.0.0.1 and `X-Forwarded-For: 203.0.113.7`. If 10.0.0.1 is
/// trusted, the client is 203.0.113.7. Otherwise the client is 10.0.0.1, which `proxy_stats`
/// records as a possible proxy.
pub(super) fn resolve_client(
    fields: &mut Fields,
    trusted: &TrustedProxies,
    proxy_stats: &mut ProxyStats,
) {
    let Some(logged) = fields.get(IP) else { return };
    let Some(forwarded) = fields.get(FORWARDED) else { return };

    let peer = last_hop(logged);
    let Some(mut client) = parse_address(peer) else {
        fields.set_client(peer.to_vec());
        return;
    };

    let mut hops = hop_syntax(forwarded).hops(forwarded);
    let text = if trusted.contains(client) {
        match trusted.client(client, &mut hops) {
            Some(found) => {
                client = found;
                found.to_string().into_bytes()
            }
            None => UNKNOWN_ADDRESS.to_vec(),
        }
    } else {
        peer.to_vec()
    };

    if let Some(behind) = hops.flatten().find(|hop| *hop != client)
        && text != UNKNOWN_ADDRESS
    {
        proxy_stats.record(client, behind);
    }
    fields.set_client(text);
}
