//! Path segments that mix literal text with parameters, such as `{name}.json`.

use core::ops::Range;

/// A stand-in for a parameter's value when templates are compared. No normalized path contains this
/// byte.
const UNKNOWN: u8 = b'{';

/// The literal text around a segment's parameters, in lower case. Matching ignores ASCII case.
///
/// Each parameter takes at least one byte, and ends where the following separator first matches.
/// The last parameter takes the rest. For example, `v{major}.{minor}.json` has the prefix `v`, the
/// separator `.` and the suffix `.json`. In `v1.2.3.json`, `major` is `1` and `minor` is `2.3`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SegmentTemplate {
    prefix: Vec<u8>,
    /// The text between consecutive parameters. No separator is empty.
    separators: Vec<Vec<u8>>,
    suffix: Vec<u8>,
}

impl SegmentTemplate {
    /// Returns the template and its parameter names, or `None` if `segment` is malformed or has no
    /// parameter.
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

    /// Returns whether the segment is a single parameter without literal text.
    pub(crate) fn is_bare(&self) -> bool {
        self.prefix.is_empty() && self.separators.is_empty() && self.suffix.is_empty()
    }

    #[inline(never)]
    pub(crate) fn matches(&self, segment: &[u8]) -> bool {
        self.parameter_range(self.separators.len(), segment).is_some()
    }

    /// Returns the position in `segment` of the parameter at `index`.
    ///
    /// Later separators are not checked, so `Some` implies a match only for the last parameter.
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

    /// Returns whether this template matches every segment that `other` matches.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        self.matches(&other.filled_with(UNKNOWN))
    }

    /// Returns a segment that both templates match, if there is one.
    pub(crate) fn overlap(&self, other: &Self) -> Option<Vec<u8>> {
        let both = Self {
            prefix: core::cmp::max_by_key(&self.prefix, &other.prefix, |text| text.len()).clone(),
            separators: [&self.separators[..], &other.separators].concat(),
            suffix: core::cmp::max_by_key(&self.suffix, &other.suffix, |text| text.len()).clone(),
        };
        Some(both.example()).filter(|segment| self.matches(segment) && other.matches(segment))
    }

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

/// The location of a parameter in a route's path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Parameter {
    /// The zero-based index of the path segment.
    pub(crate) segment: usize,
    /// The segment's template and the parameter's index in it, or `None` if the parameter is the
    /// whole segment.
    pub(crate) within: Option<(SegmentTemplate, usize)>,
}

impl Parameter {
    /// Extracts the parameter from a normalized path that matches the route.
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
