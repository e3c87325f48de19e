//! A pool of fixed-size items, such as array segments or wide counters, that can return memory to
//! the operating system.
//!
//! A general-purpose allocator suits the table badly. Growing arrays fragment its heap (by a third,
//! in measurements), a slot has room for only a short reference, and lock-free readers may follow a
//! reference that has just been freed. A pool instead hands out numbered *pieces* of one size from
//! zeroed, memory-mapped *blocks*. A freed piece stays readable for as long as the reader stays
//! [pinned](crate::table::Pinned).
//!
//! Pages become resident only when touched, but limits such as `ulimit -d` count whole blocks. A
//! new block therefore adds at most an eighth to a large pool.
//!
//! Checks use one pool-wide free list. Each block also has a free list, which lets a shrinking pool
//! detect empty blocks and fill the lowest blocks first. Shrinking takes four steps:
//!
//! 1. `choose_blocks` decides which blocks to keep. The higher blocks are *surplus*.
//! 2. The owners of pieces in surplus blocks `relocate` those pieces.
//! 3. `close_empty` stops allocation from surplus blocks that have become empty.
//! 4. `unmap_closed` unmaps those blocks, once every thread that was pinned has unpinned.

use alloc::boxed::Box;
use core::ptr;

use crate::sync::{AtomicPtr, AtomicU32, AtomicU64, Ordering, SpinWait};

/// The block size doubles every `1 << STEP_BITS` blocks.
const STEP_BITS: u32 = if cfg!(table_model) { 0 } else { 3 };
const STEPS: u32 = 1 << STEP_BITS;

/// The number of distinct block sizes, enough for more memory than a machine has.
const SIZES: u32 = if cfg!(table_model) { 8 } else { 21 };

const BLOCKS: usize = (SIZES * STEPS) as usize;

/// The value of `Block::allocated` for a block that is waiting to be unmapped.
const CLOSED: u32 = u32::MAX;

/// The maximum number of pieces that one call to `choose_blocks` returns to their blocks.
const PIECES_RETURNED_PER_STEP: usize = 16_384;

/// An item that can be stored in a [`Pool`].
///
/// The `Sync` bound is essential. Threads share pieces by reference, but a pool holds only atomic
/// pointers, so it would be `Sync` for any type.
///
/// # Safety
///
/// All zeros must be a valid value, and the type must not need to be dropped.
pub(super) unsafe trait Piece: Sync {
    /// The number of pieces in the smallest block. Must be a power of two.
    const FIRST_BLOCK: u32;

    /// Creates a new piece. Loom's atomics cannot be created from zeroed memory.
    #[cfg(table_model)]
    fn blank() -> Self;

    /// Returns the word that links the piece into a free list while it is free.
    fn link(&self) -> &AtomicU64;

    /// Resets a freed piece for reuse. May do nothing if users always overwrite the whole piece.
    fn clear(&self);
}

/// An allocator of numbered pieces. A piece belongs to whoever allocated it until it is freed.
pub(super) struct Pool<T: Piece> {
    /// The first piece of each block, or null if the block is not mapped.
    blocks: [AtomicPtr<T>; BLOCKS],
    states: Box<[Block]>,
    /// The lowest block that is likely to have capacity. This is only a hint, so relaxed ordering
    /// is enough.
    first_open: AtomicU32,
    /// The first piece of the surplus blocks. Relaxed ordering is enough: an unnecessary or missed
    /// relocation is harmless.
    shrink_from: AtomicU32,
    /// The sum of `Block::used`.
    used: AtomicU32,
    /// Pieces that are allocated and not yet freed. No check depends on this, so the loom models do
    /// not maintain it.
    in_use: AtomicU32,
    /// The head of the pool-wide free list: a version in the high half, against ABA, and the piece
    /// number plus one in the low half.
    free: AtomicU64,
}

