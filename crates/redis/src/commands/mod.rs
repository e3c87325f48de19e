//! Redis' commands on keys, with the replies and errors of Redis 7.0, and `INCREX` of Redis 8.8.
//!
//! A command finds all its errors before it changes anything, and in the order in which Redis finds
//! them. It counts the steps of what it reads before it builds a reply.
//!
//! Every value is a sequence of items. Their order is saved and replicated, so it must not change:
//!
//! | kind | items |
//! | --- | --- |
//! | `String` | one |
//! | `List` | the elements, from left to right |
//! | `Set` | the members: integers by their value, then all others by their bytes |
//! | `Hash` | field and value in turns, in the order in which the fields were added |
//! | `LargeHash` | the same, sorted by the bytes of the fields |
//! | `SortedSet` | for each member, 8 bytes of its score and then the member, sorted by these bytes |
//! | `LargeSortedSet` | the same, and then all these items again, sorted by the bytes of the members |
//!
//! A score is its bits in big-endian order, all inverted if it is negative, or else only the sign.
//! A hash or a sorted set becomes large with its 129th element, and stays so. A command on one
//! element changes few items, because the log carries those. Items that break these rules give
//! wrong replies, but no panic.

mod arguments;

mod values;

mod strings;

mod increx;

mod long_double;

mod keys;

mod hashes;

mod lists;

mod sets;

mod sorted_sets;

mod random;

mod scans;

mod glob;

#[cfg(test)]
mod tests;

use std::borrow::Cow;

use super::reply::Reply;
use super::staged_writes::StagedWrites;

pub use arguments::integer;
pub use increx::INCREX;

const GROUPS: [&[Command]; 9] = [
    strings::COMMANDS,
    increx::COMMANDS,
    keys::COMMANDS,
    hashes::COMMANDS,
    lists::COMMANDS,
    sets::COMMANDS,
    sorted_sets::COMMANDS,
    random::COMMANDS,
    scans::COMMANDS,
];

/// The slots of [`BY_NAME`]. Most are empty.
const SLOTS: usize = 512;

/// A hash table of all commands, built at compile time. A command is in the slot that [`hash_slot`]
/// gives for its name or, if that was taken, in the next free one.
static BY_NAME: [Option<&Command>; SLOTS] = {
    let mut slots = [None; SLOTS];
    let mut group = 0;
    while group < GROUPS.len() {
        let mut rest = GROUPS[group];
        while let [command, others @ ..] = rest {
            let mut slot = hash_slot(command.name.as_bytes());
            while slots[slot].is_some() {
                slot = (slot + 1) % SLOTS;
            }
            slots[slot] = Some(command);
            rest = others;
        }
        group += 1;
    }
    slots
};

/// The families of commands that a limiter does without.
const UNSUPPORTED_FAMILIES: [(&str, &str); 6] = [
    (
        "publish and subscribe",
        "publish spublish pubsub subscribe psubscribe ssubscribe unsubscribe punsubscribe \
         sunsubscribe",
    ),
    (
        "streams",
        "xack xadd xautoclaim xclaim xdel xgroup xinfo xlen xpending xrange xread xreadgroup \
         xrevrange xsetid xtrim",
    ),
    ("blocking commands", "blmove blmpop blpop brpop brpoplpush bzmpop bzpopmax bzpopmin"),
    ("functions", "fcall fcall_ro function"),
    ("HyperLogLogs", "pfadd pfcount pfmerge"),
    (
        "geospatial indexes",
        "geoadd geodist geohash geopos georadius georadius_ro georadiusbymember \
         georadiusbymember_ro geosearch geosearchstore",
    ),
];

/// Which words of a command are keys, as `COMMAND` tells it. All are 0 if it has none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyPositions {
    /// The index of the first key.
    pub first: i64,
    /// The index of the last key. -1 is the last word.
    pub last: i64,
    /// The distance from one key to the next.
    pub step: i64,
}

