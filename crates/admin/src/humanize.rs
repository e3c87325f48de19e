//! Human-readable numbers and tables for the console and the CLI.

use std::fmt::Write;

use tollkeeper_policy::{display_width, padding, printable};

pub use tollkeeper_service::operator::printable_label;

const MICROSECOND: u64 = 1_000;
const MILLISECOND: u64 = 1_000 * MICROSECOND;
const SECOND: u64 = 1_000 * MILLISECOND;
const MINUTE: u64 = 60 * SECOND;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;

/// A unit's length in nanoseconds, and its symbol.
type Unit = (u64, &'static str);

/// Formats a duration, such as `12 µs`, `1.5 s`, `120 s`, `15 min 14 s` or `3 h`.
///
/// Rounds up, so that a caller who waits this long has waited long enough. Durations of up to two
/// minutes are in seconds, because one-minute windows are common.
pub fn duration(nanos: u64) -> String {
    if nanos >= 2 * DAY {
        format_two_units(nanos, (DAY, "d"), (HOUR, "h"))
    } else if nanos >= 2 * HOUR {
        format_two_units(nanos, (HOUR, "h"), (MINUTE, "min"))
    } else if nanos > 2 * MINUTE {
        format_two_units(nanos, (MINUTE, "min"), (SECOND, "s"))
    } else {
        format_one_unit(nanos)
    }
}

fn format_two_units(nanos: u64, (large, large_name): Unit, (small, small_name): Unit) -> String {
    let smalls = nanos.div_ceil(small);
    let smalls_per_large = large / small;
    let whole = smalls / smalls_per_large;
    match smalls % smalls_per_large {
        0 => format!("{whole} {large_name}"),
        rest => format!("{whole} {large_name} {rest} {small_name}"),
    }
}

/// Formats a short duration with two significant digits, or three from 100 s on.
fn format_one_unit(nanos: u64) -> String {
    const SHORT_UNITS: [Unit; 3] = [(SECOND, "s"), (MILLISECOND, "ms"), (MICROSECOND, "µs")];
    let unit_of = |nanos| SHORT_UNITS.into_iter().find(|(unit, _)| nanos >= *unit);
    let Some((unit, name)) = unit_of(nanos) else { return format!("{nanos} ns") };

    let step = if unit <= MILLISECOND && nanos >= 100 * unit {
        10 * unit
    } else if nanos >= 10 * unit {
        unit
    } else {
        unit / 10
    };
    let rounded = nanos.div_ceil(step) * step;

    // Rounding may reach the next unit: 995 ms becomes 1 s.
    let (unit, name) = unit_of(rounded).unwrap_or((unit, name));
    let whole = rounded / unit;
    let tenths = rounded % unit * 10 / unit;
    match tenths {
        0 => format!("{whole} {name}"),
        _ => format!("{whole}.{tenths} {name}"),
    }
}

/// Formats a size in decimal units, such as `25.0 MB`.
pub fn bytes(bytes: u64) -> String {
    let units = [("GB", 1e9), ("MB", 1e6), ("kB", 1e3)];
    match units.into_iter().find(|(_, size)| bytes as f64 >= *size) {
        Some((unit, size)) => format!("{:.1} {unit}", bytes as f64 / size),
        None => format!("{bytes} B"),
    }
}

/// Names the nodes that a figure does not include, if any.
pub(crate) fn excluded_nodes(nodes: &[u64]) -> Option<String> {
    let nodes: Vec<String> = nodes.iter().map(u64::to_string).collect();
    match &nodes[..] {
        [] => None,
        [node] => Some(format!("excluding node {node}")),
        _ => Some(format!("excluding nodes {}", nodes.join(", "))),
    }
}

/// Formats a number with thousands separators.
pub fn thousands(number: u64) -> String {
    match number {
        ..1000 => number.to_string(),
        _ => format!("{},{:03}", thousands(number / 1000), number % 1000),
    }
}

/// Formats a rate, with one decimal below 10. A positive rate is never shown as 0.
pub fn rate(rate: f32) -> String {
    const ROUNDS_TO_TEN: f32 = 9.95;

    if rate > 0.0 && rate < ROUNDS_TO_TEN {
        format!("{:.1}", rate.max(0.1))
    } else {
        thousands(rate.round() as u64)
    }
}

/// Formats `rows` in aligned columns, with control characters escaped. The columns listed in
/// `numbers` are right-aligned.
pub fn table<const N: usize>(rows: &[[String; N]], numbers: &[usize]) -> String {
    let rows: Vec<_> = rows.iter().map(|row| row.each_ref().map(|cell| printable(cell))).collect();
    let width =
        |column: usize| rows.iter().map(|row| display_width(&row[column])).max().unwrap_or(0);
    let widths: [usize; N] = core::array::from_fn(width);

    let mut text = String::new();
    for row in &rows {
        let mut line = String::new();
        for (column, (cell, width)) in row.iter().zip(widths).enumerate() {
            let gap = if column == 0 { "" } else { "  " };
            let padding = padding(cell, width);
            let _ = if numbers.contains(&column) {
                write!(line, "{gap}{padding}{cell}")
            } else {
                write!(line, "{gap}{cell}{padding}")
            };
        }
        text.push_str(line.trim_end());
        text.push('\n');
    }
    text
}

pub fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or("-".to_owned(), |value| value.to_string())
}

