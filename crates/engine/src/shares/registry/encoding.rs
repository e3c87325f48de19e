//! Encodes share holder steps (for the log) and the registry (for snapshots) as 64-bit words.
//!
//! `docs/internals/formats` specifies the formats. Readers return `None` for truncated or invalid
//! input.

use alloc::vec::Vec;

use crate::charge::LimitId;
use crate::codec::ByteReader;
use crate::shares::share::{SHARE_MAX, Share};
use crate::shares::step::{Lease, ShareHolderId, ShareHolderStep};
use crate::shares::write_off::{WRITE_OFFS_MAX, WriteOff};
use crate::table::LIMITS_MAX;
use crate::time::{Nanos, Now, Timestamp, UtcTime, WindowOffset};

use super::{
    LOSSES_MAX, QuotaShareHolder, SHARE_HOLDERS_MAX, SUSPENSIONS_MAX, ShareRegistry,
    ShareSuspension, is_policy_limit,
};

/// Bounds decoded numbers and times, so that arithmetic on them cannot overflow.
const NUMBER_MAX: u64 = 1 << 62;

/// The bit of a units word that stores `is_paid_late`.
const PAID_LATE: u64 = 1 << 63;

fn read_number(bytes: &mut &[u8]) -> Option<u64> {
    bytes.read_u64().filter(|number| *number <= NUMBER_MAX)
}

fn read_time(bytes: &mut &[u8]) -> Option<Timestamp> {
    read_number(bytes).map(Timestamp::from_nanos)
}

fn decode_limit(word: u64) -> Option<LimitId> {
    word.try_into().ok().map(LimitId).filter(|limit| is_policy_limit(*limit))
}

fn encode_units(units: u64, is_paid_late: bool) -> u64 {
    if is_paid_late { units | PAID_LATE } else { units }
}

fn decode_units(word: u64) -> (u64, bool) {
    (word & !PAID_LATE, word & PAID_LATE != 0)
}

impl Share {
    fn to_words(self) -> [u64; 3] {
        [self.limit.0.into(), encode_units(self.units, self.is_paid_late), self.lifetime.get()]
    }

    fn from_words([number, units, lifetime]: [u64; 3]) -> Option<Self> {
        let (units, is_paid_late) = decode_units(units);
        let share = Self {
            limit: decode_limit(number)?,
            units,
            lifetime: Nanos::new(lifetime),
            is_paid_late,
        };
        ((1..=SHARE_MAX).contains(&units) && lifetime <= NUMBER_MAX / 4).then_some(share)
    }
}

impl ShareHolderStep {
    /// Returns the step's code and operands.
    pub fn to_words(&self) -> (u8, [u64; 3]) {
        match *self {
            Self::Join { node, lease, may_idle } => (1, [node, lease.0.get(), may_idle.into()]),
            Self::Acquire(share) => (2, share.to_words()),
            Self::Flush { confirmed_suspension } => (3, [confirmed_suspension, 0, 0]),
            Self::Leave => (4, [0; 3]),
            Self::WriteOffSilent => (5, [0; 3]),
            Self::WriteOffEnded => (6, [0; 3]),
            Self::RequestFlush => (7, [0; 3]),
            Self::Dismiss => (8, [0; 3]),
            Self::Forgive(limit) => (9, [limit.0.into(), 0, 0]),
        }
    }

    pub fn from_words(code: u8, words: [u64; 3]) -> Option<Self> {
        Some(match (code, words) {
            (1, [node, lease, may_sleep @ (0 | 1)]) => {
                Self::Join { node, lease: Lease(Nanos::new(lease)), may_idle: may_sleep == 1 }
            }
            (2, _) => Self::Acquire(Share::from_words(words)?),
            (3, [confirmed_suspension, 0, 0]) => Self::Flush { confirmed_suspension },
            (4, [0, 0, 0]) => Self::Leave,
            (5, [0, 0, 0]) => Self::WriteOffSilent,
            (6, [0, 0, 0]) => Self::WriteOffEnded,
            (7, [0, 0, 0]) => Self::RequestFlush,
            (8, [0, 0, 0]) => Self::Dismiss,
            (9, [number, 0, 0]) => Self::Forgive(decode_limit(number)?),
            _ => return None,
        })
    }
}

impl ShareSuspension {
    fn to_words(self) -> [u64; 2] {
        [self.number, self.at.as_nanos()]
    }

    fn read(bytes: &mut &[u8]) -> Option<Self> {
        Some(Self { number: read_number(bytes)?, at: read_time(bytes)? })
    }
}

