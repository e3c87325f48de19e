//! The fuzz target for the reader, and helpers that it shares with the tests.

use std::io::Read;

use crate::entries::Sorter;
use crate::{Options, ReadError, ReadStats, Reader, WantedValue};

/// A request's start time, duration and values.
pub(super) type ParsedRequest = (u64, Option<u64>, Vec<String>);

pub(super) fn options() -> Options {
    let wanted_value = |name: &str| WantedValue {
        name: name.to_owned(),
        field: None,
        is_amount: name == "tokens",
    };
    Options {
        wanted: ["method", "path", "status", "ip", "team", "tokens"].map(wanted_value).into(),
        ..Options::default()
    }
}

/// Reads `logs` and returns their requests in order. Runs are tiny, so that small inputs exercise
/// the merge.
pub(super) fn read(
    logs: Vec<impl Read>,
    options: &Options,
) -> Result<(Vec<ParsedRequest>, ReadStats), ReadError> {
    let mut reader = Reader::new(options);
    reader.sorter = Sorter::new(2 << 10);
    for log in logs {
        reader.read(log)?;
    }
    let (sorted, read_stats) = reader.finish()?;

    let mut all = Vec::new();
    let mut entries = sorted.entries()?;
    while let Some(entry) = entries.next_entry()? {
        let values = entry
            .values()
            .map(|value| String::from_utf8_lossy(value.unwrap_or_default()).into_owned());
        all.push((entry.start, entry.duration, values.collect()));
    }
    Ok((all, read_stats))
}

/// Checks that arbitrary input is read without a panic, that the requests are sorted, complete and
/// consistent with the statistics, and that splitting the input across reads changes nothing.
///
/// The first line doubles as the pattern if it parses as one.
pub(crate) fn access_log(input: &[u8]) {
    let first = input.split(|byte| *byte == b'\n').next().unwrap_or_default();
    let options = Options { pattern: String::from_utf8_lossy(first).parse().ok(), ..options() };
    let (front, back) = input.split_at(input.len() / 3);
    let Ok(found) = read(vec![input], &options) else { return };

    let (requests, read_stats) = &found;
    assert!(requests.is_sorted_by_key(|(start, ..)| *start));
    assert!(requests.iter().all(|(.., values)| values.len() == options.wanted.len()));
    assert_eq!(requests.len() as u64, read_stats.requests);
    assert_eq!(
        requests.first().zip(requests.last()).map(|(first, last)| (first.0, last.0)),
        read_stats.time_range
    );
    assert_eq!(read(vec![front.chain(back)], &options).ok(), Some(found));
}
