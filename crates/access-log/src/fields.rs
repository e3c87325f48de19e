//! What the fields of a line mean. Each value that a replay needs has names by which logs call it, the best
//! first. Names are compared by their letters and digits alone, so `X-API-Key` is `x_api_key`.

use tollkeeper_engine::time::SECOND;
use tollkeeper_policy::is_null;

use super::sorted::Entry;
use super::time::{TimeReader, duration};
use super::{LineError, Options};

/// The values that say when a request ran.
pub const TIME_FIELDS: [&str; 7] =
    ["start", "end", "time", "duration", "duration_ms", "duration_us", "duration_ns"];

const START: usize = 0;
const END: usize = 1;
/// A time of which the log does not say what it is. It is taken for the start.
const TIME: usize = 2;
const DURATIONS: [(usize, u64); 4] = [(3, SECOND), (4, 1_000_000), (5, 1_000), (6, 1)];
const DATE: usize = 7;
const REQUEST: usize = 8;
const QUERY: usize = 9;

/// The names of the values above. The wanted values follow them.
const OWN: [&str; 10] = [
    "start start_time started_at request_start",
    "end end_time msec time_iso8601 time_local",
    "time timestamp ts date_time created_at",
    "duration request_time rt duration_s duration_seconds",
    "duration_ms latency_ms response_time_ms elapsed_ms",
    "duration_us",
    "duration_ns",
    "date",
    "request request_line",
    "query args query_string",
];

/// More names of some attributes.
const KNOWN: [(&str, &str); 7] = [
    ("method", "request_method verb"),
    ("path", "request_uri x_envoy_origin_path uri url request_url"),
    ("status", "status_code response_code response_status"),
    (
        "ip",
        "client_ip request_client_ip client_host remote_addr remote_ip request_remote_ip ip_address \
         downstream_remote_address_without_port downstream_remote_address forwarded_for x_forwarded_for",
    ),
    ("@host", "authority server_name"),
    ("user", "remote_user user_id username client_username consumer_username"),
    ("requests", "cost"),
];

/// What stands before the name of a header.
const PREFIXES: [&str; 5] = ["", "http", "request_headers", "headers", "request"];

/// A value to keep of each request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wanted {
    /// The name of an attribute or a meter.
    pub name: String,
    /// What the log calls it. `None`: any of its usual names.
    pub field: Option<String>,
    /// Whether it must be a whole number.
    pub is_amount: bool,
}

/// The values that a field gives, each with the rank of the field's name.
#[derive(Clone, Default)]
pub(super) struct Meaning(Vec<(usize, usize)>);

struct Column {
    /// The name that the user has given.
    given: Option<Vec<u8>>,
    names: Vec<Vec<u8>>,
    is_amount: bool,
    /// Empty if the line lacks it.
    value: Vec<u8>,
    rank: usize,
}

/// The values of one line.
pub(super) struct Fields {
    columns: Vec<Column>,
    method: Option<usize>,
    path: Option<usize>,
    ip: Option<usize>,
}

fn letters(name: &[u8]) -> Vec<u8> {
    let counts = |byte: &&u8| byte.is_ascii_alphanumeric() || !byte.is_ascii();
    name.iter().filter(counts).map(u8::to_ascii_lowercase).collect()
}

impl Column {
    fn new(given: Option<&String>, names: &str, is_amount: bool) -> Self {
        let names = names.split_whitespace().map(|name| letters(name.as_bytes())).collect();
        let given = given.map(|name| letters(name.as_bytes()));
        Self { given, names, is_amount, value: Vec::new(), rank: usize::MAX }
    }
}

impl Meaning {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn is_time(&self) -> bool {
        self.0.iter().any(|(column, _)| [START, END, TIME, DATE].contains(column))
    }
}

impl Fields {
    pub(super) fn new(options: &Options) -> Self {
        let given = |column: usize| {
            let renamed =
                options.renamed.iter().find(|(name, _)| TIME_FIELDS.get(column) == Some(&&**name));
            renamed.map(|(_, field)| field)
        };
        let own = OWN.iter().enumerate().map(|(column, names)| {
            // A time or a duration that the user has named is the only one.
            let rivals = [START..TIME + 1, TIME + 1..DATE]
                .into_iter()
                .find(|rivals| rivals.contains(&column));
            let is_displaced = rivals.into_iter().flatten().any(|rival| given(rival).is_some());
            Column::new(given(column), if is_displaced { "" } else { names }, false)
        });
        let wanted = options.wanted.iter().map(|Wanted { name, field, is_amount }| {
            let known =
                KNOWN.iter().find(|(known, _)| known == name).map_or("", |(_, names)| names);
            let as_header =
                PREFIXES.map(|prefix| format!("{prefix}{name} {prefix}x{name}")).join(" ");
            Column::new(field.as_ref(), &format!("{name} {known} {as_header}"), *is_amount)
        });
        let place = |name| {
            let place =
                options.wanted.iter().position(|wanted| wanted.name == name && !wanted.is_amount);
            place.map(|place| OWN.len() + place)
        };
        Self {
            columns: own.chain(wanted).collect(),
            method: place("method"),
            path: place("path"),
            ip: place("ip"),
        }
    }

