//! The encoding of an [`Amend`], a correction to a counter's usage, in a command batch.
//!
//! An amendment is a kind byte followed by one to three little-endian `u64` words. For example,
//! `Subtract(5)` is the byte 2 and the word 5.

use std::num::NonZeroU32;

use tollkeeper_engine::charge::Amend;
use tollkeeper_engine::codec::{ByteReader, ByteWriter};
use tollkeeper_engine::time::{Timestamp, UtcTime, WindowTime};

use crate::formats::malformed::Malformed::{self, Truncated};
use crate::formats::malformed::malformed;

const KIND_ADD: u8 = 1;
const KIND_SUBTRACT: u8 = 2;
const KIND_SET: u8 = 3;
const KIND_ADD_COST: u8 = 4;
const KIND_REFUND: u8 = 5;
const KIND_LATE: u8 = 6;
const KIND_DATED_REFUND: u8 = 7;
const KIND_CORRECTION: u8 = 8;

pub(super) fn encode_amendment(amend: Amend, out: &mut Vec<u8>) {
    let (kind, words): (u8, &[u64]) = match amend {
        Amend::Add(units) => (KIND_ADD, &[units]),
        Amend::Subtract(units) => (KIND_SUBTRACT, &[units]),
        Amend::Set(units) => (KIND_SET, &[units]),
        // The decoder reads a first word for every kind, and ignores this one.
        Amend::AddCost => (KIND_ADD_COST, &[0]),
        Amend::Refund { units, charged_at, charged_second: None, .. } => {
            (KIND_REFUND, &[units, charged_at.as_nanos()])
        }
        Amend::Late(at) => (KIND_LATE, &[at.aligned.as_nanos(), at.calendar.as_nanos()]),
        Amend::Refund { units, charged_at, charged_second: Some(second), is_correction } => {
            let kind = if is_correction { KIND_CORRECTION } else { KIND_DATED_REFUND };
            (kind, &[units, charged_at.as_nanos(), second.get().into()])
        }
    };

    out.push(kind);
    out.write_u64s(words);
}

pub(super) fn decode_amendment(bytes: &mut &[u8]) -> Result<Amend, Malformed> {
    let kind = bytes.read_u8().ok_or(Truncated)?;
    let mut word = || bytes.read_u64().ok_or(Truncated);
    let first_word = word()?;

    Ok(match kind {
        KIND_ADD => Amend::Add(first_word),
        KIND_SUBTRACT => Amend::Subtract(first_word),
        KIND_SET => Amend::Set(first_word),
        KIND_ADD_COST => Amend::AddCost,
        KIND_REFUND => Amend::refund(first_word, Timestamp::from_nanos(word()?)),
        KIND_LATE => Amend::Late(WindowTime {
            aligned: UtcTime::from_nanos(first_word),
            calendar: UtcTime::from_nanos(word()?),
        }),
        KIND_DATED_REFUND | KIND_CORRECTION => {
            let charged_at = Timestamp::from_nanos(word()?);
            let charged_second = word()?;
            let charged_on = u32::try_from(charged_second).ok().and_then(NonZeroU32::new);
            let charged_on =
                charged_on.ok_or_else(|| malformed("the timestamp of a refund", charged_second))?;
            Amend::Refund {
                units: first_word,
                charged_at,
                charged_second: Some(charged_on),
                is_correction: kind == KIND_CORRECTION,
            }
        }
        other => return Err(malformed("the kind of an amendment", other)),
    })
}