struct Block {
    /// The head of this block's free list, in the same format as `Pool::free`.
    free: AtomicU64,
    /// Pieces handed out at least once since the block was mapped. All later pieces are untouched.
    used: AtomicU32,
    /// Pieces that are in use or on the pool-wide free list, or [`CLOSED`].
    ///
    /// The count is incremented before a piece is taken and decremented after it is returned. At
    /// zero, no thread holds a piece or is about to get one.
    allocated: AtomicU32,
}

/// The steps of shrinking, independent of the type of piece. Only one thread at a time may perform
/// them on a pool.
pub(super) trait Shrinkable {
    /// Keeps enough blocks for the pieces in use, an eighth more, and `spare_bytes`. If that leaves
    /// surplus blocks, also moves some pieces from the pool-wide free list to their blocks.
    fn choose_blocks(&self, spare_bytes: u64);

    /// Returns whether any surplus block is still mapped.
    fn is_shrinking(&self) -> bool;

    /// Closes surplus blocks that are empty, from the highest down. Returns whether it closed any.
    fn close_empty(&self) -> bool;

    /// Unmaps the closed blocks. They are mapped again on demand.
    ///
    /// # Safety
    ///
    /// Every thread that was pinned when the blocks were closed must have unpinned since.
    unsafe fn unmap_closed(&self);
}

impl<T: Piece> Pool<T> {
    const PIECES_MAX: u32 = STEPS * T::FIRST_BLOCK * ((1 << SIZES) - 1);

    pub(super) fn new() -> Self {
        let zero = || AtomicU32::new(0);
        let empty = |_| Block { free: AtomicU64::new(0), used: zero(), allocated: zero() };
        Self {
            blocks: core::array::from_fn(|_| AtomicPtr::new(ptr::null_mut())),
            states: (0..BLOCKS).map(empty).collect(),
            first_open: zero(),
            shrink_from: AtomicU32::new(Self::PIECES_MAX),
            used: zero(),
            in_use: zero(),
            free: AtomicU64::new(0),
        }
    }

    /// Allocates a piece, which is either all zeros or has been through [`Piece::clear`].
    ///
    /// The caller must be pinned, because this may read a piece that another thread has just taken.
    pub(super) fn alloc(&self) -> u32 {
        self.count_in_use(1);
        self.pop(&self.free).unwrap_or_else(|| self.alloc_from_block())
    }

    pub(super) fn free(&self, piece: u32) {
        self.count_in_use(-1);
        self.push(&self.free, piece);
    }

    /// Allocates a piece from the lowest block that has capacity. This reads no other block, so the
    /// caller need not be pinned.
    pub(super) fn alloc_low(&self) -> u32 {
        self.count_in_use(1);
        self.alloc_from_block()
    }

    /// Frees a piece directly to its block, where [`Pool::alloc_low`] can find it.
    pub(super) fn free_to_block(&self, piece: u32) {
        self.count_in_use(-1);
        self.return_to_block(piece);
    }

    /// Returns whether `piece` is in a surplus block.
    #[inline]
    pub(super) fn should_relocate(&self, piece: u32) -> bool {
        piece >= self.shrink_from.load(Ordering::Relaxed)
    }

    /// Moves `piece` to a lower number if its block is surplus, and returns the new number.
    ///
    /// `replace` must copy the contents to the given piece. It returns `false` to cancel the move.
    #[inline]
    pub(super) fn relocate(&self, piece: u32, replace: impl FnOnce(u32) -> bool) -> Option<u32> {
        if !self.should_relocate(piece) {
            return None;
        }

        let lower = self.alloc_low();
        let has_moved = lower < piece && replace(lower);
        self.free_to_block(if has_moved { piece } else { lower });
        has_moved.then_some(lower)
    }

    #[inline]
    fn count_in_use(&self, delta: i32) {
        if !cfg!(table_model) {
            self.in_use.fetch_add(delta as u32, Ordering::Relaxed);
        }
    }

