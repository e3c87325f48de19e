//! Parses a script's optional shebang line, such as `#!lua flags=no-writes`.

use super::arguments::quoted;

/// Flags that permit what Tollkeeper always permits, or that concern only Redis Cluster.
const IGNORED_FLAGS: [&[u8]; 4] =
    [b"allow-oom", b"allow-stale", b"no-cluster", b"allow-cross-slot-keys"];

pub(super) struct ParsedScript<'a> {
    /// Whether the script has the `no-writes` flag.
    pub(super) is_read_only: bool,
    /// The text after the shebang. The newline is kept, so that line numbers stay correct.
    pub(super) code: &'a [u8],
}

/// An invalid shebang line. The messages match those of Redis.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HeaderError {
    #[error("ERR Invalid script shebang")]
    Unterminated,
    #[error("ERR Unexpected engine in script shebang: {0}")]
    UnknownEngine(String),
    #[error("ERR Unknown lua shebang option: {0}")]
    UnknownOption(String),
    #[error("ERR Unexpected flag in script shebang: {0}")]
    UnknownFlag(String),
}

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
