//! The line `#!lua flags=...` with which a script may begin.

use super::arguments::quoted;

/// These allow what we always allow, or concern only Redis Cluster.
const IGNORED_FLAGS: [&[u8]; 4] =
    [b"allow-oom", b"allow-stale", b"no-cluster", b"allow-cross-slot-keys"];

/// A script's text, taken apart.
pub(super) struct ParsedScript<'a> {
    /// It has the flag `no-writes`.
    pub(super) is_read_only: bool,
    /// The Lua code. It keeps the line break of a `#!lua` line, so that lines keep their numbers.
    pub(super) code: &'a [u8],
}

/// What is wrong with the first line of a script. The messages are those of Redis.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HeaderError {
    /// The line has no end.
    #[error("ERR Invalid script shebang")]
    Unterminated,
    /// The line begins with this word instead of `#!lua`.
    #[error("ERR Unexpected engine in script shebang: {0}")]
    UnknownEngine(String),
    /// This word does not begin with `flags=`.
    #[error("ERR Unknown lua shebang option: {0}")]
    UnknownOption(String),
    /// Redis has no such flag.
    #[error("ERR Unexpected flag in script shebang: {0}")]
    UnknownFlag(String),
}

/// Reads the first line.
pub(super) fn split(text: &[u8]) -> Result<ParsedScript<'_>, HeaderError> {
    if !text.starts_with(b"#!") {
        return Ok(ParsedScript { is_read_only: false, code: text });
    }

    let end = text.iter().position(|&byte| byte == b'\n').ok_or(HeaderError::Unterminated)?;
    let (line, code) = text.split_at(end);
    let mut words = line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
    if let Some(engine) = words.next().filter(|engine| engine != b"#!lua") {
        return Err(HeaderError::UnknownEngine(quoted(engine)));
    }

    let mut is_read_only = false;
    for word in words {
        let Some(flags) = word.strip_prefix(b"flags=") else {
            return Err(HeaderError::UnknownOption(quoted(word)));
        };
        for flag in flags.split(|&byte| byte == b',').filter(|_| !flags.is_empty()) {
            if flag == b"no-writes" {
                is_read_only = true;
            } else if !IGNORED_FLAGS.contains(&flag) {
                return Err(HeaderError::UnknownFlag(quoted(flag)));
            }
        }
    }
    Ok(ParsedScript { is_read_only, code })
}
