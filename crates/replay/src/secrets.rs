//! Redacts API keys and other credentials, because reports get shared.

use tollkeeper_policy::{Handle, Origin};

/// Values of up to this many characters are shown in full.
const UNREDACTED_CHARS_MAX: usize = 15;

/// An attribute is treated as secret if its name contains one of these.
const SECRET_WORDS: [&str; 7] =
    ["key", "token", "secret", "session", "password", "@authorization", "@cookie"];

// How many leading and trailing characters of a secret are shown.
const START_CHARS: usize = 6;
const END_CHARS: usize = 4;

/// Shortens a long secret to its first and last characters, which are enough to recognize it.
pub(crate) fn redact(handle: &Handle, attribute: &str, value: String) -> String {
    let chars: Vec<char> = value.chars().collect();
    if chars.len() <= UNREDACTED_CHARS_MAX || !is_secret(handle, attribute) {
        return value;
    }

    let start = &chars[..START_CHARS];
    let end = &chars[chars.len() - END_CHARS..];
    start.iter().chain(&['…']).chain(end).collect()
}

fn is_secret(handle: &Handle, attribute: &str) -> bool {
    let slot = handle.slot(attribute);
    let may_be_logged = handle.slots().logged().any(|logged| Some(logged) == slot);
    if may_be_logged {
        return false;
    }

    let has_secret_name = SECRET_WORDS.iter().any(|word| attribute.to_lowercase().contains(word));
    let is_key = attribute != "ip" && handle.identities().any(|known| known == attribute);
    let origin = slot.and_then(|slot| handle.slots().origin(slot));
    has_secret_name || is_key || matches!(origin, Some(Origin::Bearer | Origin::Cookie(_)))
}