pub fn pluralize(number: u64, thing: &str) -> String {
    format!("{number} {thing}{}", if number == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_table_can_have_a_cell_of_any_width() {
        let rows = [["x".repeat(70_000), "1".to_owned()], ["y".to_owned(), "22".to_owned()]];
        assert_eq!(table(&rows, &[1]).lines().map(str::len).collect::<Vec<_>>(), [70_004; 2]);
    }

    #[test]
    fn a_table_aligns_wide_and_combining_characters() {
        let rows = ["abcde", "東京", "e\u{301}", "😀"].map(|cell| [cell; 2].map(str::to_owned));
        let expected = "abcde  abcde\n東京    東京\ne\u{301}          e\u{301}\n😀        😀\n";
        assert_eq!(table(&rows, &[1]), expected);
    }

    #[test]
    fn durations_use_human_readable_units() {
        for (nanos, text) in [
            (0, "0 ns"),
            (999, "999 ns"),
            (12_000, "12 µs"),
            (12_001, "13 µs"),
            (1_500_000, "1.5 ms"),
            (350 * MILLISECOND, "350 ms"),
            (351 * MILLISECOND, "360 ms"),
            (990 * MILLISECOND + 1, "1 s"),
            (SECOND, "1 s"),
            (SECOND + 1, "1.1 s"),
            (59 * SECOND + 1, "60 s"),
            (119 * SECOND + 1, "120 s"),
            (120 * SECOND, "120 s"),
            (121 * SECOND, "2 min 1 s"),
            (3 * MINUTE, "3 min"),
            (90 * MINUTE, "90 min"),
            (3 * HOUR, "3 h"),
            (47 * HOUR + 1, "47 h 1 min"),
            (49 * HOUR, "2 d 1 h"),
            (31 * DAY, "31 d"),
            // A sliding window of 15 minutes returns its units up to 1/64 later.
            (15 * MINUTE * 65 / 64, "15 min 15 s"),
        ] {
            assert_eq!(duration(nanos), text, "{nanos}");
        }
    }

    proptest! {
        #[test]
        fn a_printed_duration_is_never_too_short(bits in 0u32..63, low in any::<u64>()) {
            let nanos = (low >> (63 - bits)).max(1);
            let text = duration(nanos);
            let words: Vec<&str> = text.split(' ').collect();
            let waited: u128 = words.chunks(2).map(|pair| {
                let unit = match pair[1] {
                    "ns" => 1, "µs" => MICROSECOND, "ms" => MILLISECOND, "s" => SECOND,
                    "min" => MINUTE, "h" => HOUR, "d" => DAY, _ => unreachable!(),
                };
                let (whole, tenths) = pair[0].split_once('.').unwrap_or((pair[0], "0"));
                whole.parse::<u128>().unwrap() * u128::from(unit)
                    + tenths.parse::<u128>().unwrap() * u128::from(unit) / 10
            }).sum();
            prop_assert!(waited >= u128::from(nanos), "{nanos}: {text}");
            prop_assert!(waited * 10 <= u128::from(nanos) * 11 + 10, "{nanos}: {text}");
        }
    }
}
