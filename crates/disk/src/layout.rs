//! The byte layout of a snapshot file. No I/O.
//!
//! A snapshot is a header followed by sections, each with records of one [`SectionKind`]. The last
//! section holds the [`SnapshotCounts`]. The decoder never uses a length or a count before it has
//! verified the checksum that covers it. `docs/internals/formats/disk.md` gives the offsets.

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
    put_counter, put_limit, put_session, put_session_permits, put_window, read_limit,
    section_kind_for,
};
pub use sections::{Section, SnapshotOutline, verify};
pub(super) use sections::{SectionEncoder, read_outline};

/// The only version that this release reads or writes in a snapshot's header. It is independent of
/// the [data format](crate::Format).
pub const VERSION: u32 = 1;

pub(super) const HEADER_BYTES: usize = 128;

/// The header ends with the key derivation version and the checksum.
const KEY_DERIVATION_VERSION_OFFSET: usize = HEADER_BYTES - 8;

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

/// The writer ends a section once its payload reaches this size.
pub(super) const SECTION_BYTES: usize = 256 << 10;

/// The type of the records in a section. The numbers are part of the on-disk format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u16)]
pub enum SectionKind {
    /// The names of the limits that counters refer to by id.
    Limits = 1,
    /// The window lengths that counters refer to by index.
    Windows = 2,
    /// Counters whose state is one word.
    Narrow = 3,
    /// Counters whose state is four words.
    Cells = 4,
    /// Sliding window counters.
    Rings = 5,
    /// Each [permit](tollkeeper_engine::permit)'s record in each of its counters.
    PermitEntries = 6,
    /// Client sessions, which make retries idempotent.
    Sessions = 7,
    /// A single record that is opaque to this crate.
    Cluster = 8,
    /// The permits issued to requests in sessions.
    SessionPermits = 9,
    /// Reservations without holds.
    Reservations = 10,
    /// A single record that lists the nodes that hold quota shares.
    ShareHolders = 11,
    /// Forward jumps of wall time.
    WallTimeSteps = 12,
    /// A single record with the time of the usage totals, and the limits that have totals.
    RetainedLimits = 13,
    /// The usage totals of retained limits, one record per key.
    Customers = 14,
    /// Which limit in a fallback chain paid for each request in a session.
    SessionPayers = 15,
    /// Keys stored by Redis clients.
    RedisKeys = 16,
    /// A single record with the [serial number](tollkeeper_engine::store::Serials) of the last
    /// changes to Redis keys.
    RedisSerial = 17,
    /// A single record with the [gaps](tollkeeper_engine::billing::totals::Gap) of retained limits,
    /// and the other fields that format 6 added to them.
    LimitGaps = 18,
    /// The fields that format 6 added to customers, one record per customer that uses any.
    CustomerGaps = 19,
    /// Idempotency keys chosen by callers.
    IdempotencyKeys = 20,
    /// For each principal, the time up to which its idempotency keys have been dropped.
    IdempotencyWatermarks = 21,
    /// Prepaid [credits](tollkeeper_engine::billing::credits), one record per balance.
    Balances = 22,
    /// Reservations with holds.
    HoldReservations = 23,
    /// [Holds](tollkeeper_engine::billing::holds), one record per customer.
    Holds = 24,
    /// Which units in the totals are estimates, and which windows the carried units correct.
    UnitOrigins = 25,
    /// When grants were exhausted, one record per balance.
    GrantAges = 26,
    /// For each denied request in a session, whether its retroactive cost was charged.
    SessionRetroactive = 27,
    /// Since when each member may have deferred writes.
    MemberSyncStates = 28,
    /// Partial revocations of grants, one record per balance that has any.
    PartialRevocations = 29,
    /// The last section, which holds the [`SnapshotCounts`].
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

    /// Returns the human-readable name.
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
            // Policies call a retroactive charge a debt.
            Self::SessionRetroactive => "debts of sessions",
            Self::MemberSyncStates => "standings of members",
            Self::PartialRevocations => "revoked parts of grants",
            Self::End => "end",
        }
    }

    /// Returns the size of a record, or `None` if it varies.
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

/// The numbers of counters, sessions, sections and bytes in a snapshot, as stored in its end
/// section.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SnapshotCounts {
    pub narrow: u64,
    pub cells: u64,
    pub rings: u64,
    pub permit_entries: u64,
    /// Keys stored by Redis clients. This count comes from the section headers, because the end
    /// section lacks it.
    pub redis_keys: u64,
    pub sessions: u64,
    /// Counters and permit entries that changed while the snapshot was written, and are stored with
    /// their earlier values. The counts above include them.
    pub before_images: u64,
    /// Includes the end section.
    pub sections: u64,
    /// The size of the file.
    pub bytes: u64,
}

impl SnapshotCounts {
    /// Returns a lower bound on the bytes of memory that the counters and Redis keys need when
    /// loaded.
    pub const fn min_memory_bytes(&self) -> u64 {
        // Every record needs a slot, and all except narrow counters need extra storage.
        const SLOT: u64 = 40;
        const CELL: u64 = 32;
        const RING: u64 = 184;
        const PERMIT_ENTRY: u64 = 64;
        const REDIS_KEY: u64 = 80;

        self.counters() * SLOT
            + self.cells * CELL
            + self.rings * RING
            + self.permit_entries * PERMIT_ENTRY
            + self.redis_keys * REDIS_KEY
    }

    /// Returns the number of counters, including permit entries and Redis keys.
    pub const fn counters(&self) -> u64 {
        self.narrow + self.cells + self.rings + self.permit_entries + self.redis_keys
    }

    fn add_section(&mut self, kind: SectionKind, is_before_image: bool, records: u64) {
        match kind {
            SectionKind::Narrow => self.narrow += records,
            SectionKind::Cells => self.cells += records,
            SectionKind::Rings => self.rings += records,
            SectionKind::PermitEntries => self.permit_entries += records,
            SectionKind::RedisKeys => self.redis_keys += records,
            SectionKind::Sessions => self.sessions += records,
            _ => {}
        }
        if is_before_image {
            self.before_images += records;
        }
        self.sections += 1;
    }
}

/// The name behind a limit id. Loading looks each limit up by name, because its id in the policy
/// may have changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LimitName {
    /// The id that the snapshot uses.
    pub id: LimitId,
    pub kind: Kind,
    pub api: String,
    pub name: String,
    /// Empty for a bucket.
    pub window: String,
}

/// The location and description of corruption in a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// The section's number and kind, or `None` if the damage is in the file header or makes them
    /// unreadable.
    pub section: Option<(u32, SectionKind)>,
    /// The file offset at which the damaged part begins.
    pub offset: u64,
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

/// The sections that hold the counter table.
pub(super) const COUNTER_KINDS: [SectionKind; 4] =
    [SectionKind::Narrow, SectionKind::Cells, SectionKind::Rings, SectionKind::PermitEntries];
