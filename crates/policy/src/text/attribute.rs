//! Parses `attribute.NAME` declarations, which say where an attribute's value comes from and how it
//! is compared.

use core::fmt;

use crate::maxima::{ACCOUNT_VALUE_BYTES_MAX, SLOTS_MAX};

use super::code::ErrorCode;
use super::error::Errors;
use super::table_reader::{
    Hints, TableReader, check_name, read_entries_with_help, read_table_with_help, read_text,
    report_expected, report_if_too_many,
};
use super::tree::{Text, TomlEntry, TomlNode, TomlValue};

/// The maximum length of the name of a query parameter, cookie, claim or header.
const SOURCE_NAME_BYTES_MAX: usize = 256;

/// Attribute names with a built-in meaning, which a policy cannot redefine.
pub(crate) const BUILT_IN: [&str; 7] =
    ["ip", "method", "path", "route", "class", ENDPOINT, "limit"];

/// The only built-in attribute that a policy may declare, and only to set `ignore_case`.
pub(crate) const ENDPOINT: &str = "endpoint";

/// The names under which callers send the raw parts of an HTTP request. Declared attributes are
/// extracted from these *carriers*.
pub const CARRIERS: [&str; 4] = ["@query", "@cookie", "@host", "@authorization"];

/// Field names of account records, which an account attribute must not collide with.
const RECORD_FIELDS: [&str; 7] =
    ["account", "tier", "api", "attribute", "value", "hash", "key_tier"];

/// The key with which a policy asserts that customers cannot choose an attribute's value.
pub(crate) const VERIFIED: &str = "verified_by_gateway";

/// The printable characters that a header name cannot contain, plus `*`, which would look like a
/// glob.
const INVALID_HEADER_CHARS: &str = " \"(),/:;<=>?@[\\]{}*";

const ATTRIBUTE_HELP: &str = "write `{ header = \"X-Team\" }`, `{ query = \"api_key\" }`, \
    `{ cookie = \"sid\" }`, `{ host = true }`, `{ bearer = true }`, `{ claim = \"sub\" }`, \
    `{ account = true }` or `{ ignore_case = true }`";

const HINTS: Hints = Hints {
    words: &[
        ("param parameter arg", "write `query = \"api_key\"`"),
        ("jwt token", "write `claim = \"sub\"`, or `bearer = true` for the token itself"),
        ("authorization auth scheme", "write `bearer = true`"),
        ("verified", "write `verified_by_gateway = true`"),
        ("lowercase lower trim fold case normalize", "write `ignore_case = true`"),
        ("headers http_header", "write `header = \"X-Team\"`"),
    ],
    fallback: None,
};

/// An `attribute.NAME` declaration.
#[derive(Clone, Debug)]
pub(crate) struct AttributeText {
    pub(crate) name: Text,
    /// `None` if the value is not extracted from an HTTP request, and callers must supply it.
    pub(crate) origin: Option<Origin>,
    /// Whether the policy asserts that the gateway sets or verifies the value.
    pub(crate) is_verified: bool,
    /// Whether case and surrounding spaces are ignored.
    pub(crate) ignores_case: bool,
    /// Whether the value is stored in the account's record.
    pub(crate) is_account_attribute: bool,
    /// Whether the value is compared with ranges, and identifies no counter or account. The
    /// compiler sets this field.
    pub(crate) is_only_number: bool,
    /// The value for accounts that have none.
    pub(crate) default: Option<Text>,
}

/// The part of an HTTP request that an attribute is extracted from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    Query(Box<str>),
    Cookie(Box<str>),
    Host,
    /// A claim of the bearer token. Tollkeeper does not verify the token.
    Claim(Box<str>),
    /// The bearer token itself.
    Bearer,
    /// A header, with its name in lower case.
    Header(Box<str>),
}

impl Origin {
    /// Returns the entry of [`CARRIERS`] that holds this part of the request. Returns `None` for a
    /// header, whose value callers send under the attribute's own name.
    pub fn carrier(&self) -> Option<&'static str> {
        let [query, cookie, host, authorization] = CARRIERS;
        match self {
            Self::Query(_) => Some(query),
            Self::Cookie(_) => Some(cookie),
            Self::Host => Some(host),
            Self::Claim(_) | Self::Bearer => Some(authorization),
            Self::Header(_) => None,
        }
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Query(name) => write!(f, "the query parameter `{name}`"),
            Self::Cookie(name) => write!(f, "the cookie `{name}`"),
            Self::Host => f.write_str("the host"),
            Self::Claim(name) => write!(f, "the claim `{name}` of the bearer token"),
            Self::Bearer => f.write_str("the bearer token"),
            Self::Header(name) => write!(f, "the header `{name}`"),
        }
    }
}

