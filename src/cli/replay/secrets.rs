//! Shortens API keys and other secrets, because people pass reports on.

use crate::policy::{Handle, Origin};

/// A secret with more characters is shown by its ends.
const SECRET_CHARS_MAX: usize = 15;

/// Attributes with such a word in their name are taken for secrets.
const SECRET_WORDS: [&str; 7] =
    ["key", "token", "secret", "session", "password", "@authorization", "@cookie"];

/// So many characters are shown of a secret's start, and of its end.
const START_CHARS: usize = 6;
const END_CHARS: usize = 4;

/// The value of an attribute as a report may show it.
pub(super) fn redact(handle: &Handle, attribute: &str, value: String) -> String {
    let letters: Vec<char> = value.chars().collect();
    if letters.len() <= SECRET_CHARS_MAX || !is_secret(handle, attribute) {
        return value;
    }

    let start = &letters[..START_CHARS];
    let end = &letters[letters.len() - END_CHARS..];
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
