//! What a key of the [store] holds, as a value and as bytes. Snapshots and the log contain these
//! bytes.
//!
//! A value is stored as packed [items](super::Items). An *old* value is one of
//! `legacy/format_3.rs`.
//!
//! [store]: crate::store

use alloc::boxed::Box;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::time::{Nanos, Timestamp};

use super::call::{ClearId, KeyLabel};
use super::framing::{put_name, read_array, read_bytes, read_name};
use super::items::{Items, RUN_BYTES_MAX, unpack};
use super::legacy::format_3::{self, LegacyValue};
use super::{DATABASES, NEVER, PROJECTS_MAX, millis};

/// The bytes that an entry takes besides its head: its slot in a page, and what an allocation adds.
const ENTRY_BYTES: usize = 72;

/// The bytes of a head before its label: kind, project, database, the label's length, and the
/// name's.
const FIXED_BYTES: usize = 6;

/// What the items of a value mean. `crates/redis/src/commands` says how each kind orders them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueKind {
    /// A string, which is a single item.
    String = 4,
    /// A list, whose items may repeat.
    List = 5,
    /// A set, with an item for each member.
    Set = 6,
    /// A hash with few fields.
    Hash = 7,
    /// A hash that has had many fields.
    LargeHash = 8,
    /// A sorted set with few members.
    SortedSet = 9,
    /// A sorted set that has had many members.
    LargeSortedSet = 10,
}

impl ValueKind {
    /// All kinds. Lower numbers are those of an [`LegacyValue`].
    pub const ALL: [Self; 7] = {
        use ValueKind::*;
        [String, List, Set, Hash, LargeHash, SortedSet, LargeSortedSet]
    };

    fn from_number(number: u8) -> Option<Self> {
        Self::ALL.get(usize::from(number.checked_sub(Self::String as u8)?)).copied()
    }
}

/// The value of a key, in the form in which it is changed.
#[derive(Clone, Debug)]
pub struct Value {
    /// What the items mean.
    pub kind: ValueKind,
    /// The content, as a sequence of byte strings.
    pub items: Items,
    /// Its last millisecond of cluster time, or [`NEVER`].
    pub expires_at: i64,
    /// What operators are told.
    pub label: KeyLabel,
}

/// One key of the store. Most take a single allocation.
#[derive(Clone, Debug)]
pub struct StoreEntry {
    body: Body,
    pub(super) expires_at: i64,
    /// The bits of its name's hash by which its page is sorted. The store sets them.
    pub(super) order: u32,
    /// The latest clear that has left this key. Only later clears can have deleted it. Snapshots do
    /// not have this.
    pub(super) last_clear: ClearId,
}

const _: () = assert!(size_of::<StoreEntry>() <= 32);

/// The bytes of an entry. Both forms have a *head*: [`FIXED_BYTES`], the label's numbers, the name,
/// and the packed items if they are few.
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

/// The parts of a head that follow its [`FIXED_BYTES`].
struct HeadParts<'a> {
    /// The label's numbers.
    label: &'a [u8],
    name: &'a [u8],
    /// The packed items. A long body has none here.
    packed: &'a [u8],
}

/// A value that is kept outside the head.
#[derive(Clone, Debug)]
enum OutOfLineValue {
    Items(Items),
    Legacy(LegacyValue),
}

impl StoreEntry {
    /// A key with a value. The head is put together in `scratch`, which saves allocations.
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

    /// A key with a value of data format 3. It has no kind, and is in database 0.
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

    /// The name that the client gave it.
    pub fn name(&self) -> &[u8] {
        self.parts().name
    }

    /// The number of its database.
    pub fn database(&self) -> u8 {
        self.head()[2]
    }

    /// The project whose script changed it last, or 0.
    pub fn project(&self) -> u8 {
        self.head()[1]
    }

    /// What operators are told.
    pub fn label(&self) -> KeyLabel {
        let mut numbers = self.parts().label;
        let mut next = || read_array(&mut numbers).map(u64::from_le_bytes);
        KeyLabel { project: self.project(), quota: next(), used: next() }
    }

    /// Its last millisecond of cluster time, or [`NEVER`].
    pub fn expires_at(&self) -> i64 {
        self.expires_at
    }

    /// A copy of its value that can be changed. Long values share their items with the entry.
    ///
    /// # Errors
    /// It has the form of data format 3, and must be converted.
    pub fn value(&self) -> Result<Value, &LegacyValue> {
        let items = match self.out_of_line() {
            Some(OutOfLineValue::Legacy(old)) => return Err(old),
            Some(OutOfLineValue::Items(items)) => items.clone(),
            None => Items::from_packed(self.parts().packed).unwrap_or_default(),
        };
        let kind = ValueKind::from_number(self.head()[0]).unwrap_or(ValueKind::String);

        // Only a list can have long rows of equal items. Commands would never end on such damage.
        let is_sound = kind == ValueKind::List || items.len() <= items.size();
        let items = if is_sound { items } else { Items::default() };
        Ok(Value { kind, items, expires_at: self.expires_at, label: self.label() })
    }