impl fmt::Display for AttributeText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name.value)?;
        if let Some(origin) = &self.origin {
            write!(f, " from {origin}")?;
        }
        if self.is_account_attribute {
            f.write_str(" of the account")?;
        }
        if let Some(default) = &self.default {
            write!(f, ", `{}` by default", default.value)?;
        }
        f.write_str(if self.ignores_case { " in any case" } else { "" })
    }
}

pub(super) fn read_attributes(node: &TomlNode, errors: &mut Errors) -> Vec<AttributeText> {
    let help = "each attribute has a name, as in `attribute.key = { query = \"api_key\" }`";
    let entries = read_entries_with_help(node, help, errors);
    report_if_too_many("attributes", entries.len(), SLOTS_MAX, node.span, errors);
    if matches!(&node.value, TomlValue::Table(table) if table.entries.is_empty()) {
        errors.push_with_help(ErrorCode::Empty, node.span, "`attribute` is empty", help);
    }
    entries.iter().take(SLOTS_MAX).filter_map(|entry| read_attribute(entry, errors)).collect()
}

fn read_attribute(entry: &TomlEntry, errors: &mut Errors) -> Option<AttributeText> {
    let name = &entry.key;
    let errors_before = errors.len();
    check_name("attribute", name, errors);
    check_not_built_in(entry, errors);

    let table = read_table_with_help(&entry.node, ATTRIBUTE_HELP, errors)?;
    let mut table_reader = TableReader::with_hints(table, HINTS);
    let mut origins = read_origins(&mut table_reader, name, errors);
    let is_verified = read_flag(&mut table_reader, VERIFIED, errors);
    let ignores_case = read_flag(&mut table_reader, "ignore_case", errors);
    let is_account_attribute = read_flag(&mut table_reader, "account", errors);
    let default = table_reader
        .lookup("default")
        .and_then(|entry| read_default(entry, is_account_attribute, errors));
    table_reader.finish(errors);

    if is_account_attribute {
        check_account_attribute(name, origins.first().filter(|_| !is_verified), errors);
    }
    if errors.len() == errors_before {
        if table.entries.is_empty() {
            let message = format!("attribute `{}` is empty", name.value);
            errors.push_with_help(ErrorCode::Empty, name.span, message, ATTRIBUTE_HELP);
        }
        check_origins(name, &origins, is_verified, errors);
    }

    Some(AttributeText {
        is_only_number: false,
        name: name.clone(),
        origin: origins.pop(),
        is_verified,
        ignores_case,
        is_account_attribute,
        default,
    })
}

fn read_origins(
    table_reader: &mut TableReader<'_>,
    name: &Text,
    errors: &mut Errors,
) -> Vec<Origin> {
    let mut origins = Vec::new();
    origins.extend(read_source_name(table_reader, "query", "&=#;", errors).map(Origin::Query));
    origins
        .extend(read_source_name(table_reader, "cookie", "=;,\" \t", errors).map(Origin::Cookie));
    origins.extend(read_source_name(table_reader, "claim", "", errors).map(Origin::Claim));
    origins.extend(read_header(table_reader, name, errors));
    origins.extend(read_flag(table_reader, "host", errors).then_some(Origin::Host));
    origins.extend(read_flag(table_reader, "bearer", errors).then_some(Origin::Bearer));
    origins
}

/// Checks that there is at most one origin, and that `verified_by_gateway` is consistent with it.
fn check_origins(name: &Text, origins: &[Origin], is_verified: bool, errors: &mut Errors) {
    match (origins, is_verified) {
        ([first, second, ..], _) => {
            let message = format!("`{}` comes from {first} and from {second}", name.value);
            let help = "use a separate attribute for each source";
            errors.push_with_help(ErrorCode::Misplaced, name.span, message, help);
        }
        ([Origin::Claim(_) | Origin::Header(_)], true) => {}
        ([Origin::Claim(claim)], false) => {
            let message = format!(
                "Tollkeeper does not verify tokens, so callers could forge the claim `{claim}` and \
                 choose their own `{}`",
                name.value
            );
            let help = format!(
                "have the gateway reject requests with an invalid token before it calls \
                 Tollkeeper, and then add `{VERIFIED} = true`"
            );
            errors.push_with_help(ErrorCode::Missing, name.span, message, help);
        }
        (_, true) => {
            let message = format!("`{VERIFIED}` is only for `claim` and `header`");
            errors.push(ErrorCode::Misplaced, name.span, message);
        }
        (_, false) => {}
    }
}

/// Rejects the declaration of a built-in attribute, except for `ignore_case` on `endpoint`.
fn check_not_built_in(entry: &TomlEntry, errors: &mut Errors) {
    let name = &entry.key;
    let is_only_case = matches!(&entry.node.value, TomlValue::Table(table)
        if table.entries.iter().all(|entry| entry.key.value == "ignore_case"));
    let help = match &*name.value {
        ENDPOINT if is_only_case => return,
        "ip" => {
            "customers could forge the address; the server gets it from the proxies in \
                 --http-trusted"
        }
        name if BUILT_IN.contains(&name) => "choose another name",
        _ => return,
    };
    let message = format!("`{}` is a reserved name", name.value);
    errors.push_with_help(ErrorCode::ReservedName, name.span, message, help);
}

