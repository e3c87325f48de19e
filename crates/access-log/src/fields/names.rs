//! Maps the names of log fields to columns.
//!
//! Names are compared without case and punctuation, so `clientIP` matches `client_ip`. Each column
//! has a list of names in order of preference, and a name's position in the list is its rank.

use std::rc::Rc;

use crate::formats::Format;
use crate::options::{BUILT_IN_FIELDS, Options, WantedValue};

// Column indices. The built-in columns follow the order of `BUILT_IN_NAMES`.
pub(crate) const START: usize = 0;
pub(crate) const END: usize = 1;
/// A time that the log does not identify as start or end. It is treated as the start.
pub(crate) const TIME: usize = 2;
/// The request's duration. The next three columns hold the duration in other units.
pub(crate) const SECONDS: usize = 3;
pub(crate) const MILLIS: usize = 4;
pub(crate) const MICROS: usize = 5;
pub(super) const NANOS: usize = 6;
pub(crate) const FORWARDED: usize = 7;
pub(super) const REQUEST: usize = 8;
/// A duration in fractional seconds (W3C) or whole milliseconds (IIS).
pub(super) const TIME_TAKEN: usize = 9;
pub(crate) const DATE: usize = 10;
pub(super) const ZONE: usize = 11;
pub(crate) const QUERY: usize = 12;

/// The first column of `Options::wanted`, which starts with `BASE_VALUES`.
pub(crate) const METHOD: usize = BUILT_IN_NAMES.len();
pub(crate) const PATH: usize = METHOD + 1;
pub(crate) const STATUS: usize = METHOD + 2;
pub(crate) const IP: usize = METHOD + 3;

/// The field name given to a list of addresses that appears in a line without a name.
pub(crate) const UNNAMED: &str = "a field without a name";

/// The field name given to a host name that precedes the line.
pub(crate) const PREFIX_HOST: &str = "the word before the line";

/// The default field names of each built-in column, most preferred first.
const BUILT_IN_NAMES: [&str; 13] = [
    "start start_time started_at request_start request_time_epoch",
    "end end_time msec time_iso8601 time_local",
    "time timestamp ts date_time created_at timestamp_ms",
    "duration request_time rt duration_s duration_seconds",
    "duration_ms latency_ms response_time_ms elapsed_ms time_taken_ms",
    "duration_us",
    "duration_ns",
    "forwarded_for proxy_add_x_forwarded_for xff forwarded real_ip cf_connecting_ip true_client_ip \
     a_field_without_a_name",
    "request request_line route_key",
    "time_taken",
    "date",
    "zone_of_time",
    "query args query_string cs_uri_query",
];

/// Other field names for common wanted values, most preferred first.
const ATTRIBUTE_ALIASES: [(&str, &str); 7] = [
    ("method", "request_method verb"),
    (
        "path",
        "request_uri x_envoy_origin_path uri url request_url req_url cs_uri cs_uri_stem request_path \
         resource_path",
    ),
    ("status", "status_code response_code response_status res_status_code sc_status response"),
    (
        "ip",
        "client_ip request_client_ip client_host remote_addr remote_ip request_remote_ip ip_address \
         downstream_remote_address_without_port downstream_remote_address c_ip source_ip \
         request_remote_addr remote_address req_remote_address forwarded_for x_forwarded_for \
         http_x_forwarded_for",
    ),
    ("@host", "vhost authority server_name"),
    ("user", "remote_user user_id username client_username consumer_username cs_username"),
    ("requests", "cost"),
];

/// Prefixes that logs put before the name of a request header.
const HEADER_PREFIXES: [&str; 8] =
    ["", "http", "request_headers", "headers", "request", "req_headers", "req", "cs"];

/// A `MappingCache` is cleared when it reaches this many names.
const NAMES_MAX: usize = 4096;
/// Fields with longer names are ignored.
pub(crate) const NAME_BYTES_MAX: usize = 256;

/// The columns that one field can fill.
#[derive(Clone, Default)]
pub(crate) struct FieldMapping {
    /// The field's name as logged.
    pub(crate) field: Rc<str>,
    pub(crate) columns: Vec<RankedColumn>,
}

#[derive(Clone, Copy)]
pub(crate) struct RankedColumn {
    pub(crate) index: usize,
    /// The lowest rank wins if several fields fill the column.
    pub(crate) rank: usize,
}

/// The normalized field names that each column accepts.
pub(crate) struct FieldNames(Vec<ColumnNames>);

enum ColumnNames {
    /// The one field that the user named. A format's aliases do not apply.
    Custom(Vec<u8>),
    /// The default names, most preferred first.
    Default(Vec<Vec<u8>>),
}

/// A cache of mappings by field name. Each cache must be used with only one format.
#[derive(Default)]
pub(crate) struct MappingCache(ahash::HashMap<Vec<u8>, FieldMapping>);

impl FieldMapping {
    pub(crate) fn fills_any(&self, columns: &[usize]) -> bool {
        self.columns.iter().any(|column| columns.contains(&column.index))
    }
}

