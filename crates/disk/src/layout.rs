//! The bytes of a snapshot: encodes and decodes them. `docs/internals/formats/disk.md` describes
//! them by byte offset.
//!
//! This file has the kinds of sections and the totals, and `header` the start of the file.
//! `sections` writes and reads sections, `records` what is in them. All of it is pure. Decoding
//! uses a length or a count only after it has compared the checksum that covers it.
//!
//! [`SectionKind`] lists what a snapshot can contain. The totals of customers, which are kept for
//! billing, are those of [`tollkeeper_engine::billing::totals`]. [`SnapshotCounts`] here is unrelated: it counts the
//! contents of the file.

mod header;

mod sections;

mod records;

mod legacy;

use core::fmt;

use tollkeeper_engine::charge::LimitId;
use tollkeeper_engine::quota::Kind;
use tollkeeper_engine::session::WINDOW;

pub(super) use header::verify_header;
pub use header::{LastApplied, SnapshotHeader};
pub(super) use records::{
    limit_kind, put_counter, put_limit, put_session, put_session_permits, put_window,
    section_kind_for,
};
pub use sections::{Section, SnapshotOutline, verify};
pub(super) use sections::{SectionEncoder, read_outline};

/// The format version that this program writes, and the only one that it reads.
pub const VERSION: u32 = 1;

/// Bytes of the header.
pub(super) const HEADER_BYTES: usize = 128;

/// The header ends with the version of its keys, and its checksum.
const KEY_DERIVATION_VERSION_OFFSET: usize = HEADER_BYTES - 8;

/// Bytes of a section's header, which stands before its payload.
pub(super) const SECTION_HEADER_BYTES: usize = 32;

const END_BYTES: usize = 64;
const NARROW_BYTES: usize = 32;
const CELL_BYTES: usize = 56;
const PERMIT_ENTRY_BYTES: usize = 56;
const WINDOW_BYTES: usize = 8;
const COMPLETED_WORDS: usize = (WINDOW / 64) as usize;
const SESSION_BYTES: usize = 32 + COMPLETED_WORDS * 8;
const SESSION_PERMIT_BYTES: usize = 48;
const SESSION_PAYERS_BYTES: usize = 8 + 2 * WINDOW as usize;

/// The writer closes a section once its payload has this many bytes.
pub(super) const SECTION_BYTES: usize = 256 << 10;

/// What a section contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u16)]
pub enum SectionKind {
    /// Names of the limits to which counters refer by number.
    Limits = 1,
    /// Lengths of the windows to which counters refer by number.
    Windows = 2,
    /// Counters that need one number.
    Narrow = 3,
    /// Counters that need four numbers.
    Cells = 4,
    /// Counters of sliding windows.
    Rings = 5,
    /// Stakes of [permits](tollkeeper_engine::permit).
    PermitEntries = 6,
    /// Sessions, which let clients repeat a request safely.
    Sessions = 7,
    /// One record of bytes that only `cluster` reads.
    Cluster = 8,
    /// Permits that were given to requests of sessions.
    SessionPermits = 9,
    /// Reservations.
    Reservations = 10,
    /// One record with the nodes that answer [from memory](tollkeeper_engine::memory).
    ShareHolders = 11,
    /// Skips of wall time.
    WallTimeSteps = 12,
    /// One record with the time of the totals, and the limits that have some.
    RetainedLimits = 13,
    /// The totals of [kept limits](tollkeeper_engine::billing::totals::RetainedLimit), with a record for each
    /// key.
    Customers = 14,
    /// For requests of sessions, which limit has paid where several can pay in place of each other.
    SessionPayers = 15,
    /// Keys of Redis clients.
    RedisKeys = 16,
    /// One record with the [serial number](tollkeeper_engine::store::Serials) of the last changes
    /// to the keys of Redis clients.
    RedisSerial = 17,
    /// One record with the [gaps](tollkeeper_engine::billing::totals::Gap) of kept limits, and what else
    /// format 6 has added to them.
    LimitGaps = 18,
    /// What format 6 has added to customers, with a record for each one that has any of it.
    CustomerGaps = 19,
    /// The request ids that callers have chosen.
    IdempotencyKeys = 20,
    /// For each principal, the time up to which its request ids are forgotten.
    IdempotencyWatermarks = 21,
    /// Prepaid [credits](tollkeeper_engine::billing::credits), with a record for each balance.
    Balances = 22,
    /// Reservations that have holds.
    HoldReservations = 23,
    /// [Holds](tollkeeper_engine::billing::holds), with a record for each customer.
    Holds = 24,
    /// Which units of totals are estimated, and which windows the carried ones correct.
    UnitOrigins = 25,
    /// Since when grants are used up, with a record for each balance.
    GrantAges = 26,
    /// For denied requests of sessions, whether their past use was charged.
    SessionRetroactive = 27,
    /// The [standing](tollkeeper_engine::billing::totals::Standing) of each member.
    MemberSyncStates = 28,
    /// The partial revocations of grants, with a record for each balance that has any.
    PartialRevocations = 29,
    /// The last section, with the [`SnapshotCounts`] of the snapshot.
    End = 255,
}