impl QuotaShareHolder {
    fn write(&self, out: &mut Vec<u64>) {
        out.extend([
            self.id.0,
            self.node,
            self.lease.0.get(),
            self.may_idle.into(),
            self.last_sequence,
        ]);
        out.extend([
            self.flushed_at.as_nanos(),
            self.has_flushed.into(),
            self.confirmed_suspension,
        ]);

        out.push(self.shares.len() as u64);
        for share in self.shares.values() {
            out.extend(share.to_words());
        }
    }

    fn read(bytes: &mut &[u8]) -> Option<Self> {
        Some(Self {
            id: ShareHolderId(bytes.read_u64()?),
            node: bytes.read_u64()?,
            lease: Lease(Nanos::new(bytes.read_u64()?)),
            may_idle: bytes.read_u64()? != 0,
            last_sequence: bytes.read_u64()?,
            flushed_at: read_time(bytes)?,
            has_flushed: bytes.read_u64()? != 0,
            confirmed_suspension: bytes.read_u64()?,
            shares: bytes.read_word_list(LIMITS_MAX, |bytes| {
                let share = Share::from_words(bytes.read_u64s()?)?;
                Some((share.limit, share))
            })?,
        })
    }
}

impl WriteOff {
    fn to_words(self) -> [u64; 5] {
        let Self { units, at, lifetime, is_paid_late } = self;
        let units = encode_units(units, is_paid_late);
        let window_offset = u64::from(at.window_offset.seconds)
            | u64::from(at.window_offset.calendar_paused_at) << 32;
        [units, at.time.as_nanos(), at.utc.as_nanos(), window_offset, lifetime.get()]
    }

    fn read(bytes: &mut &[u8]) -> Option<Self> {
        let (units, is_paid_late) = decode_units(bytes.read_u64()?);
        let time = read_time(bytes)?;
        let utc = UtcTime::from_nanos(bytes.read_u64()?);
        let window_offset = bytes.read_u64()?;
        let lifetime = Nanos::new(read_number(bytes)?);

        let window_offset = WindowOffset {
            seconds: window_offset as u32,
            calendar_paused_at: (window_offset >> 32) as u32,
        };
        Some(Self { units, at: Now { time, utc, window_offset }, lifetime, is_paid_late })
    }
}

impl ShareRegistry {
    /// Returns `None` if the registry is in its initial state, as on an instance that never had a
    /// holder.
    pub fn to_words(&self) -> Option<Vec<u64>> {
        if *self == Self::default() {
            return None;
        }

        let mut out =
            Vec::from([self.last_suspension, self.written_off, self.pruned_at.as_nanos()]);
        out.push(self.dismissed_until.as_nanos());
        out.extend(self.pruned_suspension.to_words());

        out.push(self.holders.len() as u64);
        for share_holder in &self.holders {
            share_holder.write(&mut out);
        }

        out.push(self.write_offs.len() as u64);
        for (limit, write_offs) in &self.write_offs {
            out.extend([limit.0.into(), write_offs.len() as u64]);
            for write_off in write_offs {
                out.extend(write_off.to_words());
            }
        }

        out.push(self.suspensions.len() as u64);
        for (key, suspension) in &self.suspensions {
            out.extend(key.to_words());
            out.extend(suspension.to_words());
        }

        out.push(self.losses.len() as u64);
        for (node, lost_at) in &self.losses {
            out.extend([*node, lost_at.as_nanos()]);
        }
        Some(out)
    }

    pub fn read(bytes: &mut &[u8]) -> Option<Self> {
        Some(Self {
            last_suspension: read_number(bytes)?,
            written_off: bytes.read_u64()?,
            pruned_at: read_time(bytes)?,
            dismissed_until: Timestamp::from_nanos(bytes.read_u64()?),
            pruned_suspension: ShareSuspension::read(bytes)?,
            holders: bytes.read_word_list(SHARE_HOLDERS_MAX, QuotaShareHolder::read)?,
            write_offs: bytes.read_word_list(LIMITS_MAX, |bytes| {
                let limit = decode_limit(bytes.read_u64()?)?;
                Some((limit, bytes.read_word_list(WRITE_OFFS_MAX, WriteOff::read)?))
            })?,
            suspensions: bytes.read_word_list(SUSPENSIONS_MAX, |bytes| {
                Some((bytes.read_key()?, ShareSuspension::read(bytes)?))
            })?,
            losses: bytes
                .read_word_list(LOSSES_MAX, |bytes| Some((bytes.read_u64()?, read_time(bytes)?)))?,
        })
    }

    /// Returns a checksum for comparing replicas, or 0 if the registry is in its initial state.
    pub fn hash(&self) -> u64 {
        let mix = |hash: u64, word: u64| {
            (hash.rotate_left(29) ^ word).wrapping_mul(0x9E37_79B9_7F4A_7C15)
        };
        self.to_words().into_iter().flatten().fold(0, mix)
    }
}