    /// Whether it has the form of data format 3.
    pub fn is_legacy(&self) -> bool {
        matches!(self.out_of_line(), Some(OutOfLineValue::Legacy(_)))
    }

    /// Its old value. Unlike a clone of it, this can be changed without a copy.
    pub(super) fn into_legacy(self) -> Option<LegacyValue> {
        let Body::Long(long) = self.body else { return None };
        if let OutOfLineValue::Legacy(old) = Arc::unwrap_or_clone(long).value {
            Some(old)
        } else {
            None
        }
    }

    /// Whether its items are a part of its head, so that it is cheap to copy.
    pub fn is_short(&self) -> bool {
        self.out_of_line().is_none()
    }

    /// Its first item, which is all that a string has.
    pub fn text(&self) -> &[u8] {
        let first = match self.out_of_line() {
            Some(OutOfLineValue::Items(items)) => items.get(0),
            _ => unpack(&mut self.parts().packed).map(|(item, _)| item),
        };
        first.unwrap_or_default()
    }

    /// Its quota, if a script has passed one.
    pub fn quota(&self) -> Option<u64> {
        self.label().quota
    }

    /// The units that it has used: a string's number, or the members of a list or a set. Buckets of
    /// known scripts show them as of their last request.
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
            // A moving window has times in seconds, and expires when the first leaves it.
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

    /// The time until it expires. `None` if it has no expiry.
    pub fn expires_after(&self, now: Timestamp) -> Option<Nanos> {
        let left = u64::try_from(self.expires_at.saturating_sub(millis(now))).unwrap_or_default();
        (self.expires_at != NEVER).then(|| Nanos::new(left.saturating_mul(1_000_000)))
    }

    /// Whether it has not expired. As in Redis, it lives through its last millisecond.
    pub fn is_live(&self, now: Timestamp) -> bool {
        self.expires_at >= millis(now)
    }

    /// An estimate of the memory that the entry takes.
    pub fn bytes(&self) -> u64 {
        let beside = match self.out_of_line() {
            None => 0,
            Some(OutOfLineValue::Items(items)) => ENTRY_BYTES + items.size() + items.size() / 2,
            Some(OutOfLineValue::Legacy(old)) => return old.bytes(self.name()),
        };
        (ENTRY_BYTES + self.head().len() + beside) as u64
    }

    /// Appends the entry's bytes.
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
        out.extend((items.map_or(packed.len(), Items::size) as u32).to_le_bytes());
        out.extend_from_slice(packed);
        if let Some(items) = items {
            items.pack_all(out);
        }
    }

    /// Appends all but the items.
    pub(super) fn encode_header(&self, out: &mut Vec<u8>) {
        let HeadParts { label, name, .. } = self.parts();
        out.extend_from_slice(&self.head()[..4]);
        out.extend_from_slice(label);
        put_name(out, name);
        out.extend(self.expires_at.to_le_bytes());
    }

    /// Takes an entry from the front of `bytes`. `None`: they do not begin with a valid one.
    pub fn decode(bytes: &mut &[u8]) -> Option<Self> {
        if *bytes.first()? < ValueKind::String as u8 {
            let (name, old, expires_at, label) = format_3::decode(bytes)?;
            return Some(Self::from_legacy(name, old, expires_at, label));
        }

        let (database, name, value) = decode_header(bytes)?;
        let items = Items::from_packed(read_bytes(bytes)?)?;
        Some(Self::new(database, name, Value { items, ..value }, &mut Vec::new()))
    }
}

/// The reverse of [`StoreEntry::encode_header`]: the database, the name, and a value without items.
pub(super) fn decode_header<'a>(bytes: &mut &'a [u8]) -> Option<(u8, &'a [u8], Value)> {
    let [kind, project, database, length] = read_array(bytes)?;
    let mut numbers = bytes.split_off(..usize::from(length))?;
    let mut next = || read_array(&mut numbers).map(u64::from_le_bytes);
    let kind = ValueKind::from_number(kind)?;
    let label = KeyLabel { project, quota: next(), used: next() };
    let name = read_name(bytes)?;
    let expires_at = i64::from_le_bytes(read_array(bytes)?);

    let is_valid =
        numbers.is_empty() && usize::from(project) < PROJECTS_MAX && database <= DATABASES;
    is_valid.then(|| (database, name, Value { kind, items: Items::default(), expires_at, label }))
}

/// Reads an item as a decimal number.
fn parse<T: core::str::FromStr>(item: &[u8]) -> Option<T> {
    core::str::from_utf8(item).ok()?.parse().ok()
}

/// Overwrites `head` with all of a head but its items.
fn begin_head(head: &mut Vec<u8>, kind: u8, database: u8, label: KeyLabel, name: &[u8]) {
    // The used units are stored only after a quota.
    let numbers = [label.quota, label.used].into_iter().map_while(|number| number);

    head.clear();
    // There are at most two numbers of 8 bytes each, and `NAME_BYTES_MAX` fits a `u16`.
    head.extend([kind, label.project, database, 8 * numbers.clone().count() as u8]);
    head.extend((name.len() as u16).to_le_bytes());
    for number in numbers {
        head.extend(number.to_le_bytes());
    }
    head.extend_from_slice(name);
}
