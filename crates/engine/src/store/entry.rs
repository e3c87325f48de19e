//! A Redis key with its value, in memory and as encoded in snapshots and the log.
//!
//! A value is stored as packed [`Items`], unless it is a legacy value from data format 3.

use alloc::boxed::Box;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::codec::{ByteReader, ByteWriter};
use crate::time::{Nanos, Timestamp};

use super::call::{ClearId, KeyLabel};
use super::items::{Items, RUN_BYTES_MAX, unpack};
use super::legacy::format_3::{self, LegacyValue};
use super::{DATABASES, NEVER, PROJECTS_MAX, millis};

/// The overhead of an entry beyond its head: a slot in a page, plus allocator overhead.
const ENTRY_BYTES: usize = 72;

/// The size of a head's fixed part: one byte each for the kind, project, database and label length,
/// and two for the name length.
const FIXED_BYTES: usize = 6;

/// The Redis type of a value. `crates/redis/src/commands` defines how each type orders its items.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueKind {
    /// A single item.
    String = 4,
    /// A list, whose items may repeat.
    List = 5,
    /// One item per member.
    Set = 6,
    /// A hash with few fields.
    Hash = 7,
    /// A hash that has had many fields at some point.
    LargeHash = 8,
    /// A sorted set with few members.
    SortedSet = 9,
    /// A sorted set that has had many members at some point.
    LargeSortedSet = 10,
}

impl ValueKind {
    /// All kinds, in numeric order. Lower numbers identify a [`LegacyValue`].
    pub const ALL: [Self; 7] = {
        use ValueKind::*;
        [String, List, Set, Hash, LargeHash, SortedSet, LargeSortedSet]
    };

    fn from_number(number: u8) -> Option<Self> {
        Self::ALL.get(usize::from(number.checked_sub(Self::String as u8)?)).copied()
    }
}

/// A key's value in mutable form.
#[derive(Clone, Debug)]
pub struct Value {
    pub kind: ValueKind,
    pub items: Items,
    /// The last millisecond of cluster time at which the key is live, or [`NEVER`].
    pub expires_at: i64,
    pub label: KeyLabel,
}

/// One key with its value. Most entries need a single allocation.
#[derive(Clone, Debug)]
pub struct StoreEntry {
    body: Body,
    pub(super) expires_at: i64,
    /// The bits of the name's hash by which a page is sorted. Set by the store.
    pub(super) order: u32,
    /// The latest clear when this key was last written or swept. Only later clears can delete the
    /// key. Not saved in snapshots.
    pub(super) last_clear: ClearId,
}

const _: () = assert!(size_of::<StoreEntry>() <= 32);

/// The bytes of an entry. Both variants have a *head*, which consists of `FIXED_BYTES`, the label's
/// numbers, the name, and the packed items if they are small.
#[derive(Clone, Debug)]
enum Body {
    Short(Box<[u8]>),
    Long(Arc<LongBody>),
}

#[derive(Clone, Debug)]
struct LongBody {
    head: Box<[u8]>,
    value: OutOfLineValue,
}

/// The variable-length parts of a head.
struct HeadParts<'a> {
    label: &'a [u8],
    name: &'a [u8],
    /// The packed items. Empty for a long body.
    packed: &'a [u8],
}

/// A value that is stored outside the head.
#[derive(Clone, Debug)]
enum OutOfLineValue {
    Items(Items),
    Legacy(LegacyValue),
}

impl StoreEntry {
    /// Creates an entry. The head is assembled in `scratch` to save allocations.
    pub fn new(database: u8, name: &[u8], value: Value, scratch: &mut Vec<u8>) -> Self {
        let Value { kind, items, expires_at, label } = value;
        begin_head(scratch, kind as u8, database, label, name);

        let rest = if items.size() <= RUN_BYTES_MAX {
            items.pack_all(scratch);
            None
        } else {
            Some(OutOfLineValue::Items(items.into_shared()))
        };
        Self::from_parts(scratch, rest, expires_at)
    }

    /// Creates an entry with a value in data format 3, which has no kind and is always in
    /// database 0.
    pub(super) fn from_legacy(
        name: &[u8],
        value: LegacyValue,
        expires_at: i64,
        label: KeyLabel,
    ) -> Self {
        let mut head = Vec::new();
        begin_head(&mut head, 0, 0, label, name);
        Self::from_parts(&head, Some(OutOfLineValue::Legacy(value)), expires_at)
    }

