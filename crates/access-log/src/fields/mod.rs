//! Collects the fields of one line in their columns, and makes a request of them.
//!
//! # Clients
//!
//! Finds the client of a request by the server's rule, and notices proxies that were taken for
//! clients.
//!
//! Suppose that a line has the address 10.0.0.1 and `X-Forwarded-For: 203.0.113.7`. If 10.0.0.1 is
//! a trusted proxy, the client is 203.0.113.7. Otherwise it is 10.0.0.1, and [`ProxyStats`] counts the
//! request as a sign that a proxy is missing from the trusted ones.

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

/// No spelling of null has more bytes.
const NULL_BYTES_MAX: usize = 6;

/// Is added to the rank of a `status` that is no HTTP status, so that a field with a real one wins.
const INVALID_STATUS_PENALTY: usize = 1 << 20;

/// The rank of a column for which the line has no field, and of one whose field is empty.
const NO_FIELD: usize = usize::MAX;

const EMPTY_FIELD: usize = usize::MAX - 1;

/// The first column after those of [`BASE_VALUES`].
const FIRST_OPTIONAL: usize = IP + 1;

/// The most addresses that are remembered as possible proxies, and as clients behind them.
const PROXIES_MAX: usize = 1 << 13;

const CLIENTS_MAX: usize = 1 << 14;

#[derive(Clone)]
struct Column {
    is_amount: bool,
    /// Empty if the line lacks it.
    value: Vec<u8>,
    /// The [rank](RankedColumn::rank) of the field that the value is from.
    rank: usize,
    /// The name of the field that the value is from.
    field: Rc<str>,
}

/// The values of one line.
pub(super) struct Fields {
    columns: Vec<Column>,
    /// The column of `@host`, if that is wanted.
    host: Option<usize>,
    times: TimeReader,
}

/// When a request ran.
#[derive(Clone, Copy)]
pub(super) struct Timing {
    pub(super) start: LogTime,
    pub(super) duration: Option<u64>,
    /// The column that has the time.
    pub(super) column: usize,
}

impl Fields {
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

    /// Of two fields with one name the later counts, because a gateway writes its own after the
    /// client's.
    pub(super) fn set(&mut self, field_mapping: &FieldMapping, value: &[u8]) {
        for &RankedColumn { index, rank } in &field_mapping.columns {
            let column = &mut self.columns[index];
            let mut value = value.trim_ascii();
            // Data frames write whole numbers so.
            if index == STATUS || column.is_amount {
                value = value.strip_suffix(b".0").unwrap_or(value);
            }
            if index == IP
                && let [b'"', quoted @ .., b'"'] = value
            {
                value = quoted;
            }

            // Caddy writes this for credentials. The request had a value, and the log does not tell
            // it.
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

            let is_odd_status = index == STATUS && !is_status(value);
            // Only Logstash has the status in this field. Others have the body.
            if is_odd_status && &*field_mapping.field == "response" {
                continue;
            }

            let rank = if is_odd_status { rank + INVALID_STATUS_PENALTY } else { rank };
            if rank <= column.rank {
                column.rank = rank;
                column.field.clone_from(&field_mapping.field);
                value.clone_into(&mut column.value);
            }
        }
    }

    /// Says that the line has all headers of its request. So what it lacks, the request lacked.
    pub(super) fn mark_headers_complete(&mut self) {
        for column in &mut self.columns[FIRST_OPTIONAL..] {
            column.rank = column.rank.min(EMPTY_FIELD);
        }
    }

    pub(super) fn get(&self, column: usize) -> Option<&[u8]> {
        Some(&*self.columns[column].value).filter(|value| !value.is_empty())
    }

    /// The name of the field that a column has its value from.
    pub(super) fn field(&self, column: usize) -> Option<&Rc<str>> {
        self.get(column).map(|_| &self.columns[column].field)
    }

    /// The status, if it is no HTTP status.
    pub(super) fn invalid_status(&self) -> Option<&[u8]> {
        self.get(STATUS).filter(|status| !is_status(status))
    }

    pub(super) fn address_kind(&self) -> AddressKind {
        AddressKind::classify(&self.columns[IP].value)
    }

    /// Replaces the logged address with that of the client.
    pub(super) fn set_client(&mut self, address: Vec<u8>) {
        self.columns[IP].value = address;
    }