    #[inline(never)]
    fn alloc_from_block(&self) -> u32 {
        let first = self.first_open.load(Ordering::Relaxed);
        let block = (first as usize..BLOCKS)
            .find(|block| Self::try_increment(&self.states[*block].allocated, *block).is_some())
            .expect("memory ends long before the numbers of its pieces do");
        if block as u32 != first {
            let relaxed = Ordering::Relaxed;
            let _ = self.first_open.compare_exchange(first, block as u32, relaxed, relaxed);
        }

        // The increment reserved a piece of this block, either on its free list or untouched. Other
        // threads compete for both, so alternate until one succeeds.
        let state = &self.states[block];
        let mut backoff = SpinWait::new();
        loop {
            if let Some(piece) = self.pop(&state.free) {
                return piece;
            }
            if let Some(index) = Self::try_increment(&state.used, block) {
                self.used.fetch_add(1, Ordering::Relaxed);
                self.ensure_block(block);
                return first_piece::<T>(block) + index;
            }
            backoff.wait();
        }
    }

    /// Increments `count` and returns the previous value, or `None` if the count has reached the
    /// block's size or is [`CLOSED`].
    #[inline]
    fn try_increment(count: &AtomicU32, block: usize) -> Option<u32> {
        let next = |count| (count < block_pieces::<T>(block) as u32).then(|| count + 1);
        // Acquire pairs with the releases in `return_to_block` and `unmap_closed`.
        count.try_update(Ordering::Acquire, Ordering::Relaxed, next).ok()
    }

    fn return_to_block(&self, piece: u32) {
        let (block, _) = locate::<T>(piece);
        self.push(&self.states[block].free, piece);
        // Release pairs with the acquires in `try_increment` and `close_empty`.
        let allocated = self.states[block].allocated.fetch_sub(1, Ordering::Release);
        debug_assert!(
            allocated != 0 && allocated != CLOSED,
            "the block has counted this piece as taken"
        );
        self.first_open.fetch_min(block as u32, Ordering::Relaxed);
    }

    #[inline(always)]
    fn pop(&self, list: &AtomicU64) -> Option<u32> {
        loop {
            // Acquire pairs with `swap_head` in `push`, which publishes the link.
            let head = list.load(Ordering::Acquire);
            let piece = (head as u32).checked_sub(1)?;
            // Another thread may pop this piece and overwrite the link. The head's version has then
            // changed, so the swap fails.
            let link = self.piece(piece).link().load(Ordering::Relaxed) & u64::from(u32::MAX);
            if swap_head(list, head, next_version(head) | link) {
                self.piece(piece).clear();
                return Some(piece);
            }
        }
    }

    #[inline(always)]
    fn push(&self, list: &AtomicU64, piece: u32) {
        loop {
            let head = list.load(Ordering::Relaxed);
            // The release in `swap_head` publishes the link.
            self.piece(piece).link().store(head & u64::from(u32::MAX), Ordering::Relaxed);
            if swap_head(list, head, next_version(head) | u64::from(piece + 1)) {
                return;
            }
        }
    }

    /// Returns a piece. The caller must own the piece, or must have stayed pinned since a time when
    /// the piece was in use or on the pool-wide free list.
    #[inline(always)]
    pub(super) fn piece(&self, piece: u32) -> &T {
        let (block, index) = locate::<T>(piece);
        // Acquire pairs with the compare-and-swap in `ensure_block`.
        let first = self.blocks[block].load(Ordering::Acquire);
        debug_assert!(!first.is_null(), "the block of a piece in use is mapped");
        // SAFETY: The block was mapped before the piece's number was handed out, and `index` is
        // within it. `Piece` guarantees that zeros are valid and that references can be shared. A
        // block never moves, and is unmapped only after all its pieces have been returned and every
        // thread has unpinned since.
        unsafe { &*first.add(index) }
    }

    pub(super) fn bytes(&self) -> u64 {
        u64::from(self.used.load(Ordering::Relaxed)) * size_of::<T>() as u64
    }

