//! Redis' commands on keys.

use std::borrow::Cow;

use super::draft::Draft;
use super::reply::Reply;

/// What a command does with keys. The rights that it needs follow from this.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// It uses no key, as `PING` and `TIME`.
    None,
    /// It reads the keys that it names.
    Read,
    /// It changes them.
    Write,
    /// As `Write`, and metrics take it for a request that a limiter counts, as `INCR` and `ZADD`.
    Count,
    /// It deletes them: `DEL` and `UNLINK`.
    Delete,
    /// It deletes all keys: `FLUSHDB` and `FLUSHALL`.
    Clear,
    /// It shows the names of keys: `KEYS` and `SCAN`.
    List,
}

/// A command's reply, or the text of its error.
pub type Replied = Result<Reply, Cow<'static, str>>;

/// One command.
pub struct Command {
    /// Its name in lower case.
    pub name: &'static str,
    /// How many words it has with its name. Negative: at least so many.
    pub arity: i64,
    /// The index of its first key and of its last one, and the step, as `COMMAND` has them.
    pub keys: [i64; 3],
    /// What it does with them.
    pub access: Access,
    /// Performs it. The words begin with its name, and it [takes](Command::takes) their number.
    pub run: fn(&mut Draft<'_>, &[&[u8]]) -> Replied,
}

impl Command {
    /// Whether it may have so many words.
    pub fn takes(&self, words: usize) -> bool {
        words as i64 == self.arity || self.arity < 0 && words as i64 >= -self.arity
    }
}

/// All commands.
pub fn all() -> impl Iterator<Item = &'static Command> + Clone {
    [].iter()
}

/// The command with a name, in any case.
pub fn find(name: &[u8]) -> Option<&'static Command> {
    all().find(|command| name.eq_ignore_ascii_case(command.name.as_bytes()))
}

/// If Redis has a command that a limiter does without, the name of its family, such as "streams".
pub fn left_out(_name: &[u8]) -> Option<&'static str> {
    None
}

/// Reads an integer as strictly as Redis: without a plus sign, and without leading zeros.
///
/// # Errors
/// Redis' error.
pub fn integer(text: &[u8]) -> Result<i64, &'static str> {
    let is_plain = matches!(text, b"0" | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..]);
    let text = core::str::from_utf8(text).ok().filter(|_| is_plain);
    text.and_then(|text| text.parse().ok()).ok_or("ERR value is not an integer or out of range")
}
