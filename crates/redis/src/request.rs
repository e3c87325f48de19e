//! The encoding of requests to the evaluator and of its responses.
//!
//! In a cluster, a request is forwarded to the leader, and the response returns through the log.
//! `docs/internals/formats/cluster.md` specifies both formats.
//!
//! A request is a sequence of [`AtomicUnit`]s. A response is a sequence of [`ResponsePart`]s, in
//! which each unit's parts end with its reply. A response may cover only a prefix of the units, and
//! the caller must then send the rest again.

use tollkeeper_engine::codec::{ByteReader, ByteWriter};
use tollkeeper_engine::store::{DATABASES, QuotaUsage};

use super::reply::Version;

/// The bits of [`AtomicUnit::flags`].
pub mod flag {
    pub const RESP3: u8 = 1;
    /// The commands came from `MULTI` and `EXEC`, so the reply is an array.
    pub const TRANSACTION: u8 = 2;
    /// The client's scripts may delete all keys.
    pub const MAY_CLEAR: u8 = 4;
    /// The client's scripts may list keys.
    pub const MAY_LIST: u8 = 8;
}

/// A command or transaction that is evaluated atomically.
#[derive(Clone, Copy, Debug, Default)]
pub struct AtomicUnit<'a> {
    pub flags: u8,
    pub database: u8,
    /// The concatenated [`ResponsePart::Watched`] bytes that a transaction depends on.
    pub watched: &'a [u8],
    /// Commands encoded by [`put_command`].
    pub commands: &'a [u8],
}

impl<'a> AtomicUnit<'a> {
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend([self.flags, self.database]);
        out.write_bytes(self.watched);
        out.write_bytes(self.commands);
    }

    pub fn decode(bytes: &mut &'a [u8]) -> Option<Self> {
        let [flags, database] = bytes.read_array().filter(|[_, database]| *database < DATABASES)?;
        Some(Self { flags, database, watched: bytes.read_bytes()?, commands: bytes.read_bytes()? })
    }

    /// Decodes the units of a request, stopping at the first malformed one.
    pub fn decode_all(mut bytes: &'a [u8]) -> impl Iterator<Item = Self> {
        core::iter::from_fn(move || Self::decode(&mut bytes))
    }

    /// Returns the words of each command. Every command has at least one word.
    pub fn commands(&self) -> impl Iterator<Item = Vec<&'a [u8]>> + use<'a> {
        let mut bytes = self.commands;
        core::iter::from_fn(move || {
            let count = bytes.read_u16()?.into();
            let mut words = Vec::with_capacity(count);
            words.extend((0..count).map_while(|_| bytes.read_bytes()));
            (count > 0 && words.len() == count).then_some(words)
        })
    }

    /// Decodes the first command into `buffer` without allocating. Returns `None` if the command is
    /// malformed or does not fit.
    pub(super) fn first_command<'b>(&self, buffer: &'b mut [&'a [u8]]) -> Option<&'b [&'a [u8]]> {
        let mut bytes = self.commands;
        let count = usize::from(bytes.read_u16()?);
        let words = buffer.get_mut(..count)?;
        for word in words.iter_mut() {
            *word = bytes.read_bytes()?;
        }
        (count > 0).then_some(words)
    }

    pub fn has_flag(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    pub fn version(&self) -> Version {
        if self.has_flag(flag::RESP3) { Version::Resp3 } else { Version::Resp2 }
    }
}

/// Appends a command: a little-endian `u16` word count, then each word with a length prefix.
pub fn put_command<'a>(out: &mut Vec<u8>, words: impl IntoIterator<Item = &'a [u8]>) {
    let from = out.len();
    out.extend([0; 2]);

    let mut count = 0_u16;
    for word in words {
        out.write_bytes(word);
        count += 1;
    }
    out[from..from + 2].copy_from_slice(&count.to_le_bytes());
}

/// The category of a problem that is reported to operators.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProblemKind {
    /// A script called a command that Tollkeeper does not have.
    UnknownCommand = 0,
    /// A script was rejected, for example because it does not compile or exceeded its budget.
    RefusedScript = 1,
    /// A command or script failed with an error.
    FailedCommand = 2,
}

/// A unit's reply, or a side effect of the unit for the origin node to record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResponsePart<'a> {
    /// The RESP-encoded reply, which ends the unit.
    Reply(&'a [u8]),
    /// A placeholder for a reply with the number of cleared keys, which is not known yet. Ends the
    /// response.
    ClearCount,
    /// A rate-limit request to count in the limiter's metrics.
    Counted {
        /// The number of the [limiter](crate::limiters).
        limiter: u8,
        /// False if the request got an error.
        is_ok: bool,
    },
    /// The limiter's number, the key's usage after a request, and the key's name.
    Usage(u8, QuotaUsage, &'a [u8]),
    /// The unit deleted keys.
    Deleted {
        /// True if keys were deleted by prefix or database, rather than by name.
        is_clear: bool,
        /// False if the unit's outcome is unknown.
        is_certain: bool,
    },
    ScriptsFlushed,
    /// The tokens from `WATCH`, which the connection sends back with its transaction.
    Watched(&'a [u8]),
    /// A message for operators.
    Problem(ProblemKind, &'a [u8]),
}

// A part starts with one of these codes, followed by two bytes whose meaning depends on the code.
const REPLY: u8 = 0;
const CLEAR_COUNT: u8 = 1;
const COUNTED: u8 = 2;
const USAGE: u8 = 3;
const DELETED: u8 = 4;
const WATCHED: u8 = 5;
const PROBLEM: u8 = 6;
const SCRIPTS_FLUSHED: u8 = 7;

impl<'a> ResponsePart<'a> {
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
        out.write_bytes(bytes);
        if let Self::Usage(_, usage, _) = self {
            out.extend([usage.used, usage.quota].map(i64::to_le_bytes).as_flattened());
        }
    }

    /// Encodes a [`Self::Reply`] whose bytes `write` produces in place.
    pub fn encode_reply(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
        out.extend([REPLY, 0, 0]);
        out.write_bytes_with(write);
    }

    /// Decodes the parts of a response, stopping at the first malformed one.
    pub fn decode_all(mut response: &'a [u8]) -> impl Iterator<Item = Self> {
        core::iter::from_fn(move || Self::decode(&mut response))
    }

    #[inline]
    fn decode(response: &mut &'a [u8]) -> Option<Self> {
        use ProblemKind::{FailedCommand, RefusedScript, UnknownCommand};

        let [code, first, second] = response.read_array()?;
        let bytes = response.read_bytes()?;
        let mut number = || response.read_i64();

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