    /// What a field means. `alias` is the usual name for what this gateway has in it.
    pub(super) fn meaning(&self, name: &[u8], alias: Option<&str>) -> Meaning {
        let (name, alias) = (letters(name), alias.map(|alias| letters(alias.as_bytes())));
        let rank = |column: &Column| match &column.given {
            Some(given) => (*given == name).then_some(0),
            None => column.names.iter().position(|known| known == alias.as_ref().unwrap_or(&name)),
        };
        let columns = self.columns.iter().enumerate();
        Meaning(columns.filter_map(|(place, column)| Some((place, rank(column)?))).collect())
    }

    pub(super) fn clear(&mut self) {
        for column in &mut self.columns {
            column.value.clear();
            column.rank = usize::MAX;
        }
    }

    /// Of two fields with one name the later counts, because a gateway writes its own after the client's.
    pub(super) fn put(&mut self, meaning: &Meaning, value: &[u8]) {
        for (place, rank) in &meaning.0 {
            let (column, value) = (&mut self.columns[*place], value.trim_ascii());
            // Caddy writes `REDACTED` for credentials.
            let is_absent = matches!(value, b"" | b"-" | b"REDACTED")
                || value.len() <= 6 && str::from_utf8(value).is_ok_and(is_null);
            if *rank <= column.rank && !is_absent {
                column.rank = *rank;
                value.clone_into(&mut column.value);
            }
        }
    }

    fn get(&self, column: usize) -> Option<&[u8]> {
        Some(&*self.columns[column].value).filter(|value| !value.is_empty())
    }

    /// The wanted values. Those that the line lacks are empty.
    pub(super) fn values(&self) -> impl Iterator<Item = &[u8]> {
        self.columns[OWN.len()..].iter().map(|column| &*column.value)
    }

    pub(super) fn has_query(&self) -> bool {
        self.path.is_some_and(|path| self.columns[path].value.contains(&b'?'))
    }

    /// Completes the values, and returns when the request ran. `is_http` says that lines of this format have a
    /// method and a path.
    pub(super) fn finish(
        &mut self,
        times: &mut TimeReader,
        is_http: bool,
    ) -> Result<Entry<'static>, LineError> {
        let entry = self.timing(times)?;
        if let Some((method, path)) = self.method.zip(self.path) {
            self.split_request(method, path);
            if is_http && self.get(method).and(self.get(path)).is_none() {
                return Err(LineError::Request);
            }
        }
        // Of the addresses in `X-Forwarded-For`, only the last one is not the client's own word.
        if let Some(ip) = self.ip.map(|ip| &mut self.columns[ip].value)
            && let Some(comma) = memchr::memrchr(b',', ip)
        {
            *ip = ip[comma + 1..].trim_ascii().to_vec();
        }
        for Column { value, .. } in self.columns.iter_mut().filter(|column| column.is_amount) {
            if value.ends_with(b".0") {
                value.truncate(value.len() - 2);
            }
            if !value.iter().all(u8::is_ascii_digit) {
                return Err(LineError::Cost);
            }
        }
        Ok(entry)
    }

    fn timing(&self, times: &mut TimeReader) -> Result<Entry<'static>, LineError> {
        let stated =
            DURATIONS.iter().find_map(|(column, unit)| Some(duration(self.get(*column)?, *unit)));
        let stated = stated.transpose()?.flatten();
        let mut read = |column| self.get(column).map(|text| times.read(text)).transpose();
        let (moment, before, duration) = if let Some(start) = read(START)? {
            let end = if stated.is_none() {
                read(END)?.filter(|end| end.grain <= start.grain)
            } else {
                None
            };
            (start, 0, stated.or(end.map(|end| end.nanos.saturating_sub(start.nanos))))
        } else if let Some(end) = read(END)? {
            (end, stated.unwrap_or(0), stated)
        } else {
            let time = match (read(TIME), self.get(DATE)) {
                (Ok(Some(time)), _) => time,
                (_, Some(date)) => {
                    times.read(&[date, self.get(TIME).unwrap_or_default()].join(&b' '))?
                }
                (other, None) => other?.ok_or(LineError::NoTime)?,
            };
            (time, 0, stated)
        };
        Ok(Entry {
            start: moment.nanos.saturating_sub(before),
            grain: moment.grain,
            duration,
            ..Entry::default()
        })
    }

    /// Takes what the line lacks of method and path from `GET /path HTTP/1.1`, and adds the query.
    fn split_request(&mut self, method: usize, path: usize) {
        let (own, wanted) = self.columns.split_at_mut(OWN.len());
        let mut words = own[REQUEST].value.split(|byte| *byte == b' ');
        let is_method =
            |word: &&[u8]| word.iter().all(|byte| byte.is_ascii_alphabetic() || *byte == b'-');
        if let Some((first, second)) = words.next().filter(is_method).zip(words.next()) {
            for (column, word) in [(method, first), (path, second)] {
                let value = &mut wanted[column - OWN.len()].value;
                if value.is_empty() {
                    value.extend_from_slice(word);
                }
            }
        }
        let (query, path) = (&own[QUERY].value, &mut wanted[path - OWN.len()].value);
        if !query.is_empty() && !path.is_empty() && !path.contains(&b'?') {
            path.push(b'?');
            path.extend_from_slice(query.strip_prefix(b"?").unwrap_or(query));
        }
    }
}
