//! Converts the dates that spreadsheets write to ISO 8601.
//!
//! Each cell must have only one meaning. The order of day and month is never inferred from other
//! rows, because a spreadsheet may have converted some cells of a column and not others.

/// Each month's names in English, German, French and Spanish.
const MONTHS: [&[&str]; 12] = [
    &["january", "januar", "janvier", "enero"],
    &["february", "februar", "février", "febrero"],
    &["march", "märz", "mrz", "mars", "marzo"],
    &["april", "avril", "abril"],
    &["may", "mai", "mayo"],
    &["june", "juni", "juin", "junio"],
    &["july", "juli", "juillet", "julio"],
    &["august", "août", "agosto"],
    &["september", "septembre", "septiembre"],
    &["october", "oktober", "octobre", "octubre"],
    &["november", "novembre", "noviembre"],
    &["december", "dezember", "décembre", "diciembre"],
];

/// Words that do not affect a date, apart from English weekdays.
const FILLER_WORDS: [&str; 8] = ["st", "nd", "rd", "th", "er", "of", "de", "at"];

const WEEKDAYS: [&str; 7] =
    ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"];

/// The shortest abbreviation of a month or a weekday.
const ABBREVIATION_CHARS_MIN: usize = 3;

/// A longer cell is not examined.
const DATE_BYTES_MAX: usize = 100;

const MONTH_MAX: u16 = 12;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum DateError {
    #[error("the order of day and month is ambiguous")]
    AmbiguousOrder,
    #[error("the year must have four digits, because a shorter year is ambiguous")]
    ShortYear,
    #[error("a date with dots must be DAY.MONTH.YEAR")]
    MonthFirstWithDots,
}

/// What a date shows about the order of day and month in its file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DateOrder {
    /// Like `25/03/2030`.
    DayFirst,
    /// Like `03/25/2030`.
    MonthFirst,
    /// Like `2030-04-03`, which would be another valid date if its day and month were swapped.
    Swappable,
}

pub(crate) struct SpreadsheetDate {
    /// `YYYY-MM-DD`. The month may not have that day.
    pub(crate) date: String,
    /// `HH:MM:SS`, and any fraction and zone as written.
    pub(crate) time: Option<String>,
    pub(crate) order: Option<DateOrder>,
}

#[derive(Clone, Copy)]
enum DatePart {
    /// A number of one or two digits.
    Short(u16),
    Year(u16),
    MonthName(u16),
}

impl SpreadsheetDate {
    /// Parses a date with an optional time of day. Returns `None` if `text` has no known form.
    pub(crate) fn parse(text: &str) -> Result<Option<Self>, DateError> {
        use DatePart::{MonthName, Short, Year};

        let Some((date, time)) = split_time(text) else { return Ok(None) };
        let Some(parts) = date_parts(date) else { return Ok(None) };
        let has_dots = date.contains('.') && !date.contains(['/', '-']);
        let ([year, month, day], inferred) = match parts[..] {
            [Year(year), Short(month) | MonthName(month), Short(day)]
            | [Short(day), MonthName(month), Year(year)]
            | [MonthName(month), Short(day), Year(year)] => ([year, month, day], None),
            [Short(first), Short(second), Year(year)] => {
                match [first, second].map(|number| (1..=MONTH_MAX).contains(&number)) {
                    [false, false] => return Ok(None),
                    [false, true] => ([year, second, first], Some(DateOrder::DayFirst)),
                    // Such a file's `04.03.2030` would be misread.
                    [true, false] if has_dots => return Err(DateError::MonthFirstWithDots),
                    [true, false] => ([year, first, second], Some(DateOrder::MonthFirst)),
                    [true, true] if has_dots || first == second => ([year, second, first], None),
                    [true, true] => return Err(DateError::AmbiguousOrder),
                }
            }
            [Short(_) | MonthName(_), Short(_), Short(_)] | [Short(_), MonthName(_), Short(_)] => {
                return Err(DateError::ShortYear);
            }
            _ => return Ok(None),
        };

        let is_swappable = day <= MONTH_MAX && day != month;
        let order = match inferred {
            // Dots always put the day first, so they say nothing about the other rows.
            Some(order) if !has_dots => Some(order),
            _ => is_swappable.then_some(DateOrder::Swappable),
        };
        Ok(Some(Self { date: format!("{year:04}-{month:02}-{day:02}"), time, order }))
    }
}

/// Returns the numbers of the months that `word` names or abbreviates. `word` must be lowercase.
pub(crate) fn months_named(word: &str) -> impl Iterator<Item = u16> {
    // An export calls this for most keys, whose first word is often a short prefix.
    let months = if word.len() < ABBREVIATION_CHARS_MIN { &[][..] } else { &MONTHS };
    (1..)
        .zip(months)
        .filter(move |(_, names)| names.iter().any(|name| abbreviates(word, name)))
        .map(|(number, _)| number)
}

fn abbreviates(word: &str, name: &str) -> bool {
    name.starts_with(word) && word.chars().count() >= ABBREVIATION_CHARS_MIN
}

