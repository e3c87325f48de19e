//! Tells real values from what a gateway sends in their place.

use crate::runtime::attributes::identities::is_placeholder;

/// A value with more bytes than this always counts as real.
pub(super) const DUMMY_VALUE_BYTES_MAX: usize = 64;

/// How the variables of gateways and of templates begin and end.
const BRACKETS: [[&str; 2]; 6] =
    [["${", "}"], ["$(", ")"], ["{", "}"], ["%[", "]"], ["%", "%"], ["<", ">"]];

/// The last segments of the usual paths of health checks.
const PROBES: [&str; 8] =
    ["health", "healthz", "healthcheck", "livez", "ready", "readyz", "ping", "up"];

/// Whether a value is a *stand-in*: empty, a word for no value, a variable that nobody has
/// expanded, or the path by which a proxy asks this server.
pub(super) fn is_dummy_value(value: &[u8]) -> bool {
    if value.len() > DUMMY_VALUE_BYTES_MAX {
        return false;
    }
    let Ok(text) = str::from_utf8(value) else { return false };

    matches!(text, "" | "-" | "[object Object]")
        || is_placeholder(text)
        || text.starts_with("/v1/authorize/")
        || (text.starts_with(['$', '{', '%', '<']) && is_variable(text))
}

/// Whether a text looks like an unexpanded variable, such as `${user}` or `$http_user`. A text with
/// digits or quotes does not: it is more likely a key, a UUID or JSON.
fn is_variable(text: &str) -> bool {
    let in_brackets =
        BRACKETS.iter().find_map(|[open, close]| text.strip_prefix(open)?.strip_suffix(close));
    let Some(name) = in_brackets.or(text.strip_prefix('$')) else { return false };
    name.bytes().all(|byte| byte.is_ascii_alphabetic() || b"_-.:>(){}$ ".contains(&byte))
}

/// Whether a path looks like that of a health check, which has no customer.
pub(super) fn is_probe(path: &[u8]) -> bool {
    let last = path.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
    PROBES.iter().any(|probe| probe.as_bytes() == last)
}
