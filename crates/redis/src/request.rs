//! A request to the store and its answer, as bytes. In a cluster a request is forwarded to the
//! leader, and its answer comes back in the log. `docs/internals/formats/cluster.md` describes
//! both.
//!
//! A request is a sequence of [`AtomicUnit`]s, and an answer is a sequence of [`ResponsePart`]s. An answer may
//! end early: if it has three replies for five units, the last two units must be sent again.

use tollkeeper_engine::store::framing::{put_bytes, put_bytes_with, read_array, read_bytes};
use tollkeeper_engine::store::{DATABASES, QuotaUsage};

use super::reply::Version;

/// The bits of [`AtomicUnit::flags`].
pub mod flag {
    /// The client speaks RESP3.
    pub const RESP3: u8 = 1;
    /// The commands came between `MULTI` and `EXEC`.
    pub const TRANSACTION: u8 = 2;
    /// Its scripts may delete all keys.
    pub const MAY_CLEAR: u8 = 4;
    /// Its scripts may list keys.
    pub const MAY_LIST: u8 = 8;
}

/// A single command, or a transaction. It is atomic.
#[derive(Clone, Copy, Debug, Default)]
pub struct AtomicUnit<'a> {
    /// See [`flag`].
    pub flags: u8,
    /// The client's database.
    pub database: u8,
    /// What [`ResponsePart::Watched`] has said about the keys that must not have changed.
    pub watched: &'a [u8],
    /// The commands, each as [`put_command`] writes it.
    pub commands: &'a [u8],
}

impl<'a> AtomicUnit<'a> {
    /// Appends the unit to a request.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend([self.flags, self.database]);
        put_bytes(out, self.watched);
        put_bytes(out, self.commands);
    }

    /// Takes a unit from the front of a request.
    pub fn decode(bytes: &mut &'a [u8]) -> Option<Self> {
        let [flags, database] = read_array(bytes).filter(|[_, database]| *database < DATABASES)?;
        Some(Self { flags, database, watched: read_bytes(bytes)?, commands: read_bytes(bytes)? })
    }

    /// The units of a request, up to the first that is not valid.
    pub fn decode_all(mut bytes: &'a [u8]) -> impl Iterator<Item = Self> {
        core::iter::from_fn(move || Self::decode(&mut bytes))
    }

    /// The words of each command. There is at least one.
    pub fn commands(&self) -> impl Iterator<Item = Vec<&'a [u8]>> + use<'a> {
        let mut bytes = self.commands;
        core::iter::from_fn(move || {
            let count = u16::from_le_bytes(read_array(&mut bytes)?).into();
            let mut words = Vec::with_capacity(count);
            words.extend((0..count).map_while(|_| read_bytes(&mut bytes)));
            (count > 0 && words.len() == count).then_some(words)
        })
    }

    /// The words of its first command, without an allocation. `None` also if they do not fit.
    pub(super) fn first_command<'b>(&self, buffer: &'b mut [&'a [u8]]) -> Option<&'b [&'a [u8]]> {
        let mut bytes = self.commands;
        let count = usize::from(u16::from_le_bytes(read_array(&mut bytes)?));
        let words = buffer.get_mut(..count)?;
        for word in words.iter_mut() {
            *word = read_bytes(&mut bytes)?;
        }
        (count > 0).then_some(words)
    }

    /// Whether it has one of the [`flag`]s.
    pub fn has_flag(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    /// The protocol of its replies.
    pub fn version(&self) -> Version {
        if self.has_flag(flag::RESP3) { Version::Resp3 } else { Version::Resp2 }
    }
}

/// Appends a command.
pub fn put_command<'a>(out: &mut Vec<u8>, words: impl IntoIterator<Item = &'a [u8]>) {
    let from = out.len();
    out.extend([0; 2]);

    let mut count = 0_u16;
    for word in words {
        put_bytes(out, word);
        count += 1;
    }
    out[from..from + 2].copy_from_slice(&count.to_le_bytes());
}

/// Why a command was not performed, for operators.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProblemKind {
    /// A script has called a command that does not exist here.
    UnknownCommand = 0,
    /// A script does not compile, or has exceeded its budget.
    RefusedScript = 1,
    /// A command or a script has got an error.
    FailedCommand = 2,
}

