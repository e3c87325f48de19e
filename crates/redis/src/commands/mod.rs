//! The commands that operate on the store, with the replies and errors of Redis 7.0, plus `INCREX`
//! from Redis 8.8.
//!
//! A command is a function from its *words* (the name, then the arguments) to a reply. It accesses
//! keys only through `StagedWrites`. It detects all errors before it writes anything, in the same
//! order as Redis, and charges its reads to the [budget](crate::budget) before it builds the reply.
//!
//! Every value is a sequence of byte strings called *items*. The layouts are persisted and
//! replicated, so they must not change:
//!
//! | kind | items |
//! | --- | --- |
//! | `String` | a single item |
//! | `List` | the elements, from left to right |
//! | `Set` | the members: integers in numeric order, then all others in byte order |
//! | `Hash` | alternating field names and values, in insertion order |
//! | `LargeHash` | like `Hash`, but in byte order of the field names |
//! | `SortedSet` | for each member, an 8-byte score followed by the member, in byte order |
//! | `LargeSortedSet` | like `SortedSet`, then the same items again in byte order of the members |
//!
//! A score is a big-endian `f64`, with all bits inverted if it is negative, and otherwise only the
//! sign bit. A hash or sorted set becomes large with its 129th element, and never converts back. A
//! command on one element edits only a few items, because the log carries the edits. A malformed
//! value can cause wrong replies, but never a panic.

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

const SLOTS: usize = 512;

/// An open-addressing hash table with linear probing, built at compile time.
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

/// Redis features that are not implemented, each with its space-separated commands.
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

/// The indexes of the words that are key names, as `COMMAND` reports them. All fields are 0 if the
/// command has no keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyPositions {
    pub first: i64,
    /// Inclusive. -1 means the last word.
    pub last: i64,
    pub step: i64,
}

pub const NO_KEY: KeyPositions = KeyPositions { first: 0, last: 0, step: 0 };
pub const ONE_KEY: KeyPositions = KeyPositions { first: 1, last: 1, step: 1 };
const TWO_KEYS: KeyPositions = KeyPositions { first: 1, last: 2, step: 1 };
pub const ALL_KEYS: KeyPositions = KeyPositions { first: 1, last: -1, step: 1 };
const KEYS_WITH_VALUES: KeyPositions = KeyPositions { first: 1, last: -1, step: 2 };

/// What a command does to keys. This determines the permission that the command requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyAccess {
    None,
    Read,
    Write,
    /// A write that metrics count as a rate-limited request, such as `INCR` or `ZADD`.
    CountRequest,
    Delete,
    /// Deletes all keys: `FLUSHDB` and `FLUSHALL`.
    Clear,
    /// Reveals key names: `KEYS` and `SCAN`.
    List,
}

/// A reply, or the text of an error reply.
pub type CommandResult = Result<Reply, Cow<'static, str>>;

/// The words of a command, or a subslice of them. In a whole command, word 0 is the name and word 1
/// is usually the key.
type Args<'a> = &'a [&'a [u8]];

pub struct Command {
    /// In lower case.
    pub name: &'static str,
    /// The number of words, including the name. A negative value `-n` means at least `n`.
    pub arity: i64,
    pub keys: KeyPositions,
    pub access: KeyAccess,
    /// Runs the command. The caller must have checked the arity.
    pub run: fn(&mut StagedWrites<'_>, &[&[u8]]) -> CommandResult,
}

impl Command {
    pub fn accepts_arity(&self, words: usize) -> bool {
        let words = words as i64;
        if self.arity < 0 { words >= -self.arity } else { words == self.arity }
    }
}

/// Returns the arity of a command with `words` or more words.
const fn at_least(words: i64) -> i64 {
    -words
}

const fn row(
    name: &'static str,
    arity: i64,
    keys: KeyPositions,
    access: KeyAccess,
    run: fn(&mut StagedWrites<'_>, &[&[u8]]) -> CommandResult,
) -> Command {
    Command { name, arity, keys, access, run }
}

pub fn all() -> impl Iterator<Item = &'static Command> + Clone {
    GROUPS.into_iter().flatten()
}

/// Looks up a command, ignoring ASCII case.
pub fn find(name: &[u8]) -> Option<&'static Command> {
    let first = hash_slot(name);
    let mut probed = (first..first + SLOTS).map_while(|slot| BY_NAME[slot % SLOTS]);
    probed.find(|command| name.eq_ignore_ascii_case(command.name.as_bytes()))
}

/// Returns the first slot to probe in `BY_NAME`, from the length and six bytes of `name`, ignoring
/// case.
const fn hash_slot(name: &[u8]) -> usize {
    const LOWER_CASE_BITS: u64 = 0x2020_2020_2020;
    const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;

    let [first, second, third, ..] = *name else { return 0 };
    let [.., before, last] = *name else { return 0 };
    let bytes = [first, second, third, name[name.len() / 2], before, last, 0, 0];

    let lower = u64::from_le_bytes(bytes) | LOWER_CASE_BITS | (name.len() as u64) << 48;
    (lower.wrapping_mul(GOLDEN_RATIO) >> (u64::BITS - SLOTS.ilog2())) as usize
}

/// Looks up the command in `words`, checks its arity and runs it.
pub fn call(staged: &mut StagedWrites<'_>, words: &[&[u8]]) -> CommandResult {
    let command = words.first().and_then(|name| find(name)).ok_or("ERR unknown command")?;
    if command.accepts_arity(words.len()) {
        (command.run)(staged, words)
    } else {
        Err(arguments::arity_error(words))
    }
}

/// Returns the name of the unimplemented Redis feature that a command belongs to, if any.
pub fn unsupported_family(name: &[u8]) -> Option<&'static str> {
    let has =
        |names: &str| names.split(' ').any(|known| name.eq_ignore_ascii_case(known.as_bytes()));
    UNSUPPORTED_FAMILIES.into_iter().find(|(_, names)| has(names)).map(|(family, _)| family)
}
