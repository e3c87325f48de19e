//! Describes the change to one setting in a short phrase.

use std::collections::HashMap;

use crate::describe::entry::{PageSetting, Row};

/// A longer description of a setting is truncated.
pub(super) const PHRASE_CHARS_MAX: usize = 300;

/// A longer value is cut down to the part that changed.
const UNABRIDGED_CHARS_MAX: usize = 60;

/// How many unchanged characters are shown on each side of a change.
const CONTEXT_CHARS: usize = 15;

/// Describes how a setting differs, as in `status 429 → 403`. Returns `None` if it is unchanged,
/// ignoring the order of rows.
pub(super) fn difference(old: &PageSetting, new: &PageSetting) -> Option<String> {
    if old.name != new.name {
        return Some(format_change(&old.describe(), &new.describe()));
    }

    let before = by_case(&old.rows);
    let after = by_case(&new.rows);
    if before == after {
        return None;
    }

    let has_common_case = after.keys().any(|case| before.contains_key(case));
    let changes = if has_common_case {
        row_changes(&old.rows, &new.rows).join(", ")
    } else {
        format_change(&old.format_values(), &new.format_values())
    };
    Some(format!("{} {changes}", new.name).trim_start().to_owned())
}

fn row_changes(old: &[Row], new: &[Row]) -> Vec<String> {
    let before = by_case(old);
    let after = by_case(new);

    let mut changes = Vec::new();
    for row in new {
        match before.get(&*row.applies_to) {
            None => changes.push(format!("+ {}", row.describe())),
            Some(value) if *value == row.value => {}
            Some(value) => {
                let changed = Row {
                    value: format_change(value, &row.value),
                    applies_to: row.applies_to.clone(),
                };
                changes.push(changed.describe());
            }
        }
    }

    let removed = old.iter().filter(|row| !after.contains_key(&*row.applies_to));
    changes.extend(removed.map(|row| format!("- {}", row.describe())));
    changes
}

fn by_case(rows: &[Row]) -> HashMap<&str, &str> {
    rows.iter().map(|row| (&*row.applies_to, &*row.value)).collect()
}

/// Formats `old → new`. Long texts are cut down to the part that differs.
fn format_change(old: &str, new: &str) -> String {
    let count = |text: &str| text.chars().count();
    let shortest = count(old).min(count(new));
    let longest = count(old).max(count(new));
    if longest <= UNABRIDGED_CHARS_MAX {
        return format!("{} → {}", excerpt(old, 0, longest), excerpt(new, 0, longest));
    }

    let same = |(a, b): &(char, char)| a == b;
    let common_start = old.chars().zip(new.chars()).take_while(same).count();
    let common_end = old.chars().rev().zip(new.chars().rev()).take_while(same).count();
    let common_end = common_end.min(shortest - common_start);

    let from = common_start.saturating_sub(CONTEXT_CHARS);
    let changed = |text: &str| {
        let to = count(text) - common_end.saturating_sub(CONTEXT_CHARS);
        excerpt(text, from, (to - from).min(PHRASE_CHARS_MAX))
    };
    format!("{} → {}", changed(old), changed(new))
}

/// Returns up to `chars` characters starting at `from`, with control characters escaped and `…`
/// marking omissions.
pub(super) fn excerpt(text: &str, from: usize, chars: usize) -> String {
    let mut out = String::new();
    if from > 0 {
        out.push('…');
    }
    let mut rest = text.chars().skip(from);
    for c in rest.by_ref().take(chars) {
        if c.is_control() { out.extend(c.escape_default()) } else { out.push(c) }
    }
    if rest.next().is_some() {
        out.push('…');
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_changed_part_of_a_long_text_is_shown() {
        let long = "x".repeat(100);
        assert_eq!(format_change("a\n", "b"), "a\\n → b");
        let (old, new) = (format!("{long}one{long}"), format!("{long}two{long}"));
        let x = "x".repeat(CONTEXT_CHARS);
        assert_eq!(format_change(&old, &new), format!("…{x}one{x}… → …{x}two{x}…"));
        assert_eq!(format_change(&long, &format!("{long}é")), format!("…{x} → …{x}é"));
        assert_eq!(format_change(&format!("é{long}"), &long), format!("é{x}… → {x}…"));
    }
}
