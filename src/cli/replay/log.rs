//! The requests of the logs, as the rest of a replay sees them.

use crate::access_log::{Entry, ReadStats, SortedEntries, WantedValue};

/// Stands for the time that a request took, among the names of attributes.
pub(super) const DURATION: &str = "duration";

/// The indexes of [`BASE_VALUES`](crate::access_log::BASE_VALUES) among the values of a request.
pub(super) const METHOD: usize = 0;
pub(super) const PATH: usize = 1;
pub(super) const STATUS: usize = 2;
pub(super) const IP: usize = 3;

/// The requests of all logs.
pub(super) struct Log {
    pub(super) files: Vec<String>,
    /// The values of each request.
    pub(super) wanted: Vec<WantedValue>,
    /// Attributes, each with the header from which a policy takes it.
    pub(super) headers: Vec<(String, String)>,
    pub(super) sorted: SortedEntries,
    pub(super) stats: ReadStats,
    /// Whether the user has named proxies.
    pub(super) has_trusted_proxies: bool,
}

/// One request of a log.
pub(super) struct LoggedRequest<'l> {
    pub(super) entry: Entry<'l>,
    fields: Vec<Option<&'l [u8]>>,
    pub(super) estimated_starts: EstimatedStarts,
}

/// Two guesses for when a request really began, if its log has only whole seconds. Usually the
/// truth is between them.
#[derive(Clone, Copy)]
pub(super) struct EstimatedStarts {
    /// The requests of one second are spread evenly over it.
    pub(super) spread: u64,
    /// The requests of two seconds come at once, where those seconds meet.
    pub(super) clustered: u64,
}

impl Log {
    /// Where an attribute is among the values of a request.
    pub(super) fn attribute_indexes(&self, name: &str) -> impl Iterator<Item = usize> {
        self.indexes(name).filter(|index| !self.wanted[*index].is_amount)
    }

    /// Where the amounts are that add up to a meter, as in `tokens=input+output`.
    pub(super) fn meter_indexes(&self, name: &str) -> impl Iterator<Item = usize> {
        self.indexes(name).filter(|index| self.wanted[*index].is_amount)
    }

    /// Whether some request has an attribute.
    pub(super) fn has_attribute(&self, name: &str) -> bool {
        self.has_all(self.attribute_indexes(name))
    }

    /// Whether each amount of a meter is in some request.
    pub(super) fn has_meter(&self, name: &str) -> bool {
        self.has_all(self.meter_indexes(name))
    }

    fn indexes(&self, name: &str) -> impl Iterator<Item = usize> {
        (0..self.wanted.len()).filter(move |index| self.wanted[*index].name == name)
    }

    fn has_all(&self, indexes: impl Iterator<Item = usize>) -> bool {
        let counts = indexes.map(|index| self.stats.with_value[index]);
        counts.min().is_some_and(|count| count > 0)
    }
}

impl<'l> LoggedRequest<'l> {
    pub(super) fn new(log: &Log, entry: Entry<'l>, estimated_starts: EstimatedStarts) -> Self {
        let mut fields = Vec::with_capacity(log.wanted.len());
        fields.extend(entry.values());
        Self { entry, fields, estimated_starts }
    }

    /// What the line has for a value, which may be empty. `None` if it has no such field.
    pub(super) fn field(&self, index: usize) -> Option<&'l [u8]> {
        self.fields[index]
    }

    pub(super) fn value(&self, index: usize) -> Option<&'l [u8]> {
        self.field(index).filter(|value| !value.is_empty())
    }

    /// A request without a method or a path is taken for `GET /`.
    pub(super) fn value_or_default(&self, index: usize) -> Option<&'l [u8]> {
        match index {
            METHOD => self.value(index).or(Some(b"GET")),
            PATH => self.value(index).or(Some(b"/")),
            _ => self.value(index),
        }
    }

    /// The sum of these amounts, or `None` if the line has none of them.
    pub(super) fn sum(&self, indexes: &[usize]) -> Option<u64> {
        let amounts = indexes.iter().filter_map(|index| str::from_utf8(self.value(*index)?).ok());
        amounts.map(|digits| digits.parse().unwrap_or(u64::MAX)).reduce(u64::saturating_add)
    }

    /// Without a logged duration, a request ends at once.
    pub(super) fn duration(&self) -> u64 {
        self.entry.duration.unwrap_or(0)
    }
}
