//! Where in an array a key is searched, and how full an array may be.
//!
//! The table is divided into shards. Each has an array of [slots](super::slot::Slot) of 32 bytes,
//! one for each counter, which is allocated in [segments](super::segment) of 512 slots. A slot is
//! *live* while it has a counter. It stays *claimed* after that counter is removed, until the shard
//! moves to a new array.
//!
//! Linear probing from a home slot: the next slot is in the same cache line or in the next one, and
//! the lines that most searches read can be prefetched together. The home slot is the key's hash,
//! scaled to the number of slots. So any number of slots works, not only powers of two, and a walk
//! over an old array visits the new one in order too.

/// How many slots the first array of the first shard has at least. The last shard begins with a
/// quarter more. Both fit one segment, because this is 512 / 1.25, rounded down.
pub(super) const SLOTS_MIN: u32 = 409;

#[cfg(not(any(test, table_model)))]
const _: () = assert!(SLOTS_MIN + SLOTS_MIN / 4 <= super::segment::SEGMENT_SLOTS as u32);

/// A shard grows when four in five of its slots are claimed.
pub(super) const fn is_full(claimed: u32, slots: u32) -> bool {
    claimed as u64 * 5 >= slots as u64 * 4
}

/// How many slots a new array gets for `live` counters, in a shard that began with
/// `slots_at_first`. Each shard has its own ladder of sizes, each a quarter above the one before.
/// The result is the smallest of them at which at most two in three slots are live.
///
/// A shard whose claimed slots are all live thus goes from a load of 0.8 to one of 0.64. At these
/// loads a search for an existing key reads 1.9 to 3 slots on average (Knuth, The Art of Computer
/// Programming 6.4), and a counter takes 40 to 50 bytes (32 / 0.8 to 32 / 0.64). Shards begin at
/// different sizes and keep to their own ladders. Over all shards this makes 44.6 bytes at any size
/// of the table, by calculation. Whole segments, and the two arrays of a shard that grows, make it
/// 47 at ten million (`cargo bench --bench memory`).
pub(super) const fn slots_after_move(live: u32, slots_at_first: u32) -> u32 {
    let mut slots = slots_at_first as u64;
    while slots * 2 < live as u64 * 3 {
        slots += slots / 4;
    }
    if slots > u32::MAX as u64 { u32::MAX } else { slots as u32 }
}

/// How many slots a shard needs so that `keys` counters can be loaded into it: the smallest size of
/// its ladder at which it is not [full](is_full) with them.
pub(super) const fn slots_to_load(keys: u32, slots_at_first: u32) -> u32 {
    let mut slots = slots_at_first as u64;
    while slots * 4 <= keys as u64 * 5 {
        slots += slots / 4;
    }
    if slots > u32::MAX as u64 { u32::MAX } else { slots as u32 }
}

/// Whether an array has far more slots than its live counters need, so that a smaller one should
/// replace it.
pub(super) const fn is_sparse(live: u32, slots: u32, slots_at_first: u32) -> bool {
    slots > slots_at_first * 2 && (live as u64) * 5 < slots as u64
}

/// The slot at which the search for a key begins.
#[inline]
pub(super) const fn home(hash_high: u64, slots: u32, shard_bits: u32) -> usize {
    // The bits below those that chose the shard, scaled from 2^32 to the number of slots.
    let spread = (hash_high << shard_bits) >> 32;
    ((spread * slots as u64) >> 32) as usize
}

/// Which of `1 << shard_bits` shards has the key.
#[inline]
pub(super) const fn shard(hash_high: u64, shard_bits: u32) -> usize {
    if shard_bits == 0 { 0 } else { (hash_high >> (64 - shard_bits)) as usize }
}

/// How many slots shard number `index` begins with. The sizes are spread over a factor of 1.25, so
/// that shards grow one after the other and not all at once.
///
/// Small shards do grow together, because their sizes are rounded up to whole segments: 409 and 511
/// both become 512. From eight segments on, [`round_to_segments`](super::segment::round_to_segments) rounds
/// both up and down.
pub(super) const fn initial_slots(index: usize, shards: usize, slots_min: u32) -> u32 {
    slots_min + (slots_min as usize * index / (shards * 4)) as u32
}
