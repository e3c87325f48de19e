//! The words that may stand before a server's line: those of syslog, of Compose or of `kubectl
//! logs`, a time, or a host. They have no format of their own. A reader tries the line without its
//! first word, without its first two, and so on, and takes what it can prove.

/// The most words before a line.
const WORDS_MAX: usize = 24;

/// The most bytes of a host's name, with its port.
const HOST_BYTES_MAX: usize = 260;

/// A line, divided at the start of a word.
#[derive(Clone, Copy)]
pub(crate) struct PrefixSplit<'l> {
    /// How many words stand before `rest`.
    pub(crate) prefix_words: usize,
    /// The last of them, or nothing.
    pub(crate) last_word: &'l [u8],
    pub(crate) rest: &'l [u8],
}

/// The whole line, and then the line without more and more words. No cut is within a quoted text or
/// a JSON object, where clients choose the words.
pub(crate) fn prefix_splits(line: &[u8]) -> impl Iterator<Item = PrefixSplit<'_>> {
    std::iter::successors(split_prefix(line, 0), PrefixSplit::next).take(WORDS_MAX + 1)
}

/// The line without so many words.
pub(crate) fn split_prefix(line: &[u8], words: usize) -> Option<PrefixSplit<'_>> {
    let whole = PrefixSplit { prefix_words: 0, last_word: b"", rest: line };
    (0..words).try_fold(whole, |prefix_split, _| prefix_split.next())
}

impl PrefixSplit<'_> {
    /// Whether `rest` is the whole line, or follows a prefix of a known kind.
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

/// Whether a word is the last one that syslog, Compose or `kubectl logs` puts before a line.
pub(crate) fn ends_prefix(word: &[u8]) -> bool {
    // An IPv6 address may end with two colons.
    let is_syslog_tag = word.ends_with(b":") && !word.ends_with(b"::");
    is_syslog_tag || word == b"|" || word.starts_with(b"[pod/")
}

/// Whether a word can be the name or the address of a host, with or without a port.
pub(crate) fn is_host(word: &[u8]) -> bool {
    (1..=HOST_BYTES_MAX).contains(&word.len())
        && word.iter().all(|byte| byte.is_ascii_alphanumeric() || b".-_*:[]".contains(byte))
        && (word.starts_with(b"[") || word.iter().filter(|byte| **byte == b':').count() < 2)
        && !ends_prefix(word)
}
