//! Recognizes the dummy values that a misconfigured gateway sends in place of an attribute, such as
//! `-` or an unexpanded `$remote_addr`.

use crate::runtime::attributes::identities::is_placeholder;

/// Longer values always count as real.
pub(super) const DUMMY_VALUE_BYTES_MAX: usize = 64;

/// The delimiters of variables in gateway configurations.
const BRACKETS: [[&str; 2]; 6] =
    [["${", "}"], ["$(", ")"], ["{", "}"], ["%[", "]"], ["%", "%"], ["<", ">"]];

/// The last path segments of common health checks.
const PROBES: [&str; 8] =
    ["health", "healthz", "healthcheck", "livez", "ready", "readyz", "ping", "up"];

/// Returns whether `value` is empty, a placeholder, an unexpanded variable, or this server's own
/// forward-auth path.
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

/// Returns whether `text` looks like an unexpanded variable. Text with digits or quotes does not,
/// because it is more likely a key, a UUID or JSON.
fn is_variable(text: &str) -> bool {
    let in_brackets =
        BRACKETS.iter().find_map(|[open, close]| text.strip_prefix(open)?.strip_suffix(close));
    let Some(name) = in_brackets.or(text.strip_prefix('$')) else { return false };
    name.bytes().all(|byte| byte.is_ascii_alphabetic() || b"_-.:>(){}$ ".contains(&byte))
}

/// Returns whether `path` looks like a health check, which has no customer.
pub(super) fn is_probe(path: &[u8]) -> bool {
    let last = path.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
    PROBES.iter().any(|probe| probe.as_bytes() == last)
}