/// One part of an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResponsePart<'a> {
    /// The reply to a unit, in its protocol. The other notes about the unit come before it.
    Reply(&'a [u8]),
    /// Stands for the reply of a unit that tells how many keys it has cleared. It ends the answer.
    ClearCount,
    /// A limiter has counted a request, or has got an error for it.
    Counted {
        /// The number of the [project](crate::limiters).
        limiter: u8,
        /// Whether it has got no error.
        is_ok: bool,
    },
    /// A limiter has counted a request. This has the number of its project, the key's usage after
    /// the request, and the key's name.
    Usage(u8, QuotaUsage, &'a [u8]),
    /// A command has deleted keys.
    Deleted {
        /// Whether it deleted all keys with a prefix or of a database, and not keys that it named.
        is_clear: bool,
        /// Whether it surely happened.
        is_certain: bool,
    },
    /// All scripts were removed.
    ScriptsFlushed,
    /// What the next `EXEC` must carry about the keys of a `WATCH`.
    Watched(&'a [u8]),
    /// Something that operators should know, with a sentence about it.
    Problem(ProblemKind, &'a [u8]),
}

// A note begins with one of these codes, and two bytes whose meaning depends on it.
const REPLY: u8 = 0;
const CLEAR_COUNT: u8 = 1;
const COUNTED: u8 = 2;
const USAGE: u8 = 3;
const DELETED: u8 = 4;
const WATCHED: u8 = 5;
const PROBLEM: u8 = 6;
const SCRIPTS_FLUSHED: u8 = 7;

impl<'a> ResponsePart<'a> {
    /// Appends the note to an answer.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let (front, bytes): ([u8; 3], &[u8]) = match *self {
            Self::Reply(bytes) => ([REPLY, 0, 0], bytes),
            Self::ClearCount => ([CLEAR_COUNT, 0, 0], b""),
            Self::Counted { limiter, is_ok } => ([COUNTED, limiter, is_ok.into()], b""),
            Self::Usage(limiter, usage, name) => ([USAGE, limiter, usage.is_denied.into()], name),
            Self::Deleted { is_clear, is_certain } => {
                ([DELETED, is_clear.into(), is_certain.into()], b"")
            }
            Self::ScriptsFlushed => ([SCRIPTS_FLUSHED, 0, 0], b""),
            Self::Watched(bytes) => ([WATCHED, 0, 0], bytes),
            Self::Problem(problem, text) => ([PROBLEM, problem as u8, 0], text),
        };

        out.extend(front);
        put_bytes(out, bytes);
        if let Self::Usage(_, usage, _) = self {
            out.extend([usage.used, usage.quota].map(i64::to_le_bytes).as_flattened());
        }
    }

    /// Appends a [`ResponsePart::Reply`] with what `write` appends.
    pub fn encode_reply(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
        out.extend([REPLY, 0, 0]);
        put_bytes_with(out, write);
    }

    /// The notes of an answer, up to the first that is not valid.
    pub fn decode_all(mut answer: &'a [u8]) -> impl Iterator<Item = Self> {
        core::iter::from_fn(move || Self::decode(&mut answer))
    }

    /// Takes a note from the front of an answer.
    #[inline]
    fn decode(answer: &mut &'a [u8]) -> Option<Self> {
        use ProblemKind::{FailedCommand, RefusedScript, UnknownCommand};

        let [code, first, second] = read_array(answer)?;
        let bytes = read_bytes(answer)?;
        let mut number = || read_array(answer).map(i64::from_le_bytes);

        Some(match code {
            REPLY => Self::Reply(bytes),
            CLEAR_COUNT => Self::ClearCount,
            COUNTED => Self::Counted { limiter: first, is_ok: second != 0 },
            USAGE => {
                let usage =
                    QuotaUsage { used: number()?, quota: number()?, is_denied: second != 0 };
                Self::Usage(first, usage, bytes)
            }
            DELETED => Self::Deleted { is_clear: first != 0, is_certain: second != 0 },
            WATCHED => Self::Watched(bytes),
            PROBLEM => {
                let all = [UnknownCommand, RefusedScript, FailedCommand];
                Self::Problem(*all.get(usize::from(first))?, bytes)
            }
            SCRIPTS_FLUSHED => Self::ScriptsFlushed,
            _ => return None,
        })
    }
}