    fn from_parts(head: &[u8], value: Option<OutOfLineValue>, expires_at: i64) -> Self {
        let body = match value {
            None => Body::Short(head.into()),
            Some(value) => Body::Long(Arc::new(LongBody { head: head.into(), value })),
        };
        Self { body, expires_at, order: 0, last_clear: ClearId::default() }
    }

    fn head(&self) -> &[u8] {
        match &self.body {
            Body::Short(head) => head,
            Body::Long(long) => &long.head,
        }
    }

    fn out_of_line(&self) -> Option<&OutOfLineValue> {
        if let Body::Long(long) = &self.body { Some(&long.value) } else { None }
    }

    fn parts(&self) -> HeadParts<'_> {
        let head = self.head();
        let (label, rest) = head[FIXED_BYTES..].split_at(head[3].into());
        let name_length = u16::from_le_bytes([head[4], head[5]]);
        let (name, packed) = rest.split_at(name_length.into());
        HeadParts { label, name, packed }
    }

    pub fn name(&self) -> &[u8] {
        self.parts().name
    }

    pub fn database(&self) -> u8 {
        self.head()[2]
    }

    /// Returns the project whose script last changed the key, or 0.
    pub fn project(&self) -> u8 {
        self.head()[1]
    }

    pub fn label(&self) -> KeyLabel {
        let mut numbers = self.parts().label;
        let mut next = || numbers.read_u64();
        KeyLabel { project: self.project(), quota: next(), used: next() }
    }

    /// Returns the last millisecond of cluster time at which the key is live, or [`NEVER`].
    pub fn expires_at(&self) -> i64 {
        self.expires_at
    }

    /// Returns a mutable copy of the value. A long value shares its items with the entry.
    ///
    /// # Errors
    ///
    /// Returns the legacy value if the entry is in data format 3 and must be converted.
    pub fn value(&self) -> Result<Value, &LegacyValue> {
        let items = match self.out_of_line() {
            Some(OutOfLineValue::Legacy(old)) => return Err(old),
            Some(OutOfLineValue::Items(items)) => items.clone(),
            None => Items::from_packed(self.parts().packed).unwrap_or_default(),
        };
        let kind = ValueKind::from_number(self.head()[0]).unwrap_or(ValueKind::String);

        // Only a list can have long repetitions of one item. In any other kind they mean
        // corruption, on which commands would effectively never finish.
        let is_sound = kind == ValueKind::List || items.len() <= items.size();
        let items = if is_sound { items } else { Items::default() };
        Ok(Value { kind, items, expires_at: self.expires_at, label: self.label() })
    }

    /// Returns the legacy value. Unlike a clone, the result can be modified without copying.
    pub(super) fn into_legacy(self) -> Option<LegacyValue> {
        let Body::Long(long) = self.body else { return None };
        if let OutOfLineValue::Legacy(old) = Arc::unwrap_or_clone(long).value {
            Some(old)
        } else {
            None
        }
    }

    /// Returns whether the items are stored in the head, which makes the entry cheap to copy.
    pub fn is_short(&self) -> bool {
        self.out_of_line().is_none()
    }

    /// Returns the first item, which for a string is the whole value.
    pub fn text(&self) -> &[u8] {
        let first = match self.out_of_line() {
            Some(OutOfLineValue::Items(items)) => items.get(0),
            _ => unpack(&mut self.parts().packed).map(|(item, _)| item),
        };
        first.unwrap_or_default()
    }

    /// Returns the quota, if a script has passed one.
    pub fn quota(&self) -> Option<u64> {
        self.label().quota
    }

    /// Returns the units used: a string's numeric value, or the size of a list or set. For a known
    /// script's bucket, the result is as of its last request.
    pub fn used(&self, now: Timestamp) -> u64 {
        if let Some(used) = self.label().used {
            return used;
        }
        let Value { kind, items, .. } = match self.value() {
            Ok(value) => value,
            Err(old) => return old.used(self.quota(), now),
        };

        match kind {
            ValueKind::String => parse(self.text()).unwrap_or(0),
            // A moving window stores times in seconds, and expires when its first (newest) item
            // leaves the window.
            ValueKind::List if self.quota().is_some() => {
                let millis_left = self.expires_at.saturating_sub(millis(now)) as f64;
                let start =
                    parse::<f64>(self.text()).map(|newest| newest - (millis_left + 0.5) / 1e3);
                items.partition_point(0..items.len(), |time| parse::<f64>(time) >= start) as u64
            }
            ValueKind::Hash | ValueKind::LargeHash => 0,
            // Each member has two items.
            ValueKind::LargeSortedSet => items.len() as u64 / 2,
            ValueKind::List | ValueKind::Set | ValueKind::SortedSet => items.len() as u64,
        }
    }

    /// Returns the time to live, or `None` if the key does not expire.
    pub fn expires_after(&self, now: Timestamp) -> Option<Nanos> {
        let left = u64::try_from(self.expires_at.saturating_sub(millis(now))).unwrap_or_default();
        (self.expires_at != NEVER).then(|| Nanos::new(left.saturating_mul(1_000_000)))
    }

    /// Returns whether the key has not expired. As in Redis, a key is live throughout its last
    /// millisecond.
    pub fn is_live(&self, now: Timestamp) -> bool {
        self.expires_at >= millis(now)
    }

    /// Returns an estimate of the entry's memory usage.
    pub fn bytes(&self) -> u64 {
        let beside = match self.out_of_line() {
            None => 0,
            Some(OutOfLineValue::Items(items)) => ENTRY_BYTES + items.size() + items.size() / 2,
            Some(OutOfLineValue::Legacy(old)) => return old.bytes(self.name()),
        };
        (ENTRY_BYTES + self.head().len() + beside) as u64
    }

    pub fn encode(&self, out: &mut Vec<u8>) {
        let HeadParts { name, packed, .. } = self.parts();
        let items = match self.out_of_line() {
            Some(OutOfLineValue::Legacy(old)) => {
                return format_3::encode(out, name, old, self.expires_at, self.label());
            }
            Some(OutOfLineValue::Items(items)) => Some(items),
            None => None,
        };

        self.encode_header(out);
        out.write_u32(items.map_or(packed.len(), Items::size) as u32);
        out.extend_from_slice(packed);
        if let Some(items) = items {
            items.pack_all(out);
        }
    }

    /// Appends everything except the items.
    pub(super) fn encode_header(&self, out: &mut Vec<u8>) {
        let HeadParts { label, name, .. } = self.parts();
        out.extend_from_slice(&self.head()[..4]);
        out.extend_from_slice(label);
        out.write_short_bytes(name);
        out.write_i64(self.expires_at);
    }

    /// Consumes one entry from the front of `bytes`. Returns `None` if it is malformed.
    pub fn decode(bytes: &mut &[u8]) -> Option<Self> {
        if *bytes.first()? < ValueKind::String as u8 {
            let (name, old, expires_at, label) = format_3::decode(bytes)?;
            return Some(Self::from_legacy(name, old, expires_at, label));
        }

        let (database, name, value) = decode_header(bytes)?;
        let items = Items::from_packed(bytes.read_bytes()?)?;
        Some(Self::new(database, name, Value { items, ..value }, &mut Vec::new()))
    }
}

