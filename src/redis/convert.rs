//! Converts a key of data format 3 to what its limiter's Lua would have stored.

use crate::engine::store::frozen::OldValue;
use crate::engine::store::{Items, Kind, StoreEntry};
use crate::engine::time::Now;

/// The new form of a key. It keeps its expiry, its project and its quota.
pub(super) struct Converted {
    pub(super) kind: Kind,
    pub(super) items: Items,
    /// The units that it has used, unless its value is that number.
    pub(super) used: Option<u64>,
    /// The name and the item of another string, which has a part of the old value.
    pub(super) beside: Option<(Vec<u8>, Items)>,
}

pub(super) fn convert(_entry: &StoreEntry, old: &OldValue, _now: Now) -> Converted {
    let mut items = Items::default();
    if let OldValue::Number(number) = old {
        items.splice(0..0, [number.to_string().as_bytes()]);
    }
    Converted { kind: Kind::String, items, used: None, beside: None }
}