impl SectionKind {
    pub(crate) const ALL: [Self; 30] = [
        Self::Limits,
        Self::Windows,
        Self::Narrow,
        Self::Cells,
        Self::Rings,
        Self::PermitEntries,
        Self::Sessions,
        Self::Cluster,
        Self::SessionPermits,
        Self::Reservations,
        Self::ShareHolders,
        Self::WallTimeSteps,
        Self::RetainedLimits,
        Self::Customers,
        Self::SessionPayers,
        Self::RedisKeys,
        Self::RedisSerial,
        Self::LimitGaps,
        Self::CustomerGaps,
        Self::IdempotencyKeys,
        Self::IdempotencyWatermarks,
        Self::Balances,
        Self::HoldReservations,
        Self::Holds,
        Self::UnitOrigins,
        Self::GrantAges,
        Self::SessionRetroactive,
        Self::MemberSyncStates,
        Self::PartialRevocations,
        Self::End,
    ];

    /// The name for people.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Limits => "names of limits",
            Self::Windows => "lengths of windows",
            Self::Narrow => "narrow counters",
            Self::Cells => "wide counters",
            Self::Rings => "sliding windows",
            Self::PermitEntries => "permits",
            Self::Sessions => "sessions",
            Self::Cluster => "cluster",
            Self::SessionPermits => "permits of sessions",
            Self::Reservations => "reservations",
            Self::ShareHolders => "holders of shares",
            Self::WallTimeSteps => "skips of wall time",
            Self::RetainedLimits => "kept limits",
            Self::Customers => "totals of customers",
            Self::SessionPayers => "payers of sessions",
            Self::RedisKeys => "keys of Redis clients",
            // Released messages call the serial number a link.
            Self::RedisSerial => "link of effects",
            Self::LimitGaps => "gaps of kept limits",
            Self::CustomerGaps => "gaps of customers",
            Self::IdempotencyKeys => "request ids",
            Self::IdempotencyWatermarks => "forgotten request ids",
            Self::Balances => "prepaid balances",
            Self::HoldReservations => "reservations with holds",
            Self::Holds => "holds",
            Self::UnitOrigins => "origins of units",
            Self::GrantAges => "ages of grants",
            // People see past uses under the name that policies give them.
            Self::SessionRetroactive => "debts of sessions",
            Self::MemberSyncStates => "standings of members",
            Self::PartialRevocations => "revoked parts of grants",
            Self::End => "end",
        }
    }

    /// Bytes of a record, or `None` if records differ in length.
    const fn record_bytes(self) -> Option<usize> {
        match self {
            Self::Limits | Self::Rings | Self::Cluster | Self::Reservations => None,
            Self::Windows => Some(WINDOW_BYTES),
            Self::Narrow => Some(NARROW_BYTES),
            Self::Cells => Some(CELL_BYTES),
            Self::PermitEntries => Some(PERMIT_ENTRY_BYTES),
            Self::Sessions => Some(SESSION_BYTES),
            Self::SessionPermits => Some(SESSION_PERMIT_BYTES),
            Self::SessionPayers => Some(SESSION_PAYERS_BYTES),
            Self::ShareHolders | Self::RedisKeys | Self::RetainedLimits | Self::Customers => None,
            Self::LimitGaps | Self::CustomerGaps | Self::IdempotencyKeys | Self::Balances => None,
            Self::HoldReservations | Self::Holds | Self::UnitOrigins | Self::GrantAges => None,
            Self::MemberSyncStates | Self::PartialRevocations => None,
            Self::SessionRetroactive => Some(size_of::<u64>() + WINDOW as usize / 8),
            Self::WallTimeSteps | Self::IdempotencyWatermarks => Some(2 * size_of::<u64>()),
            Self::RedisSerial => Some(size_of::<u64>()),
            Self::End => Some(END_BYTES),
        }
    }
}