/// Splits `text` into its date and any time of day, which is normalized. Returns `None` if the time
/// is malformed.
fn split_time(text: &str) -> Option<(&str, Option<String>)> {
    if text.len() > DATE_BYTES_MAX {
        return None;
    }
    let Some((before, after)) = text.split_once(':') else { return Some((text, None)) };
    let date = before.trim_end_matches(|c: char| c.is_ascii_digit());
    let hour: u8 = before[date.len()..].parse().ok()?;
    let date = date.strip_suffix(|c: char| c.is_whitespace() || c == 'T')?;

    let suffix = after.trim_start_matches(|c: char| c.is_ascii_digit() || ":.,".contains(c));
    let minutes = &after[..after.len() - suffix.len()];
    let seconds = if minutes.contains(':') { "" } else { ":00" };

    let suffix = suffix.trim_start().to_ascii_uppercase().replace('.', "");
    let (hour, zone) = match (suffix.strip_prefix("AM"), suffix.strip_prefix("PM")) {
        (None, None) => (hour, &*suffix),
        _ if !(1..=12).contains(&hour) => return None,
        (Some(zone), _) => (hour % 12, zone),
        (_, Some(zone)) => (hour % 12 + 12, zone),
    };
    let zone = match zone.trim_start() {
        "UTC" | "GMT" => "Z",
        // `9:00-10:00` is more probably a range of times than a time with an offset.
        other if other.starts_with('-') && !minutes.contains(':') => return None,
        other => other,
    };
    Some((date, Some(format!("{hour:02}:{minutes}{seconds}{zone}"))))
}

/// Returns the numbers and month names in `date`, or `None` if `date` has anything else.
fn date_parts(date: &str) -> Option<Vec<DatePart>> {
    let date = date.to_lowercase();
    let mut rest = &*date;
    let mut parts = Vec::new();
    loop {
        rest = rest.trim_start_matches(|c: char| c.is_whitespace() || "/.,-".contains(c));
        let Some(first) = rest.chars().next() else { return Some(parts) };
        let is_number = first.is_ascii_digit();
        let is_inside = |c: char| if is_number { c.is_ascii_digit() } else { c.is_alphabetic() };
        let (word, after) = rest.split_at(rest.find(|c| !is_inside(c)).unwrap_or(rest.len()));
        rest = after;

        let is_weekday = WEEKDAYS.iter().any(|weekday| abbreviates(word, weekday));
        match word.len() {
            1 | 2 if is_number => parts.push(DatePart::Short(word.parse().ok()?)),
            4 if is_number => parts.push(DatePart::Year(word.parse().ok()?)),
            _ if is_weekday || FILLER_WORDS.contains(&word) => {}
            _ => match months_named(word).collect::<Vec<_>>()[..] {
                [month] => parts.push(DatePart::MonthName(month)),
                _ => return None,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn convert(text: &str) -> Result<Option<String>, DateError> {
        let join = |SpreadsheetDate { date, time, .. }| match time {
            Some(time) => format!("{date} {time}"),
            None => date,
        };
        Ok(SpreadsheetDate::parse(text)?.map(join))
    }

    #[test]
    fn a_date_with_one_meaning_is_converted() {
        let march_4 = "2030/03/04|2030/3/4|2030.03.04|2030. 3. 4.|2030-3-4|2030-Mar-04|04.03.2030|\
            4.3.2030|4. 3. 2030|4 March 2030|4-Mar-2030|04MAR2030|March 4, 2030|Mar. 4th 2030|\
            Monday, March 4, 2030|4. März 2030|4 mars 2030|4 de marzo de 2030";
        let others = [
            ("25/03/2030", "2030-03-25"),
            ("03/25/2030", "2030-03-25"),
            ("25-3-2030", "2030-03-25"),
            ("25.03.2030", "2030-03-25"),
            ("04/04/2030", "2030-04-04"),
            ("1 Sept 2030", "2030-09-01"),
            ("3/25/2030 0:00", "2030-03-25 00:00:00"),
            ("3/25/2030 12:05 AM", "2030-03-25 00:05:00"),
            ("3/25/2030 12:05:09\u{202f}pm", "2030-03-25 12:05:09"),
            ("Mar 4, 2030, 1:30 p.m. UTC", "2030-03-04 13:30:00Z"),
            ("04.03.2030 13:30:05.5 +02:00", "2030-03-04 13:30:05.5+02:00"),
        ];
        for (text, expected) in march_4.split('|').map(|text| (text, "2030-03-04")).chain(others) {
            assert_eq!(convert(text), Ok(Some(expected.to_owned())), "{text}");
        }
    }

    #[test]
    fn a_date_with_several_meanings_is_an_error() {
        for text in ["04/03/2030", "4-3-2030", "4 3 2030", "12/1/2030 13:00"] {
            assert_eq!(convert(text), Err(DateError::AmbiguousOrder), "{text}");
        }
        for text in ["25/03/30", "04.03.30", "4-Mar-30", "Mar 4, 30", "3/25/30 1:00 PM"] {
            assert_eq!(convert(text), Err(DateError::ShortYear), "{text}");
        }
        assert_eq!(convert("03.25.2030"), Err(DateError::MonthFirstWithDots));
    }

    #[test]
    fn other_text_is_not_a_date() {
        let texts = "15|03-15|15 March|13:40|March 2030|47546|4 jui 2030|25/25/2030|soon|\
            4 March 2030 13:00 PM|4 March 2030 BC|2030/03/04 9:00-10:00|2030/03/04/05|4?3?2030";
        for text in texts.split('|') {
            assert_eq!(convert(text), Ok(None), "{text}");
        }
    }

    proptest! {
        #[test]
        fn no_text_causes_a_panic(text in "([0-9]{1,5}|[ ./:T+İ\u{202f}-]|mar|PM){0,9}") {
            let _ = convert(&text);
        }
    }
}
