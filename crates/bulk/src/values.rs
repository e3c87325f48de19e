//! Parses times and booleans in the forms that people and databases write.

use std::collections::BTreeSet;

use tollkeeper_policy::parse_time;

use crate::dates::{DateError, DateOrder, SpreadsheetDate};

const DISTANT_PAST: &str = "1970-01-01T00:00:01Z";

/// A value that is accepted but may be misread. Each kind is reported once per file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub(crate) enum Ambiguity {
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
    #[error(
        "this date and an earlier one are written differently. A spreadsheet that expects the other \
         order of day and month leaves 25/03/2030 unchanged, but swaps the two in 04/03/2030, so \
         check the dates whose day is 12 or less"
    )]
    MixedDates,
}

/// Decides which ambiguities of one file to report.
#[derive(Default)]
pub(crate) struct FileAmbiguities {
    reported: BTreeSet<Ambiguity>,
    first_date_order: Option<DateOrder>,
}

impl FileAmbiguities {
    /// Records what is known about one record, and returns the ambiguities that are new.
    pub(crate) fn insert(
        &mut self,
        ambiguity: Option<Ambiguity>,
        date_order: Option<DateOrder>,
    ) -> impl Iterator<Item = Ambiguity> {
        let is_mixed =
            date_order.is_some_and(|order| *self.first_date_order.get_or_insert(order) != order);
        let found = ambiguity.into_iter().chain(is_mixed.then_some(Ambiguity::MixedDates));
        found.filter(|ambiguity| self.reported.insert(*ambiguity))
    }
}

/// The expiry of an override or grant.
#[derive(Debug, Default)]
pub(crate) struct ExpiryCell {
    /// `None` if the record never expires. An invalid time is passed on for the server to reject.
    pub(crate) time: Option<String>,
    pub(crate) ambiguity: Option<Ambiguity>,
    pub(crate) date_order: Option<DateOrder>,
}

impl ExpiryCell {
    /// Parses an expiry, accepting the dates of spreadsheets, and PostgreSQL's `infinity` and
    /// `-infinity`. A time without a zone is read as UTC.
    pub(crate) fn parse(cell: Option<&str>) -> Result<Self, DateError> {
        let Some(text) = cell else { return Ok(Self::default()) };
        match text.to_ascii_lowercase().as_str() {
            "infinity" | "+infinity" => return Ok(Self::default()),
            "-infinity" => return Ok(Self::verbatim(Some(DISTANT_PAST.to_owned()))),
            _ => {}
        }

        let as_written = Self::from_iso(text);
        let date = match SpreadsheetDate::parse(text) {
            Err(error) if as_written.is_none() => return Err(error),
            parsed => parsed.ok().flatten(),
        };
        let date_order = date.as_ref().and_then(|date| date.order);
        let converted = date.and_then(|SpreadsheetDate { date, time, .. }| match time {
            Some(time) => Self::from_iso(&format!("{date}T{time}")),
            None => Self::from_iso(&date),
        });
        let cell =
            as_written.or(converted).unwrap_or_else(|| Self::verbatim(Some(text.to_owned())));
        Ok(Self { date_order, ..cell })
    }

    pub(crate) fn verbatim(time: Option<String>) -> Self {
        Self { time, ..Self::default() }
    }

    fn from_iso(text: &str) -> Option<Self> {
        let with_named_zone = text.strip_suffix(" UTC");
        let in_utc = format!("{}Z", with_named_zone.unwrap_or(text));
        if parse_time(&in_utc).is_none() {
            return parse_time(text).map(|_| Self::verbatim(Some(text.to_owned())));
        }
        let ambiguity = with_named_zone.is_none().then_some(Ambiguity::NoTimeZone);
        Some(Self { ambiguity, ..Self::verbatim(Some(in_utc)) })
    }
}

pub(crate) fn parse_bool(text: &str) -> Option<bool> {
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
            ("14.07.2026", "2026-07-14T00:00:00Z", None),
            ("7/14/2026 1:50:10 PM +05:30", "2026-07-14T08:20:10Z", None),
            ("14 Jul 2026 8:20", "2026-07-14T08:20:00Z", Some(Ambiguity::NoTimeZone)),
            ("-infinity", DISTANT_PAST, None),
            ("2026-07-14 08:20:10.5", "2026-07-14T08:20:10.5Z", Some(Ambiguity::NoTimeZone)),
        ] {
            let expiry_cell = ExpiryCell::parse(Some(cell)).unwrap();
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
        let error = ExpiryCell::parse(Some("07/08/2026 08:20:10 UTC")).unwrap_err();
        assert_eq!(error, DateError::AmbiguousOrder);
        for cell in [
            "31/02/2026",
            "14.07.2026 25:00",
            "14.07.2026 8:20 IST",
            "2026-07-14 08:20:10 IST",
            "2026-07-14 08:20:10+00 BC",
        ] {
            assert_eq!(ExpiryCell::parse(Some(cell)).unwrap().time.as_deref(), Some(cell));
            assert_eq!(parse_time(cell), None);
        }
    }

    #[test]
    fn dates_that_a_spreadsheet_may_have_converted_only_in_part_are_reported_once() {
        for (cells, expected) in [
            (&["25/03/2030", "04/04/2030", "26/03/2030", "2030-03-25"][..], 0),
            (&["25.03.2030", "04.03.2030", "2030-04-03"], 0),
            (&["2030-04-03", "25/03/2030", "26/03/2030"], 1),
            (&["25/03/2030", "3-Apr-2030"], 1),
            (&["25/03/2030", "03/25/2030"], 1),
        ] {
            let mut file = FileAmbiguities::default();
            let reported = cells.iter().map(|cell| {
                file.insert(None, ExpiryCell::parse(Some(cell)).unwrap().date_order).count()
            });
            assert_eq!(reported.sum::<usize>(), expected, "{cells:?}");
        }
    }
}
