//! A request to the store and its answer, as bytes. In a cluster a request is forwarded to the
//! leader, and its answer comes back in the log. `docs/internals/formats/cluster.md` describes
//! both.
//!
//! A request is a sequence of [`Unit`]s, and an answer is a sequence of [`Note`]s. An answer may
//! end early: if it has three replies for five units, the last two units must be sent again.

use tollkeeper_engine::store::framing::{put_bytes, put_written, take, take_bytes};
use tollkeeper_engine::store::{DATABASES, QuotaUsage};

use super::reply::Version;

/// The bits of [`Unit::flags`].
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
pub struct Unit<'a> {
    /// See [`flag`].
    pub flags: u8,
    /// The client's database.
    pub database: u8,
    /// What [`Note::Watched`] has said about the keys that must not have changed.
    pub watched: &'a [u8],
    /// The commands, each as [`put_command`] writes it.
    pub commands: &'a [u8],
}

impl<'a> Unit<'a> {
    /// Appends the unit to a request.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend([self.flags, self.database]);
        put_bytes(out, self.watched);
        put_bytes(out, self.commands);
    }

    /// Takes a unit from the front of a request.
    pub fn decode(bytes: &mut &'a [u8]) -> Option<Self> {
        let [flags, database] = take(bytes).filter(|[_, database]| *database < DATABASES)?;
        Some(Self { flags, database, watched: take_bytes(bytes)?, commands: take_bytes(bytes)? })
    }

    /// The units of a request, up to the first that is not valid.
    pub fn all(mut bytes: &'a [u8]) -> impl Iterator<Item = Self> {
        core::iter::from_fn(move || Self::decode(&mut bytes))
    }

    /// The words of each command. There is at least one.
    pub fn commands(&self) -> impl Iterator<Item = Vec<&'a [u8]>> + use<'a> {
        let mut bytes = self.commands;
        core::iter::from_fn(move || {
            let count = u16::from_le_bytes(take(&mut bytes)?).into();
            let mut words = Vec::with_capacity(count);
            words.extend((0..count).map_while(|_| take_bytes(&mut bytes)));
            (count > 0 && words.len() == count).then_some(words)
        })
    }

    /// The words of its first command, without an allocation. `None` also if they do not fit.
    pub(super) fn first_command<'b>(&self, buffer: &'b mut [&'a [u8]]) -> Option<&'b [&'a [u8]]> {
        let mut bytes = self.commands;
        let count = usize::from(u16::from_le_bytes(take(&mut bytes)?));
        let words = buffer.get_mut(..count)?;
        for word in words.iter_mut() {
            *word = take_bytes(&mut bytes)?;
        }
        (count > 0).then_some(words)
    }

    /// Whether it has one of the [`flag`]s.
    pub fn is(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    /// The protocol of its replies.
    pub fn version(&self) -> Version {
        if self.is(flag::RESP3) { Version::Three } else { Version::Two }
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
pub enum Trouble {
    /// A script has called a command that does not exist here.
    UnknownCommand = 0,
    /// A script does not compile, or has exceeded its budget.
    RefusedScript = 1,
    /// A command or a script has got an error.
    FailedCommand = 2,
}

/// One part of an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Note<'a> {
    /// The reply to a unit, in its protocol. The other notes about the unit come before it.
    Reply(&'a [u8]),
    /// Stands for the reply of a unit that tells how many keys it has cleared. It ends the answer.
    ClearCount,
    /// A limiter has counted a request, or has got an error for it.
    Counted {
        /// The number of the [project](crate::projects).
        project: u8,
        /// Whether it has got no error.
        is_done: bool,
    },
    /// A limiter has counted a request. This has the number of its project, the key's usage after
    /// the request, and the key's name.
    Used(u8, QuotaUsage, &'a [u8]),
    /// A command has deleted keys.
    Deleted {
        /// Whether it deleted all keys with a prefix or of a database, and not keys that it named.
        is_clear: bool,
        /// Whether it surely happened.
        is_sure: bool,
    },
    /// All scripts were removed.
    Flushed,
    /// What the next `EXEC` must carry about the keys of a `WATCH`.
    Watched(&'a [u8]),
    /// Something that operators should know, with a sentence about it.
    Trouble(Trouble, &'a [u8]),
}

// A note begins with one of these codes, and two bytes whose meaning depends on it.
const REPLY: u8 = 0;
const CLEAR_COUNT: u8 = 1;
const COUNTED: u8 = 2;
const USED: u8 = 3;
const DELETED: u8 = 4;
const WATCHED: u8 = 5;
const TROUBLE: u8 = 6;
const FLUSHED: u8 = 7;

impl<'a> Note<'a> {
    /// Appends the note to an answer.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let (front, bytes): ([u8; 3], &[u8]) = match *self {
            Self::Reply(bytes) => ([REPLY, 0, 0], bytes),
            Self::ClearCount => ([CLEAR_COUNT, 0, 0], b""),
            Self::Counted { project, is_done } => ([COUNTED, project, is_done.into()], b""),
            Self::Used(project, usage, name) => ([USED, project, usage.is_denied.into()], name),
            Self::Deleted { is_clear, is_sure } => {
                ([DELETED, is_clear.into(), is_sure.into()], b"")
            }
            Self::Flushed => ([FLUSHED, 0, 0], b""),
            Self::Watched(bytes) => ([WATCHED, 0, 0], bytes),
            Self::Trouble(trouble, text) => ([TROUBLE, trouble as u8, 0], text),
        };

        out.extend(front);
        put_bytes(out, bytes);
        if let Self::Used(_, usage, _) = self {
            out.extend([usage.used, usage.quota].map(i64::to_le_bytes).as_flattened());
        }
    }

    /// Appends a [`Note::Reply`] with what `write` appends.
    pub fn encode_reply(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
        out.extend([REPLY, 0, 0]);
        put_written(out, write);
    }

    /// The notes of an answer, up to the first that is not valid.
    pub fn all(mut answer: &'a [u8]) -> impl Iterator<Item = Self> {
        core::iter::from_fn(move || Self::decode(&mut answer))
    }

    /// Takes a note from the front of an answer.
    #[inline]
    fn decode(answer: &mut &'a [u8]) -> Option<Self> {
        use Trouble::{FailedCommand, RefusedScript, UnknownCommand};

        let [code, first, second] = take(answer)?;
        let bytes = take_bytes(answer)?;
        let mut number = || take(answer).map(i64::from_le_bytes);

        Some(match code {
            REPLY => Self::Reply(bytes),
            CLEAR_COUNT => Self::ClearCount,
            COUNTED => Self::Counted { project: first, is_done: second != 0 },
            USED => {
                let usage =
                    QuotaUsage { used: number()?, quota: number()?, is_denied: second != 0 };
                Self::Used(first, usage, bytes)
            }
            DELETED => Self::Deleted { is_clear: first != 0, is_sure: second != 0 },
            WATCHED => Self::Watched(bytes),
            TROUBLE => {
                let all = [UnknownCommand, RefusedScript, FailedCommand];
                Self::Trouble(*all.get(usize::from(first))?, bytes)
            }
            FLUSHED => Self::Flushed,
            _ => return None,
        })
    }
}
