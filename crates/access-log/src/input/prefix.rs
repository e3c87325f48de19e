//! Enumerates the places where a gateway's own text may start in a line.
//!
//! A line may have a *prefix*: a time, a host, or the words added by syslog, Docker Compose or
//! `kubectl logs`. Prefixes have no fixed format, so callers try the line with 0, 1, 2 or more
//! leading words removed.

const WORDS_MAX: usize = 24;

/// The maximum length of a host name, including a port.
const HOST_BYTES_MAX: usize = 260;

/// A line split after some number of leading words.
#[derive(Clone, Copy)]
pub(crate) struct PrefixSplit<'l> {
    pub(crate) prefix_words: usize,
    /// The last word of the prefix. Empty if there is no prefix.
    pub(crate) last_word: &'l [u8],
    pub(crate) rest: &'l [u8],
}

/// Returns the possible splits, starting with the empty prefix. Splitting stops at a quote or a
/// JSON object, whose contents the client may control.
pub(crate) fn prefix_splits(line: &[u8]) -> impl Iterator<Item = PrefixSplit<'_>> {
    std::iter::successors(split_prefix(line, 0), PrefixSplit::next).take(WORDS_MAX + 1)
}

pub(crate) fn split_prefix(line: &[u8], words: usize) -> Option<PrefixSplit<'_>> {
    let whole = PrefixSplit { prefix_words: 0, last_word: b"", rest: line };
    (0..words).try_fold(whole, |prefix_split, _| prefix_split.next())
}

impl PrefixSplit<'_> {
    /// Returns whether the prefix is empty or ends with a recognized tag.
    pub(crate) fn is_at_start(&self) -> bool {
        self.prefix_words == 0 || ends_prefix(self.last_word)
    }

    fn next(&self) -> Option<Self> {
        if let [b'"' | b'{', ..] = self.rest {
            return None;
        }
        let (last_word, rest) = self.rest.split_at(memchr::memchr2(b' ', b'\t', self.rest)?);
        Some(Self { prefix_words: self.prefix_words + 1, last_word, rest: rest.trim_ascii_start() })
    }
}

/// Returns whether `word` is a syslog tag, Docker Compose's `|`, or the pod name from
/// `kubectl logs --prefix`.
pub(crate) fn ends_prefix(word: &[u8]) -> bool {
    // An IPv6 address can end in two colons.
    let is_syslog_tag = word.ends_with(b":") && !word.ends_with(b"::");
    is_syslog_tag || word == b"|" || word.starts_with(b"[pod/")
}

/// Returns whether `word` could be a host name or address, with an optional port.
pub(crate) fn is_host(word: &[u8]) -> bool {
    (1..=HOST_BYTES_MAX).contains(&word.len())
        && word.iter().all(|byte| byte.is_ascii_alphanumeric() || b".-_*:[]".contains(byte))
        && (word.starts_with(b"[") || word.iter().filter(|byte| **byte == b':').count() < 2)
        && !ends_prefix(word)
}