/// Reads `header`, and reports headers that are secret or that have a dedicated origin.
fn read_header(
    table_reader: &mut TableReader<'_>,
    attribute: &Text,
    errors: &mut Errors,
) -> Option<Origin> {
    let name = read_source_name(table_reader, "header", INVALID_HEADER_CHARS, errors)?
        .to_ascii_lowercase();

    let span = attribute.span;
    match &*name {
        _ if !name.is_ascii() => {
            errors.push(ErrorCode::Name, span, format!("`{name}` is not a valid name in `header`"));
        }
        "host" => {
            let message =
                "with forward-auth, the `Host` header may contain the name of this server";
            errors.push_with_help(ErrorCode::Misplaced, span, message, "write `host = true`");
        }
        "tollkeeper-token" => {
            errors.push(ErrorCode::Misplaced, span, "this header contains the gateway's secret");
        }
        "x-forwarded-for" | "forwarded" => {
            let message = format!("customers can write any address into `{name}`");
            let help = "use the attribute `ip`, which accepts forwarded addresses only from \
                        trusted proxies";
            errors.warn(ErrorCode::Misplaced, span, message, help);
        }
        "cookie" => {
            let message = "the value changes whenever any of the customer's cookies changes";
            errors.warn(
                ErrorCode::Misplaced,
                span,
                message,
                "select one cookie: `cookie = \"sid\"`",
            );
        }
        _ => {}
    }
    Some(Origin::Header(name.into()))
}

fn read_default(
    entry: &TomlEntry,
    is_account_attribute: bool,
    errors: &mut Errors,
) -> Option<Text> {
    if !is_account_attribute {
        errors.push(ErrorCode::Misplaced, entry.key.span, "`default` is only for `account = true`");
    }
    let value = match entry.node.value {
        TomlValue::Integer(Some(number)) => Text::synthetic(number.to_string(), entry.node.span),
        _ => read_text(&entry.node, errors)?.clone(),
    };
    report_if_too_many("bytes", value.value.len(), ACCOUNT_VALUE_BYTES_MAX, value.span, errors);
    Some(value)
}

/// Checks an attribute with `account = true`. `origin` is its unverified origin, if it has one.
fn check_account_attribute(name: &Text, origin: Option<&Origin>, errors: &mut Errors) {
    if let Some(origin) = origin {
        let message = format!("`{}` comes from the account and from {origin}", name.value);
        let help =
            "customers could choose their own value; use a separate attribute for each source";
        errors.push_with_help(ErrorCode::Misplaced, name.span, message, help);
    }
    if RECORD_FIELDS.contains(&&*name.value) {
        let message = format!("`{}` is a reserved field of account records", name.value);
        errors.push_with_help(ErrorCode::ReservedName, name.span, message, "choose another name");
    }
}

/// Reads the name of a query parameter, cookie, claim or header from `key`. The name must not
/// contain any character in `separators`.
fn read_source_name(
    table_reader: &mut TableReader<'_>,
    key: &'static str,
    separators: &str,
    errors: &mut Errors,
) -> Option<Box<str>> {
    let name = read_text(&table_reader.lookup(key)?.node, errors)?;
    report_if_too_many("bytes", name.value.len(), SOURCE_NAME_BYTES_MAX, name.span, errors);

    let is_invalid_char = |char: char| char.is_control() || separators.contains(char);
    if name.value.is_empty()
        || name.value.contains(is_invalid_char)
        || name.value.trim() != name.value
    {
        let message = format!("`{}` is not a valid name in `{key}`", name.value);
        errors.push(ErrorCode::Name, name.span, message);
    }

    // Names in requests are decoded before they are compared, so an encoded name would miss the
    // other spellings.
    let is_escape = |bytes: &[u8]| bytes[0] == b'%' && bytes[1..].iter().all(u8::is_ascii_hexdigit);
    let has_escape = name.value.as_bytes().windows(3).any(is_escape);
    let is_encoded = (has_escape && key != "claim") || (name.value.contains('+') && key == "query");
    if is_encoded {
        let message = format!("the name `{}` in `{key}` is URL-encoded", name.value);
        let help = "write the decoded name, which matches every encoding: `a[]` for `a%5B%5D`, and \
                    in a query a space for `+`";
        errors.push_with_help(ErrorCode::Name, name.span, message, help);
    }
    Some(name.value.as_str().into())
}

/// Reads a boolean that defaults to `false`.
fn read_flag(table_reader: &mut TableReader<'_>, key: &'static str, errors: &mut Errors) -> bool {
    let Some(entry) = table_reader.lookup(key) else { return false };
    if let TomlValue::Boolean(is_set) = entry.node.value {
        return is_set;
    }
    report_expected(&entry.node, "`true` or `false`", errors);
    false
}
