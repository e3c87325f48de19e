//! Segments of a route in which parameters stand beside text, such as `{id}.json` or `v{version}`.

use core::ops::Range;

/// Stands for a parameter's value when templates are compared. No path in normal form has it.
const UNKNOWN: u8 = b'{';

/// The text around the parameters of one segment. A parameter takes at least one byte, and ends
/// where the text after it first fits. The last one takes all that is left.
///
/// For example, `v{major}.{minor}.json` has the prefix `v`, one separator `.`, and the suffix
/// `.json`. In `v1.2.3.json`, `major` is `1` and `minor` is `2.3`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SegmentTemplate {
    /// All text is in lower case.
    prefix: Vec<u8>,
    /// The text between each two parameters. None is empty.
    separators: Vec<Vec<u8>>,
    suffix: Vec<u8>,
}

impl SegmentTemplate {
    /// Reads a segment, and the names of its parameters. `None` if it has none, or a malformed one.
    pub(crate) fn parse(segment: &str) -> Option<(Self, Vec<String>)> {
        let mut parts = segment.split('{');
        let prefix = parts.next()?;

        let mut names = Vec::new();
        let mut separators = Vec::new();
        for part in parts {
            let (name, text) = part.split_once('}').filter(|(name, _)| is_parameter_name(name))?;
            names.push(name.to_owned());
            separators.push(text.to_ascii_lowercase().into_bytes());
        }
        let suffix = separators.pop()?;

        let is_malformed = separators.iter().any(Vec::is_empty)
            || segment.matches('}').count() != names.len()
            || segment.contains("${");
        let prefix = prefix.to_ascii_lowercase().into_bytes();
        (!is_malformed).then_some((Self { prefix, separators, suffix }, names))
    }

    /// Whether it is one parameter and no text.
    pub(crate) fn is_bare(&self) -> bool {
        self.prefix.is_empty() && self.separators.is_empty() && self.suffix.is_empty()
    }

    /// Whether it matches the segment of a request, in any case.
    #[inline(never)]
    pub(crate) fn matches(&self, segment: &[u8]) -> bool {
        self.parameter_range(self.separators.len(), segment).is_some()
    }

    /// Where the parameter with this index is in a segment.
    pub(crate) fn parameter_range(&self, index: usize, segment: &[u8]) -> Option<Range<usize>> {
        let mut start = self.prefix.len();
        let end = segment.len().checked_sub(self.suffix.len()).filter(|end| *end > start)?;
        let has_ends = segment[..start].eq_ignore_ascii_case(&self.prefix)
            && segment[end..].eq_ignore_ascii_case(&self.suffix);
        if !has_ends {
            return None;
        }

        for (position, separator) in self.separators.iter().enumerate() {
            let mut candidates = segment.get(start + 1..end)?.windows(separator.len());
            let length = 1 + candidates.position(|text| text.eq_ignore_ascii_case(separator))?;
            if position == index {
                return Some(start..start + length);
            }
            start += length + separator.len();
        }
        (start < end).then_some(start..end)
    }

    /// Whether it matches every segment that the other matches.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        self.matches(&other.filled_with(UNKNOWN))
    }

    /// A segment that both match, if there is one.
    pub(crate) fn overlap(&self, other: &Self) -> Option<Vec<u8>> {
        let both = Self {
            prefix: core::cmp::max_by_key(&self.prefix, &other.prefix, |text| text.len()).clone(),
            separators: [&self.separators[..], &other.separators].concat(),
            suffix: core::cmp::max_by_key(&self.suffix, &other.suffix, |text| text.len()).clone(),
        };
        Some(both.example()).filter(|segment| self.matches(segment) && other.matches(segment))
    }

    /// A segment that it matches.
    pub(crate) fn example(&self) -> Vec<u8> {
        self.filled_with(b'x')
    }

    fn filled_with(&self, value: u8) -> Vec<u8> {
        let mut segment = self.prefix.clone();
        for text in self.separators.iter().chain([&self.suffix]) {
            segment.push(value);
            segment.extend_from_slice(text);
        }
        segment
    }
}

/// Where a route has a parameter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Parameter {
    /// The position of its segment, from 0.
    pub(crate) segment: usize,
    /// If it is only a part of the segment: the template, and its index among the parameters there.
    pub(crate) within: Option<(SegmentTemplate, usize)>,
}

impl Parameter {
    /// Its value in a path that the route matches.
    #[inline]
    pub(crate) fn value<'p>(&self, path: &'p [u8]) -> Option<&'p [u8]> {
        let segment = path.split(|byte| *byte == b'/').nth(self.segment + 1)?;
        match &self.within {
            None => Some(segment),
            Some((template, index)) => segment.get(template.parameter_range(*index, segment)?),
        }
    }
}

pub(crate) fn is_parameter_name(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}