    pub(super) fn in_use(&self) -> u64 {
        self.in_use.load(Ordering::Relaxed).into()
    }

    fn ensure_block(&self, block: usize) {
        // Acquire pairs with the compare-and-swap below, so the caller can use the block at once.
        if !self.blocks[block].load(Ordering::Acquire).is_null() {
            return;
        }

        let first = memory::allocate_block::<T>(block_pieces::<T>(block));
        let slot = &self.blocks[block];
        let null = ptr::null_mut();
        // Threads may race to map the block. Release publishes the winner's mapping to `piece`.
        if slot.compare_exchange(null, first, Ordering::AcqRel, Ordering::Acquire).is_err() {
            // SAFETY: Another thread mapped the block first, so this mapping was never shared.
            unsafe { memory::free_block(first, block_pieces::<T>(block)) };
        }
    }
}

impl<T: Piece> Shrinkable for Pool<T> {
    fn choose_blocks(&self, spare_bytes: u64) {
        let target_pieces = self.in_use() + self.in_use() / 8 + spare_bytes / size_of::<T>() as u64;
        let last_piece = target_pieces.clamp(1, Self::PIECES_MAX.into()) as u32 - 1;
        let (last_block, _) = locate::<T>(last_piece);
        let kept = first_piece::<T>(last_block + 1);
        // Checks read this cache line, so avoid needless writes.
        if kept != self.shrink_from.load(Ordering::Relaxed) {
            self.shrink_from.store(kept, Ordering::Relaxed);
        }

        if self.is_shrinking() {
            for _ in 0..PIECES_RETURNED_PER_STEP {
                let Some(piece) = self.pop(&self.free) else { break };
                self.return_to_block(piece);
            }
            // The hint may be too high, if a search skipped a block just before a piece was
            // returned.
            self.first_open.store(0, Ordering::Relaxed);
        }
    }

    fn is_shrinking(&self) -> bool {
        self.used.load(Ordering::Relaxed) > self.shrink_from.load(Ordering::Relaxed)
    }

    fn close_empty(&self) -> bool {
        let (first_released, _) = locate::<T>(self.shrink_from.load(Ordering::Relaxed));

        let mut has_closed = false;
        for state in self.states[first_released..].iter().rev() {
            let is_mapped = state.used.load(Ordering::Relaxed) > 0;
            if !is_mapped {
                continue;
            }
            // Acquire pairs with the release in `return_to_block`.
            let close_result =
                state.allocated.compare_exchange(0, CLOSED, Ordering::Acquire, Ordering::Relaxed);
            if close_result.is_err() {
                break;
            }
            has_closed = true;
        }
        has_closed
    }

    unsafe fn unmap_closed(&self) {
        for (block, state) in self.states.iter().enumerate() {
            if state.allocated.load(Ordering::Relaxed) != CLOSED {
                continue;
            }

            let first = self.blocks[block].swap(ptr::null_mut(), Ordering::Relaxed);
            // SAFETY: Only mapped blocks are closed. All pieces had been returned by then, so no
            // live slot or other free list refers to one, and none has been allocated since. The
            // caller guarantees that threads with older references have unpinned.
            unsafe { memory::free_block(first, block_pieces::<T>(block)) };

            state.free.store(0, Ordering::Relaxed);
            let used = state.used.swap(0, Ordering::Relaxed);
            self.used.fetch_sub(used, Ordering::Relaxed);
            // Reopens the block. Release pairs with the acquire in `try_increment`.
            state.allocated.store(0, Ordering::Release);
            self.first_open.fetch_min(block as u32, Ordering::Relaxed);
        }
    }
}

impl<T: Piece> Drop for Pool<T> {
    fn drop(&mut self) {
        for (block, first) in self.blocks.iter().enumerate() {
            let first = first.load(Ordering::Relaxed);
            if !first.is_null() {
                // SAFETY: The block came from `allocate_block` with this size, and `&mut self`
                // rules out references into it.
                unsafe { memory::free_block(first, block_pieces::<T>(block)) };
            }
        }
    }
}

