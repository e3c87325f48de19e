//! Array sizes, load factors, and the mapping from a key's hash to its shard and home slot.
//!
//! Each shard has an array of 32-byte [slots](super::slot::Slot), allocated in
//! [segments](super::segment). A slot is *live* while it holds a counter. It stays *claimed* after
//! the counter is removed, until the shard moves to a new array.
//!
//! A search probes linearly from the key's *home slot*, so the cache lines that it reads are
//! adjacent and can be prefetched together. The home slot is the hash scaled to the array's size.
//! Sizes therefore need not be powers of two, and a resize that reads the old array in order also
//! writes the new one in order.

/// The initial size of the first shard. The last shard starts up to a quarter larger, so this is
/// 512 / 1.25, which lets both fit in one segment.
pub(super) const SLOTS_MIN: u32 = 409;

#[cfg(not(any(test, table_model)))]
const _: () = assert!(SLOTS_MIN + SLOTS_MIN / 4 <= super::segment::SEGMENT_SLOTS as u32);

/// Returns whether an array has reached the maximum load factor of 80%.
pub(super) const fn is_full(claimed: u32, slots: u32) -> bool {
    claimed as u64 * 5 >= slots as u64 * 4
}

/// Returns the size of a replacement array, which `live` keys fill to at most two thirds.
///
/// Sizes grow from `initial_slots` in steps of 25%, so growth takes the load factor from 0.8 to
/// 0.64 if all claimed slots are live. In that range a successful search reads 1.9 to 3 slots on
/// average (Knuth, The Art of Computer Programming 6.4), and a counter takes 40 to 50 bytes.
///
/// Because the shards' sizes are staggered, the calculated average is 44.6 bytes at any table size.
/// Whole segments and resizes in progress raise it to 47 bytes at ten million keys
/// (`cargo bench --bench memory`).
pub(super) const fn slots_after_move(live: u32, initial_slots: u32) -> u32 {
    let mut slots = initial_slots as u64;
    while slots * 2 < live as u64 * 3 {
        slots += slots / 4;
    }
    if slots > u32::MAX as u64 { u32::MAX } else { slots as u32 }
}

/// Returns the smallest of the shard's array sizes that holds `keys` without being [full](is_full).
pub(super) const fn slots_to_load(keys: u32, initial_slots: u32) -> u32 {
    let mut slots = initial_slots as u64;
    while slots * 4 <= keys as u64 * 5 {
        slots += slots / 4;
    }
    if slots > u32::MAX as u64 { u32::MAX } else { slots as u32 }
}

/// Returns whether an array is empty enough to be replaced by a smaller one.
pub(super) const fn is_sparse(live: u32, slots: u32, initial_slots: u32) -> bool {
    slots > initial_slots * 2 && (live as u64) * 5 < slots as u64
}

/// Returns the index at which probing starts, from the hash bits below those that select the shard.
#[inline]
pub(super) const fn home(hash_high: u64, slots: u32, shard_bits: u32) -> usize {
    let spread = (hash_high << shard_bits) >> 32;
    ((spread * slots as u64) >> 32) as usize
}

#[inline]
pub(super) const fn shard(hash_high: u64, shard_bits: u32) -> usize {
    // Two shifts, because `shard_bits` may be 0.
    (hash_high >> 1 >> (63 - shard_bits)) as usize
}

/// Returns the initial size of shard `index`. Sizes are staggered over a factor of 1.25, so that
/// the shards do not all grow at once.
///
/// Small shards still grow together, because their sizes are rounded up to whole segments: 409 and
/// 511 both become 512. See [`round_to_segments`](super::segment::round_to_segments).
pub(super) const fn initial_slots(index: usize, shards: usize, slots_min: u32) -> u32 {
    slots_min + (slots_min as usize * index / (shards * 4)) as u32
}
