//! The parsed logs, and access to the fields of one logged request.

use tollkeeper_access_log::{Entry, ReadStats, SortedEntries, WantedValue};
use tollkeeper_bulk::Feedback;

/// The name that stands for a request's duration in lists of attribute names.
pub(crate) const DURATION: &str = "duration";

// The field indexes of `access_log::BASE_VALUES`, which come first in `Log::extracted_fields`.
pub(crate) const METHOD: usize = 0;
pub(crate) const PATH: usize = 1;
pub(crate) const STATUS: usize = 2;
pub(crate) const IP: usize = 3;

/// The requests from all log files, sorted by start time.
pub(crate) struct Log {
    /// Display names, indexed by `Entry::source`.
    pub(crate) files: Vec<String>,
    /// The values extracted from each line. A *field index* is a position in this list.
    pub(crate) extracted_fields: Vec<WantedValue>,
    /// The attributes that come from headers, as `(attribute, header)`.
    pub(crate) headers: Vec<(String, String)>,
    pub(crate) sorted: SortedEntries,
    pub(crate) stats: ReadStats,
    pub(crate) has_trusted_proxies: bool,
    pub(crate) feedback: Feedback,
}

pub(crate) struct LoggedRequest<'l> {
    pub(crate) entry: Entry<'l>,
    fields: Vec<Option<&'l [u8]>>,
    pub(crate) estimated_starts: EstimatedStarts,
}

/// Two estimates of when a request with a whole-second timestamp started, in Unix nanoseconds. The
/// real traffic usually lies between these two extremes.
#[derive(Clone, Copy)]
pub(crate) struct EstimatedStarts {
    /// Assumes that the requests of one second are evenly spaced.
    pub(crate) spread: u64,
    /// Assumes that the requests of two adjacent seconds arrive together at the boundary.
    pub(crate) clustered: u64,
}

impl Log {
    pub(crate) fn attribute_indexes(&self, name: &str) -> impl Iterator<Item = usize> {
        self.indexes(name).filter(|index| !self.extracted_fields[*index].is_amount)
    }

    /// Returns the indexes of the fields that add up to a meter, as in `tokens=input+output`. A
    /// meter is a quantity that limits count. Its fields have `is_amount` set, unlike an
    /// attribute's.
    pub(crate) fn meter_indexes(&self, name: &str) -> impl Iterator<Item = usize> {
        self.indexes(name).filter(|index| self.extracted_fields[*index].is_amount)
    }

    /// Returns whether any request has the attribute.
    pub(crate) fn has_attribute(&self, name: &str) -> bool {
        self.has_all(self.attribute_indexes(name))
    }

    /// Returns whether each of the meter's fields occurs in some request.
    pub(crate) fn has_meter(&self, name: &str) -> bool {
        self.has_all(self.meter_indexes(name))
    }

    fn indexes(&self, name: &str) -> impl Iterator<Item = usize> {
        (0..self.extracted_fields.len())
            .filter(move |index| self.extracted_fields[*index].name == name)
    }

    fn has_all(&self, indexes: impl Iterator<Item = usize>) -> bool {
        // `with_value` counts, for each field, the requests in which it is not empty.
        let counts = indexes.map(|index| self.stats.with_value[index]);
        counts.min().is_some_and(|count| count > 0)
    }
}

impl<'l> LoggedRequest<'l> {
    pub(crate) fn new(log: &Log, entry: Entry<'l>, estimated_starts: EstimatedStarts) -> Self {
        let mut fields = Vec::with_capacity(log.extracted_fields.len());
        fields.extend(entry.values());
        Self { entry, fields, estimated_starts }
    }

    /// Returns the field as logged, which may be empty, or `None` if the line has no such field.
    pub(crate) fn field(&self, index: usize) -> Option<&'l [u8]> {
        self.fields[index]
    }

    /// Returns the field unless it is absent or empty.
    pub(crate) fn value(&self, index: usize) -> Option<&'l [u8]> {
        self.field(index).filter(|value| !value.is_empty())
    }

    pub(crate) fn value_or_default(&self, index: usize) -> Option<&'l [u8]> {
        match index {
            METHOD => self.value(index).or(Some(b"GET")),
            PATH => self.value(index).or(Some(b"/")),
            _ => self.value(index),
        }
    }

    /// Adds up the amounts in these fields, saturating. Returns `None` if none has a value.
    pub(crate) fn sum(&self, indexes: &[usize]) -> Option<u64> {
        let amounts = indexes.iter().filter_map(|index| str::from_utf8(self.value(*index)?).ok());
        amounts.map(|digits| digits.parse().unwrap_or(u64::MAX)).reduce(u64::saturating_add)
    }

    /// Returns the duration in nanoseconds, or 0 if it was not logged.
    pub(crate) fn duration(&self) -> u64 {
        self.entry.duration.unwrap_or(0)
    }
}