const fn block_pieces<T: Piece>(block: usize) -> usize {
    (T::FIRST_BLOCK as usize) << (block >> STEP_BITS)
}

const fn first_piece<T: Piece>(block: usize) -> u32 {
    (STEPS + block as u32 % STEPS) * block_pieces::<T>(block) as u32 - STEPS * T::FIRST_BLOCK
}

/// Returns a piece's block and its index within that block.
#[inline]
const fn locate<T: Piece>(piece: u32) -> (usize, usize) {
    // Decode this like a floating-point number: the exponent gives the block size, and the next
    // bits select one of the blocks of that size.
    let number = piece + STEPS * T::FIRST_BLOCK;
    let bits = number.ilog2() - STEP_BITS;
    let block = (bits - T::FIRST_BLOCK.ilog2()) * STEPS + (number >> bits) - STEPS;
    (block as usize, (number & ((1 << bits) - 1)) as usize)
}

fn swap_head(list: &AtomicU64, from: u64, to: u64) -> bool {
    // Release publishes a pushed piece's link and all earlier use of the piece. It pairs with the
    // acquire of the thread that pops the piece.
    list.compare_exchange(from, to, Ordering::AcqRel, Ordering::Relaxed).is_ok()
}

/// Returns a list head with the next version and no piece.
const fn next_version(head: u64) -> u64 {
    ((head >> 32).wrapping_add(1)) << 32
}

/// Zeroed, page-aligned blocks, mapped directly from the kernel. An allocator might retain freed
/// memory, or zero a block by writing to it, which would make the whole block resident.
#[cfg(not(table_model))]
mod memory {
    use alloc::alloc::handle_alloc_error;
    use core::alloc::Layout;
    use core::ptr;

    use rustix::mm::{MapFlags, ProtFlags, mmap_anonymous, munmap};

    use super::Piece;

    /// The size of a huge page. With small pages, random keys miss the TLB, and the page walk takes
    /// longer than loading the slot.
    const HUGE_PAGE_BYTES: usize = 2 << 20;

    /// The granularity of mappings, a multiple of all common page sizes.
    const MAPPING_GRANULARITY: usize = 64 << 10;

    /// Returns a block's layout and the length of its mapping.
    fn layout<T>(pieces: usize) -> (Layout, usize) {
        let layout = Layout::array::<T>(pieces).expect("a block fits the address space");
        (layout, layout.size().next_multiple_of(MAPPING_GRANULARITY))
    }

    /// Maps a zeroed block. Large blocks are aligned for huge pages.
    pub(super) fn allocate_block<T: Piece>(pieces: usize) -> *mut T {
        let (layout, length) = layout::<T>(pieces);
        // Map extra bytes so that the block can be aligned, then trim both ends.
        let spare = if length >= HUGE_PAGE_BYTES { HUGE_PAGE_BYTES } else { 0 };
        let access = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: The kernel chooses the address, so no existing mapping is affected.
        let mapped =
            unsafe { mmap_anonymous(ptr::null_mut(), length + spare, access, MapFlags::PRIVATE) };
        let Ok(mapped) = mapped else { handle_alloc_error(layout) };
        if spare == 0 {
            return mapped.cast();
        }

        let before = mapped.addr().next_multiple_of(HUGE_PAGE_BYTES) - mapped.addr();
        // SAFETY: `before < spare`, so the block and both ends lie within the new mapping, and
        // nothing refers to the ends. The advice does not change the contents. The block is usable
        // even if a call fails, as it does for an empty end or without huge page support.
        unsafe {
            let block = mapped.byte_add(before);
            let _ = munmap(mapped, before);
            let _ = munmap(block.byte_add(length), spare - before);
            #[cfg(target_os = "linux")]
            let _ = rustix::mm::madvise(block, length, rustix::mm::Advice::LinuxHugepage);
            block.cast()
        }
    }