/// No word is a key.
pub const NO_KEY: KeyPositions = KeyPositions { first: 0, last: 0, step: 0 };
/// The word after the name is the only key.
pub const ONE_KEY: KeyPositions = KeyPositions { first: 1, last: 1, step: 1 };
const TWO_KEYS: KeyPositions = KeyPositions { first: 1, last: 2, step: 1 };
/// All words after the name are keys.
pub const ALL_KEYS: KeyPositions = KeyPositions { first: 1, last: -1, step: 1 };
const KEYS_WITH_VALUES: KeyPositions = KeyPositions { first: 1, last: -1, step: 2 };

/// What a command does with keys. The rights that it needs follow from this.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyAccess {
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
pub type CommandResult = Result<Reply, Cow<'static, str>>;

/// The words of a command: its name at 0, and usually its key at 1.
type Args<'a> = &'a [&'a [u8]];

/// One command.
pub struct Command {
    /// Its name in lower case.
    pub name: &'static str,
    /// How many words it has with its name. Negative: at least so many.
    pub arity: i64,
    /// Which of its words are keys.
    pub keys: KeyPositions,
    /// What it does with them.
    pub access: KeyAccess,
    /// Performs it. The words begin with its name, and it [takes](Command::accepts_arity) their number.
    pub run: fn(&mut StagedWrites<'_>, &[&[u8]]) -> CommandResult,
}

impl Command {
    /// Whether it may have so many words.
    pub fn accepts_arity(&self, words: usize) -> bool {
        let words = words as i64;
        if self.arity < 0 { words >= -self.arity } else { words == self.arity }
    }
}

/// The arity of a command with so many words or more.
const fn at_least(words: i64) -> i64 {
    -words
}

/// A row of a table of commands, with the fields of [`Command`] in their order.
const fn row(
    name: &'static str,
    arity: i64,
    keys: KeyPositions,
    access: KeyAccess,
    run: fn(&mut StagedWrites<'_>, &[&[u8]]) -> CommandResult,
) -> Command {
    Command { name, arity, keys, access, run }
}

/// All commands.
pub fn all() -> impl Iterator<Item = &'static Command> + Clone {
    GROUPS.into_iter().flatten()
}

/// The command with a name, in any case.
pub fn find(name: &[u8]) -> Option<&'static Command> {
    let first = hash_slot(name);
    let mut near = (first..first + SLOTS).map_while(|slot| BY_NAME[slot % SLOTS]);
    near.find(|command| name.eq_ignore_ascii_case(command.name.as_bytes()))
}

/// Hashes the length of a name and six of its letters, whatever their case.
const fn hash_slot(name: &[u8]) -> usize {
    const LOWER_CASE_BITS: u64 = 0x2020_2020_2020;
    const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;

    let [first, second, third, ..] = *name else { return 0 };
    let [.., before, last] = *name else { return 0 };
    let bytes = [first, second, third, name[name.len() / 2], before, last, 0, 0];

    let lower = u64::from_le_bytes(bytes) | LOWER_CASE_BITS | (name.len() as u64) << 48;
    (lower.wrapping_mul(GOLDEN_RATIO) >> (u64::BITS - SLOTS.ilog2())) as usize
}

/// Finds a command and performs it.
///
/// # Errors
/// There is no such command, or it has failed.
pub fn call(staged: &mut StagedWrites<'_>, words: &[&[u8]]) -> CommandResult {
    let command = words.first().and_then(|name| find(name)).ok_or("ERR unknown command")?;
    if command.accepts_arity(words.len()) {
        (command.run)(staged, words)
    } else {
        Err(arguments::arity_error(words))
    }
}

/// If Redis has a command that a limiter does without, the name of its family, such as "streams".
pub fn unsupported_family(name: &[u8]) -> Option<&'static str> {
    let has =
        |names: &str| names.split(' ').any(|known| name.eq_ignore_ascii_case(known.as_bytes()));
    UNSUPPORTED_FAMILIES.into_iter().find(|(_, names)| has(names)).map(|(family, _)| family)
}