/// Decodes the output of [`StoreEntry::encode_header`] into the database, the name and a value
/// without items.
pub(super) fn decode_header<'a>(bytes: &mut &'a [u8]) -> Option<(u8, &'a [u8], Value)> {
    let [kind, project, database, length] = bytes.read_array()?;
    let mut numbers = bytes.split_off(..usize::from(length))?;
    let mut next = || numbers.read_u64();
    let kind = ValueKind::from_number(kind)?;
    let label = KeyLabel { project, quota: next(), used: next() };
    let name = bytes.read_short_bytes()?;
    let expires_at = bytes.read_i64()?;

    let is_valid =
        numbers.is_empty() && usize::from(project) < PROJECTS_MAX && database <= DATABASES;
    is_valid.then(|| (database, name, Value { kind, items: Items::default(), expires_at, label }))
}

fn parse<T: core::str::FromStr>(item: &[u8]) -> Option<T> {
    core::str::from_utf8(item).ok()?.parse().ok()
}

/// Overwrites `head` with everything in a head except the items.
fn begin_head(head: &mut Vec<u8>, kind: u8, database: u8, label: KeyLabel, name: &[u8]) {
    // The used units are stored only if there is a quota.
    let numbers = [label.quota, label.used].into_iter().map_while(|number| number);

    head.clear();
    // The casts are lossless: a label has at most 16 bytes, and `NAME_BYTES_MAX` fits in a `u16`.
    head.extend([kind, label.project, database, 8 * numbers.clone().count() as u8]);
    head.write_u16(name.len() as u16);
    for number in numbers {
        head.write_u64(number);
    }
    head.extend_from_slice(name);
}