/// How much a snapshot contains. The last section contains these numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SnapshotCounts {
    /// Counters that need one number.
    pub narrow: u64,
    /// Counters that need four numbers.
    pub cells: u64,
    /// Counters of sliding windows.
    pub rings: u64,
    /// Stakes of permits.
    pub permit_entries: u64,
    /// Keys of Redis clients. Only the headers of their sections have this number.
    pub stored: u64,
    /// Sessions.
    pub sessions: u64,
    /// Counters and stakes that changed while the snapshot was written. The snapshot has their
    /// values from before the change, which are also counted above.
    pub before_images: u64,
    /// Sections, including the last one.
    pub sections: u64,
    /// Bytes of the file.
    pub bytes: u64,
}

impl SnapshotCounts {
    /// The fewest bytes of memory that the snapshot's counters and keys take when they are loaded.
    pub const fn memory_min(&self) -> u64 {
        // Each takes this much, and all but narrow counters take more beside it.
        const SLOT: u64 = 40;
        const CELL: u64 = 32;
        const RING: u64 = 184;
        const PERMIT_ENTRY: u64 = 64;
        const REDIS_KEY: u64 = 80;

        self.counters() * SLOT
            + self.cells * CELL
            + self.rings * RING
            + self.permit_entries * PERMIT_ENTRY
            + self.stored * REDIS_KEY
    }

    /// Number of counters, stakes of permits, and keys of Redis clients.
    pub const fn counters(&self) -> u64 {
        self.narrow + self.cells + self.rings + self.permit_entries + self.stored
    }

    fn add_section(&mut self, kind: SectionKind, is_before_image: bool, records: u64) {
        match kind {
            SectionKind::Narrow => self.narrow += records,
            SectionKind::Cells => self.cells += records,
            SectionKind::Rings => self.rings += records,
            SectionKind::PermitEntries => self.permit_entries += records,
            SectionKind::RedisKeys => self.stored += records,
            SectionKind::Sessions => self.sessions += records,
            _ => {}
        }
        if is_before_image {
            self.before_images += records;
        }
        self.sections += 1;
    }
}

/// The names of a limit. A start looks a limit up by them, because its number in the policy may
/// have changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LimitName {
    /// Number of the limit in the snapshot.
    pub id: LimitId,
    /// Kind of the limit.
    pub kind: Kind,
    /// Name of the API.
    pub api: String,
    /// Name of the limit.
    pub name: String,
    /// Name of the window; empty for a bucket.
    pub window: String,
}

/// Where a snapshot is damaged, and how.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// Number and kind of the section, if they could be read.
    pub section: Option<(u32, SectionKind)>,
    /// Offset in the file at which the damaged part begins.
    pub offset: u64,
    /// What was found, and what was expected.
    pub detail: String,
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.section {
            Some((number, kind)) => write!(f, "section {number} ({})", kind.name())?,
            None => f.write_str("header")?,
        }
        write!(f, ", offset {}: {}", self.offset, self.detail)
    }
}

/// The kinds of sections that have the counters of the table.
pub(super) const COUNTER_KINDS: [SectionKind; 4] =
    [SectionKind::Narrow, SectionKind::Cells, SectionKind::Rings, SectionKind::PermitEntries];