impl FieldNames {
    pub(crate) fn new(options: &Options) -> Self {
        let custom_field = |column: usize| options.field(BUILT_IN_FIELDS.get(column)?);

        let mut columns = Vec::new();
        for (column, default_name) in BUILT_IN_NAMES.into_iter().enumerate() {
            // If the user names a time or duration field, no default field may compete with it.
            let alternatives: &[usize] = match column {
                START..=TIME => &[START, END, TIME],
                SECONDS..=NANOS | TIME_TAKEN => &[SECONDS, MILLIS, MICROS, NANOS],
                _ => &[],
            };
            let default_name = match column {
                _ if alternatives
                    .iter()
                    .any(|alternative| custom_field(*alternative).is_some()) =>
                {
                    String::new()
                }
                FORWARDED => default_name.split_whitespace().map(header_aliases).collect(),
                _ => default_name.to_owned(),
            };
            columns.push(ColumnNames::new(custom_field(column), &default_name));
        }

        for WantedValue { name, field, .. } in &options.wanted {
            let default_name = default_names(name, options);
            columns.push(ColumnNames::new(field.as_deref(), &default_name));
        }
        Self(columns)
    }

    pub(crate) fn mapping(&self, field: &[u8], format: &Format) -> FieldMapping {
        let name = normalize(field);
        let alias = format
            .aliases
            .iter()
            .find(|(alias_name, _)| alias_name.as_bytes().eq_ignore_ascii_case(field));
        let default_name =
            alias.map_or(name.clone(), |(_, default_name)| normalize(default_name.as_bytes()));

        let mut columns = Vec::new();
        for (column, names) in self.0.iter().enumerate() {
            let rank = match names {
                ColumnNames::Custom(custom) => (*custom == name).then_some(0),
                ColumnNames::Default(names) => {
                    names.iter().position(|known| *known == default_name)
                }
            };
            if let Some(rank) = rank {
                columns.push(RankedColumn { index: column, rank });
            }
        }
        FieldMapping { field: String::from_utf8_lossy(field).into(), columns }
    }
}

impl ColumnNames {
    fn new(custom: Option<&str>, default_name: &str) -> Self {
        match custom {
            Some(name) => Self::Custom(normalize(name.as_bytes())),
            None => Self::Default(
                default_name.split_whitespace().map(str::as_bytes).map(normalize).collect(),
            ),
        }
    }
}

impl MappingCache {
    /// Calls `visit` with the mapping of `field`, unless the name is too long.
    pub(crate) fn with_mapping(
        &mut self,
        names: &FieldNames,
        field: &[u8],
        format: &Format,
        visit: impl FnOnce(&FieldMapping),
    ) {
        if field.len() > NAME_BYTES_MAX {
            return;
        }
        if let Some(field_mapping) = self.0.get(field) {
            return visit(field_mapping);
        }

        if self.0.len() == NAMES_MAX {
            self.0.clear();
        }
        visit(self.0.entry(field.to_vec()).or_insert(names.mapping(field, format)));
    }
}

/// Returns the space-separated field names for the wanted value `name`, most preferred first.
fn default_names(name: &str, options: &Options) -> String {
    let known = ATTRIBUTE_ALIASES.iter().find(|(known, _)| *known == name);
    let known = known.map_or("", |(_, names)| names);
    let mut default_name = format!("{name} {known} {}", header_aliases(name));

    if let Some((_, header)) = options.headers.iter().find(|(attribute, _)| attribute == name) {
        default_name = format!("{} {name}", exact_header_aliases(header));
    }
    if ["@host", "host"].contains(&name) {
        default_name += &format!(" vhost {} authority server_name", PREFIX_HOST.replace(' ', "_"));
    }
    default_name
}

/// Returns the names under which logs record the header `name` or `x-name`.
fn header_aliases(name: &str) -> String {
    HEADER_PREFIXES.map(|prefix| format!("{prefix}{name} {prefix}x{name} ")).concat()
}

/// Returns the field names for a header whose exact name is known.
fn exact_header_aliases(header: &str) -> String {
    let others = match header {
        "user-agent" => "ua agent user_agent_original",
        "referer" => "referrer http_referrer http_request_referer http_request_referrer",
        _ => header.strip_prefix("x-").unwrap_or_default(),
    };
    HEADER_PREFIXES.map(|prefix| format!("{prefix}{header} ")).concat() + others
}

/// Converts `name` to lower case, and removes all ASCII characters but letters and digits.
fn normalize(name: &[u8]) -> Vec<u8> {
    let letters = name.iter().filter(|byte| byte.is_ascii_alphanumeric() || !byte.is_ascii());
    letters.map(u8::to_ascii_lowercase).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: if a header supplied the host, two names were joined to `hostvhost`.
    #[test]
    fn the_host_has_all_its_aliases() {
        for name in ["host", "@host"] {
            for headers in [vec![], vec![(name.to_owned(), "x-site".to_owned())]] {
                let names = default_names(name, &Options { headers, ..Options::default() });
                for alias in [name, "vhost", "authority", "server_name"] {
                    assert!(names.split(' ').any(|known| known == alias), "{alias}: {names}");
                }
            }
        }
    }
}
