//! Parses times and booleans in the forms that people and databases write.

use crate::policy::parse_time;

const DISTANT_PAST: &str = "1970-01-01T00:00:01Z";

/// A value that is accepted but may be misread. Each kind is reported once per file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub(super) enum Ambiguity {
    #[error(
        "this time has no zone, so it and all other such times are read as UTC; for another zone, \
         add an offset such as +02:00"
    )]
    NoTimeZone,
    #[error(
        "an attribute is `t` or `f`, which is imported as literal text in this and later rows; if \
         the policy compares it with `true` or `false`, export the column as `NAME::text`"
    )]
    ShortBoolean,
}

/// The expiry of an override or grant.
#[derive(Debug, Default)]
pub(super) struct ExpiryCell {
    /// `None` if the record never expires. An invalid time is passed on for the server to reject.
    pub(super) time: Option<String>,
    pub(super) ambiguity: Option<Ambiguity>,
}

impl ExpiryCell {
    /// Parses an expiry, accepting PostgreSQL's `infinity` and `-infinity`. A time without a zone
    /// is read as UTC.
    pub(super) fn parse(cell: Option<String>) -> Self {
        let Some(text) = cell else { return Self::default() };
        match text.to_ascii_lowercase().as_str() {
            "infinity" | "+infinity" => return Self::default(),
            "-infinity" => return Self { time: Some(DISTANT_PAST.to_owned()), ambiguity: None },
            _ => {}
        }

        let with_named_zone = text.strip_suffix(" UTC");
        let in_utc = format!("{}Z", with_named_zone.unwrap_or(&text));
        if parse_time(&in_utc).is_none() {
            return Self { time: Some(text), ambiguity: None };
        }
        Self {
            time: Some(in_utc),
            ambiguity: with_named_zone.is_none().then_some(Ambiguity::NoTimeZone),
        }
    }
}

pub(super) fn parse_bool(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "yes" | "y" | "true" | "t" | "on" | "1" => Some(true),
        "no" | "n" | "false" | "f" | "off" | "0" => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_read_by_its_offset_or_with_a_doubt() {
        for (cell, expected, ambiguity) in [
            ("2026-07-14 08:20:10.123456+00", "2026-07-14T08:20:10.123456Z", None),
            ("2026-07-14 13:50:10+05:30", "2026-07-14T08:20:10Z", None),
            ("2026-07-14 01:20:10-07", "2026-07-14T08:20:10Z", None),
            ("1971-07-14 07:35:40-00:44:30", "1971-07-14T08:20:10Z", None),
            ("2026-07-14 08:20:10 UTC", "2026-07-14T08:20:10Z", None),
            ("2026-07-14", "2026-07-14T00:00:00Z", None),
            ("-infinity", DISTANT_PAST, None),
            ("2026-07-14 08:20:10.5", "2026-07-14T08:20:10.5Z", Some(Ambiguity::NoTimeZone)),
        ] {
            let expiry_cell = ExpiryCell::parse(Some(cell.to_owned()));
            let time = parse_time(&expiry_cell.time.unwrap()).expect(cell);
            assert_eq!(
                (Some(time), expiry_cell.ambiguity),
                (parse_time(expected), ambiguity),
                "{cell}"
            );
        }
    }

    #[test]
    fn an_ambiguous_time_is_left_to_be_refused() {
        for cell in
            ["07/08/2026 08:20:10 UTC", "2026-07-14 08:20:10 IST", "2026-07-14 08:20:10+00 BC"]
        {
            assert_eq!(ExpiryCell::parse(Some(cell.to_owned())).time.as_deref(), Some(cell));
            assert_eq!(parse_time(cell), None);
        }
    }
}
