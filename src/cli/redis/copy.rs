//! Copies keys from Redis, with their expiry. Each is read in one transaction, so it is whole although
//! limiters go on changing it.

use std::io;
use std::time::Instant;

use super::client::{Client, Command, Reply};

/// One command writes at most so many words, and ends once they have so many bytes.
const PART_WORDS_MAX: usize = 1000;
const PART_BYTES: usize = 32 << 10;

/// The longest element or string. With its key and one part it still fits a command.
const ELEMENT_BYTES_MAX: usize = 128 << 10;

/// The most keys that are named when they are not copied.
const NAMED_MAX: usize = 20;

/// How a type of Redis is read and written.
struct KeyType {
    name: &'static [u8],
    /// The command that reads it, and the words after the key.
    read: (&'static [u8], &'static [&'static [u8]]),
    write: &'static [u8],
}

const TYPES: [KeyType; 5] = [
    KeyType { name: b"string", read: (b"GET", &[]), write: b"SET" },
    KeyType { name: b"list", read: (b"LRANGE", &[b"0", b"-1"]), write: b"RPUSH" },
    KeyType { name: b"set", read: (b"SMEMBERS", &[]), write: b"SADD" },
    KeyType { name: b"hash", read: (b"HGETALL", &[]), write: b"HSET" },
    KeyType { name: b"zset", read: (b"ZRANGE", &[b"0", b"-1", b"WITHSCORES"]), write: b"ZADD" },
];

/// What has become of the keys so far.
#[derive(Default)]
pub(super) struct Tally {
    /// Keys that were copied, or would be.
    pub(super) copied: u64,
    /// Those of them that the server had already.
    pub(super) replaced: u64,
    /// Keys that the server had, and has kept.
    pub(super) kept: u64,
    /// Keys that expired or were deleted meanwhile.
    pub(super) gone: u64,
    /// Keys that could not be copied.
    pub(super) failed: u64,
    /// The first of these, each with the reason.
    pub(super) failures: Vec<String>,
}

impl Tally {
    fn fail(&mut self, key: &[u8], why: &str) {
        self.failed += 1;
        if self.failures.len() < NAMED_MAX {
            self.failures.push(format!("{}: {why}", key[..key.len().min(200)].escape_ascii()));
        }
    }
}

pub(super) struct Copier {
    pub(super) from: Client,
    pub(super) to: Client,
    pub(super) is_dry_run: bool,
    pub(super) keeps_existing: bool,
    pub(super) tally: Tally,
}

/// A key that is to be copied.
struct Wanted<'a> {
    name: &'a [u8],
    key_type: &'static KeyType,
    exists: bool,
}

/// The same with what it held.
struct Found<'a> {
    key: &'a Wanted<'a>,
    words: Vec<&'a [u8]>,
    /// Its time to live, in milliseconds.
    millis: Option<u64>,
}

impl Copier {
    /// Copies some keys of the selected database.
    pub(super) fn copy(&mut self, names: &[&[u8]]) -> io::Result<()> {
        let wanted = self.choose(names)?;
        if self.is_dry_run {
            wanted.iter().for_each(|key| self.count(key));
            return Ok(());
        }
        let mut commands: Vec<Command<'_>> = Vec::new();
        for Wanted { name, key_type: KeyType { read: (command, rest), .. }, .. } in &wanted {
            let read = [&[*command, name], *rest].concat();
            commands.extend([vec![&b"MULTI"[..]], vec![b"PTTL", name], read, vec![b"EXEC"]]);
        }
        let replies = self.from.call_all(&commands)?;
        let (read_at, mut small) = (Instant::now(), Vec::new());
        for (key, replies) in wanted.iter().zip(replies.chunks(4)) {
            let Some(found) = self.found(key, replies) else { continue };
            match found.parts().len() {
                1 => small.push(found),
                _ => self.write(&[found], read_at)?,
            }
        }
        self.write(&small, read_at)
    }