    /// The wanted values. One is empty if its field is, and `None` if the line has no such field.
    pub(super) fn values(&self) -> impl Iterator<Item = Option<&[u8]>> {
        let value_columns = self.columns[METHOD..].iter();
        value_columns.map(|column| (column.rank != NO_FIELD).then_some(&*column.value))
    }

    /// Whether the line has a field for the method and the path, even an empty one.
    pub(super) fn has_request_fields(&self) -> bool {
        let has_field = |column: usize| self.columns[column].rank != NO_FIELD;
        has_field(REQUEST) || (has_field(METHOD) && has_field(PATH))
    }

    /// Whether the line has an attribute or an amount that not every log has.
    pub(super) fn has_optional_values(&self) -> bool {
        (FIRST_OPTIONAL..self.columns.len())
            .any(|column| self.get(column).is_some() && Some(column) != self.host)
    }

    /// Whether all dates so far could also have the day first.
    pub(super) fn has_guessed_date_order(&self) -> bool {
        self.times.has_guessed_date_order()
    }

    /// Completes the values, and returns when the request ran.
    pub(super) fn finish(&mut self, format: &Format) -> Result<Timing, LineError> {
        let timing = self.parse_timing(format)?;
        self.complete_request();

        // A server may log the header in the place of the address.
        if self.get(FORWARDED).is_none() && self.columns[IP].value.contains(&b',') {
            self.columns[FORWARDED] = self.columns[IP].clone();
        }

        let mut amounts = self.columns[IP..].iter().filter(|column| column.is_amount);
        if !amounts.all(|column| column.value.iter().all(u8::is_ascii_digit)) {
            return Err(LineError::Cost);
        }
        Ok(timing)
    }

    /// Fails unless the line has a method and a path.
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

    fn parse_timing(&mut self, format: &Format) -> Result<Timing, LineError> {
        // `request_time` is a duration for nginx, and the start for AWS.
        let has_misnamed_time = self.get(SECONDS).is_some_and(has_date_and_time);
        let stated = self.logged_duration()?;

        let columns = [START, END, TIME, DATE];
        let column = columns.into_iter().find(|column| self.get(*column).is_some());
        let column = column.or(has_misnamed_time.then_some(SECONDS)).ok_or(LineError::NoTime)?;
        let time = self.parse_time(column, format)?;

        let timing = Timing { start: time, duration: stated, column };
        let needs_end = stated.is_none() || time.resolution_secs > 0;
        let end = match column {
            END => time,
            START if needs_end && self.get(END).is_some() => self.parse_time(END, format)?,
            _ => return Ok(timing),
        };

        // The end and the duration give the start, if the line has none or a coarser one. The start
        // and the end give the duration, if the end is no coarser.
        match stated {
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

    /// Reads the time in a column. Its date and its zone may have columns of their own.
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

    /// Takes what the line lacks of method, path and host from `GET /path HTTP/1.1`, and adds the
    /// query.
    fn complete_request(&mut self) {
        let (built_in, value_columns) = self.columns.split_at_mut(METHOD);
        let [method, path, others @ ..] = value_columns else { return };

        let request = &built_in[REQUEST];
        if let Some([logged_method, target]) = split_request(&request.value) {
            method.fill_if_empty(logged_method, request);
            path.fill_if_empty(target, request);
        } else if request.value.starts_with(b"/") {
            // Logstash has the target in `request`, and the name of the log's file in `path`.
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
    /// Takes a part of another column's value, unless this one has a value.
    fn fill_if_empty(&mut self, part: &[u8], whole: &Self) {
        if self.value.is_empty() {
            self.value.extend_from_slice(part);
            self.rank = whole.rank;
            self.field.clone_from(&whole.field);
        }
    }
}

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

/// The requests whose forwarded header has another address behind the one that counts as the
/// client.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ProxyStats {
    /// How many there are.
    pub requests: u64,
    /// How many of them each address has sent.
    proxies: ahash::HashMap<IpAddr, u64>,
    clients: ahash::HashSet<IpAddr>,
}

impl ProxyStats {
    /// The addresses that have sent them, the busiest first.
    pub fn proxies(&self) -> Vec<IpAddr> {
        let mut proxies: Vec<IpAddr> = self.proxies.keys().copied().collect();
        proxies.cold_sort_by_key(|proxy| (Reverse(self.proxies[proxy]), *proxy));
        proxies
    }

    /// How many addresses are behind those, at least.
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

/// Puts the client's address in the place of the logged one, as a server with these proxies would.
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