    /// # Safety
    ///
    /// `first` must come from `allocate_block(pieces)`, and the block must not be accessed again.
    pub(super) unsafe fn free_block<T: Piece>(first: *mut T, pieces: usize) {
        let (_, length) = layout::<T>(pieces);
        // SAFETY: `allocate_block` left exactly this range mapped, and the caller guarantees that
        // it is no longer used. A failure only leaks the mapping.
        let _ = unsafe { munmap(first.cast(), length) };
    }
}

#[cfg(table_model)]
mod memory {
    use alloc::boxed::Box;
    use core::ptr;

    use super::Piece;

    pub(super) fn allocate_block<T: Piece>(pieces: usize) -> *mut T {
        let block: Box<[T]> = (0..pieces).map(|_| T::blank()).collect();
        Box::into_raw(block).cast()
    }

    /// # Safety
    ///
    /// `first` must be a block of `pieces` pieces from this module, and must not be accessed again.
    pub(super) unsafe fn free_block<T: Piece>(first: *mut T, pieces: usize) {
        // SAFETY: The caller guarantees that this is a boxed slice of that length that is no longer
        // used.
        drop(unsafe { Box::from_raw(ptr::slice_from_raw_parts_mut(first, pieces)) });
    }
}

#[cfg(all(test, not(table_model)))]
mod tests {
    use alloc::vec::Vec;

    use super::*;

    struct Word(AtomicU64);

    // Safety: an atomic word of zero is valid, and there is nothing to drop.
    unsafe impl Piece for Word {
        const FIRST_BLOCK: u32 = 32;

        fn link(&self) -> &AtomicU64 {
            &self.0
        }

        fn clear(&self) {
            self.0.store(0, Ordering::Relaxed);
        }
    }

    #[test]
    fn pieces_lie_one_after_the_other() {
        let mut first = 0;
        for block in 0..BLOCKS {
            let pieces = block_pieces::<Word>(block);
            assert_eq!(locate::<Word>(first as u32), (block, 0));
            assert_eq!(first_piece::<Word>(block), first as u32);
            assert_eq!(locate::<Word>((first + pieces - 1) as u32), (block, pieces - 1));
            // Regression: each block doubled the pool, which ended a node under `ulimit -d`.
            assert!(pieces <= first / 8 + 32, "block {block}");
            first += pieces;
        }
        assert_eq!(first, Pool::<Word>::PIECES_MAX as usize);
    }

    #[test]
    fn a_large_block_begins_at_a_large_page_and_is_whole() {
        let pieces = 3 << 17;
        let first = memory::allocate_block::<Word>(pieces);
        assert_eq!(first.addr() % (2 << 20), 0);
        // Safety: the block has this many pieces, and is not used after it is freed.
        unsafe {
            assert_eq!((*first.add(pieces - 1)).0.swap(7, Ordering::Relaxed), 0);
            memory::free_block(first, pieces);
        }
    }

    #[test]
    fn a_piece_given_back_is_taken_first_and_is_clear() {
        let pool = Pool::<Word>::new();
        let allocated: Vec<_> = (0..1000).map(|_| pool.alloc()).collect();
        for &piece in &allocated {
            assert_eq!(pool.piece(piece).0.swap(u64::from(piece) + 1, Ordering::Relaxed), 0);
        }
        pool.free(allocated[70]);
        pool.free(allocated[5]);
        assert_eq!((pool.in_use(), pool.bytes()), (998, 8000));
        for expected in [allocated[5], allocated[70], 1000] {
            assert_eq!(pool.alloc(), expected);
            assert_eq!(pool.piece(expected).0.load(Ordering::Relaxed), 0);
        }
        assert_eq!(pool.piece(allocated[999]).0.load(Ordering::Relaxed), 1000);
    }
}