    /// Finds the types of some keys, and whether the server has them. Counts those that are not wanted.
    fn choose<'a>(&mut self, names: &[&'a [u8]]) -> io::Result<Vec<Wanted<'a>>> {
        let each = |command: &'static [u8]| {
            names.iter().map(|name| vec![command, name]).collect::<Vec<_>>()
        };
        let (types, existing) =
            (self.from.call_all(&each(b"TYPE"))?, self.to.call_all(&each(b"EXISTS"))?);
        let mut wanted = Vec::new();
        for ((name, its_type), exists) in names.iter().zip(types).zip(existing) {
            let type_name = its_type.texts().concat();
            let key_type = TYPES.iter().find(|known| known.name == type_name);
            match (its_type.error().or(exists.error()), key_type, exists.texts() == [b"1"]) {
                (Some(error), ..) => self.tally.fail(name, error),
                (None, None, _) if type_name == b"none" => self.tally.gone += 1,
                (None, None, _) => {
                    self.tally
                        .fail(name, &format!("there is no type {} here", type_name.escape_ascii()));
                }
                (None, _, true) if self.keeps_existing => self.tally.kept += 1,
                (None, Some(key_type), exists) => wanted.push(Wanted { name, key_type, exists }),
            }
        }
        Ok(wanted)
    }

    /// What a key holds by the replies to its transaction. Counts it if it cannot be written.
    fn found<'a>(&mut self, key: &'a Wanted<'a>, replies: &'a [Reply]) -> Option<Found<'a>> {
        let mut words = replies.last()?.texts();
        if let Some(error) = replies.iter().find_map(Reply::error) {
            self.tally.fail(key.name, error);
        } else if words.len() < 2 {
            self.tally.gone += 1;
        } else if words.iter().any(|word| word.len() > ELEMENT_BYTES_MAX) {
            self.tally.fail(
                key.name,
                &format!("it has an element of more than {ELEMENT_BYTES_MAX} bytes"),
            );
        } else {
            // A key without an expiry says -1.
            let millis = str::from_utf8(words.remove(0)).ok().and_then(|text| text.parse().ok());
            if key.key_type.name == b"zset" {
                words.chunks_mut(2).for_each(<[_]>::reverse);
            }
            return Some(Found { key, words, millis });
        }
        None
    }

    /// Writes keys. A small one is replaced in one transaction. A large one grows in parts, each of which
    /// sets its expiry, so that none stays for ever if the import is stopped.
    fn write(&mut self, all: &[Found<'_>], read_at: Instant) -> io::Result<()> {
        let passed = read_at.elapsed().as_millis() as u64;
        let left = |found: &Found<'_>| {
            found.millis.map(|millis| millis.saturating_sub(passed).max(1).to_string())
        };
        let (expiries, mut commands): (Vec<_>, _) = (all.iter().map(left).collect(), Vec::new());
        let mut ends = Vec::new();
        for (found, millis) in all.iter().zip(&expiries) {
            let Wanted { name, key_type, .. } = *found.key;
            for (number, part) in found.parts().into_iter().enumerate() {
                commands.push(vec![&b"MULTI"[..]]);
                commands.extend((number == 0).then(|| vec![&b"DEL"[..], name]));
                commands.push([&[key_type.write, name], part].concat());
                commands.extend(
                    millis.as_ref().map(|millis| vec![&b"PEXPIRE"[..], name, millis.as_bytes()]),
                );
                commands.push(vec![b"EXEC"]);
            }
            ends.push(commands.len());
        }
        let mut replies = Vec::new();
        for some in commands.chunks(PART_WORDS_MAX) {
            replies.extend(self.to.call_all(some)?);
        }
        let mut start = 0;
        for (found, end) in all.iter().zip(ends) {
            match replies[core::mem::replace(&mut start, end)..end].iter().find_map(Reply::error) {
                Some(error) => self.tally.fail(found.key.name, error),
                None => self.count(found.key),
            }
        }
        Ok(())
    }

    fn count(&mut self, key: &Wanted<'_>) {
        self.tally.copied += 1;
        self.tally.replaced += u64::from(key.exists);
    }
}

impl Found<'_> {
    /// Its words, in parts that each fit a command. A part keeps pairs together.
    fn parts(&self) -> Vec<&[&[u8]]> {
        let (mut parts, mut start, mut bytes) = (Vec::new(), 0, 0);
        let width = if matches!(self.key.key_type.name, b"hash" | b"zset") { 2 } else { 1 };
        for (end, word) in (1..).zip(&self.words) {
            bytes += word.len();
            let is_full = bytes >= PART_BYTES || end - start >= PART_WORDS_MAX;
            if end == self.words.len() || is_full && end % width == 0 {
                parts.push(&self.words[start..end]);
                (start, bytes) = (end, 0);
            }
        }
        parts
    }
}
