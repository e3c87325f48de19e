//! Pools: memory for many pieces of one size, such as the segments of slot arrays or the cells of
//! wide counters.
//!
//! Because all pieces have one size, any array can use what another gave back, whatever sizes the
//! arrays have. (When each array was one allocation a quarter larger than the last, a third of the
//! heap became unusable.) A pool allocates blocks of zeroed memory. The operating system provides a
//! page when it is first touched, but limits such as `ulimit -d` count the whole block. So a block
//! adds at most an eighth to a large pool.
//!
//! Checks put pieces on one free list, and take from it first. Each block has a list of its own
//! too. When a pool shrinks (see `shrink`), free pieces go there, so that it can tell which blocks
//! are empty, and fill the first ones before the others.
//!
//! See also [threads in the table].
//!
//! [threads in the table]: crate::table::Pinned

use alloc::boxed::Box;
use core::ptr;

use crate::sync::{AtomicPtr, AtomicU32, AtomicU64, Ordering, SpinWait};

/// After `1 << STEP_BITS` blocks of one size, blocks are twice as large.
const STEP_BITS: u32 = if cfg!(table_model) { 0 } else { 3 };
const STEPS: u32 = 1 << STEP_BITS;

/// How many sizes of blocks there are. They address more than any machine has.
const SIZES: u32 = if cfg!(table_model) { 8 } else { 21 };

const BLOCKS: usize = (SIZES * STEPS) as usize;

/// In [`Block::allocated`]: the block is about to be unmapped.
const CLOSED: u32 = u32::MAX;

/// The most free pieces that return to their blocks in one step.
const RETURNS_MAX: usize = 16_384;

/// A type that a pool can hold. Threads share pieces by reference, so it must be [`Sync`]. The
/// compiler would not notice: a pool is `Sync` whatever it holds, because it has only pointers.
///
/// # Safety
/// All bytes zero must be a valid value, and there must be nothing to drop.
pub(super) unsafe trait Piece: Sync {
    /// How many pieces the first block has. A power of two.
    const FIRST_BLOCK: u32;

    /// A new piece. Loom's atomics cannot be made of zeroes.
    #[cfg(table_model)]
    fn blank() -> Self;

    /// The word that links free pieces.
    fn link(&self) -> &AtomicU64;

    /// Makes a used piece equal to a new one. May do nothing if every user writes all of a piece
    /// first.
    fn clear(&self);
}

/// Hands out *pieces* of memory of one size, which it gets from the system in *blocks*.
///
/// A piece is addressed by its number. It belongs to the thread that took it until it is put back.
pub(super) struct Pool<T: Piece> {
    /// The first piece of each block, or null while the block is not mapped.
    blocks: [AtomicPtr<T>; BLOCKS],
    states: Box<[Block]>,
    /// The blocks before this one are most likely full. Relaxed: it only shortens a search.
    first_open: AtomicU32,
    /// The pieces from this number on are in blocks that the pool gives up. Relaxed: no piece is
    /// harmed if it moves without need, or stays.
    shrink_from: AtomicU32,
    /// The sum of [`Block::used`].
    used: AtomicU32,
    /// How many pieces are in use. The models do not count them: nothing in a check reads this.
    in_use: AtomicU32,
    /// The free list. The low half is the number of the first free piece plus one. The high half
    /// counts the changes: otherwise a head that was taken and put back meanwhile would look
    /// unchanged (the ABA problem).
    free: AtomicU64,
}

/// Which pieces of a block can be taken.
struct Block {
    /// The list of pieces that have returned to the block, encoded like [`Pool::free`].
    free: AtomicU64,
    /// How many pieces were touched since the block was mapped. All pieces after them are new.
    used: AtomicU32,
    /// How many pieces are neither on the block's list nor new, or [`CLOSED`]. A thread counts a
    /// piece before it takes it and uncounts it after its return. So at zero, no thread has or gets
    /// a piece.
    allocated: AtomicU32,
}

/// What `shrink` needs of a pool, whatever it holds. Only one thread at a time may change a pool
/// through this trait.
pub(super) trait Shrinkable {
    /// Chooses the blocks to give up, and if there are any, returns some free pieces to their
    /// blocks.
    fn choose_blocks(&self, spare_bytes: u64);

    /// Whether some of the chosen blocks are still mapped.
    fn is_shrinking(&self) -> bool;

    /// Closes the chosen blocks that are empty, from the last one down. Returns whether there were
    /// any.
    fn close_empty(&self) -> bool;

    /// Gives the closed blocks back to the system. They are mapped again when they are needed.
    ///
    /// # Safety
    /// Each thread that was in the table when a block was closed must have left the table since.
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

    /// Takes a piece: a new one, all zero, or a used one after [`Piece::clear`]. The caller must be
    /// in the table, because this may read a piece that another thread has just taken.
    pub(super) fn alloc(&self) -> u32 {
        self.count_in_use(1);
        self.pop(&self.free).unwrap_or_else(|| self.alloc_from_block())
    }

    /// Puts a piece back. No thread uses it any more.
    pub(super) fn free(&self, piece: u32) {
        self.count_in_use(-1);
        self.push(&self.free, piece);
    }

    /// Takes a piece of the first block that has one. It reads no other block, so the caller need
    /// not be in the table.
    pub(super) fn alloc_low(&self) -> u32 {
        self.count_in_use(1);
        self.alloc_from_block()
    }

    /// Puts a piece back into its block, where [`Pool::alloc_low`] finds it.
    pub(super) fn free_to_block(&self, piece: u32) {
        self.count_in_use(-1);
        self.return_to_block(piece);
    }

    /// Whether a piece is in a block that the pool gives up.
    #[inline]
    pub(super) fn should_relocate(&self, piece: u32) -> bool {
        piece >= self.shrink_from.load(Ordering::Relaxed)
    }

    /// If a piece should move, calls `replace` with a piece that has a lower number. If `replace`
    /// returns `true`, puts the old piece back and returns the new one.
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

    #[inline(always)]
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
            // If this fails, another thread has changed the hint, and its value stays.
            let _ = self.first_open.compare_exchange(first, block as u32, relaxed, relaxed);
        }

        // One piece of the block is reserved for this thread now. It is on the block's list or
        // among the new pieces. Other threads may be faster at either, so try both until one
        // succeeds.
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

    /// Adds one to a count of a block's pieces, and returns the old count. `None`: the count has
    /// reached the size of the block, or the block is closed.
    #[inline]
    fn try_increment(count: &AtomicU32, block: usize) -> Option<u32> {
        let next = |count| (count < block_pieces::<T>(block) as u32).then(|| count + 1);
        // Acquire pairs with the releases in `return_to_block` and `unmap_closed`: the block is
        // seen as they have left it.
        count.fetch_update(Ordering::Acquire, Ordering::Relaxed, next).ok()
    }

    fn return_to_block(&self, piece: u32) {
        let (block, _) = locate::<T>(piece);
        self.push(&self.states[block].free, piece);
        // Release pairs with the acquires in `count_up` and `close_empty`: all use of the
        // piece comes before them.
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
            // Acquire pairs with the release in `push`: the head's link is seen.
            let head = list.load(Ordering::Acquire);
            let piece = (head as u32).checked_sub(1)?;
            // Another thread may take this piece right now and write to this word. Then the list
            // has changed, and the swap below fails.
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
            // Relaxed: the release of the swap below publishes the link.
            self.piece(piece).link().store(head & u64::from(u32::MAX), Ordering::Relaxed);
            if swap_head(list, head, next_version(head) | u64::from(piece + 1)) {
                return;
            }
        }
    }

    /// The piece with this number. The caller has the piece, or has been in the table since a
    /// moment at which the piece was taken or on the pool's free list.
    #[inline(always)]
    pub(super) fn piece(&self, piece: u32) -> &T {
        let (block, index) = locate::<T>(piece);
        // Acquire pairs with the release in `ensure_block`: the block is seen zeroed.
        let first = self.blocks[block].load(Ordering::Acquire);
        debug_assert!(!first.is_null(), "the block of a piece in use is mapped");
        // Safety: `take` allocated the block before it returned the number. The block has
        // `block_pieces` pieces. They are zeroed, which is a valid value by the promise of `Piece`.
        // The block never moves. It is unmapped only after all its pieces have returned to it, and
        // all threads have left the table since. Other threads may have the same reference, because
        // a `Piece` is `Sync`.
        unsafe { &*first.add(index) }
    }

    /// Bytes of all pieces that were touched and are still mapped.
    pub(super) fn bytes(&self) -> u64 {
        u64::from(self.used.load(Ordering::Relaxed)) * size_of::<T>() as u64
    }

    /// How many pieces are taken and not put back.
    pub(super) fn in_use(&self) -> u64 {
        self.in_use.load(Ordering::Relaxed).into()
    }

    /// Allocates a block if it does not exist yet.
    fn ensure_block(&self, block: usize) {
        // Acquire pairs with the release below: the caller may use the block at once.
        if !self.blocks[block].load(Ordering::Acquire).is_null() {
            return;
        }

        let first = memory::allocate_block::<T>(block_pieces::<T>(block));
        let slot = &self.blocks[block];
        let null = ptr::null_mut();
        // Several threads may allocate the block at once. Release publishes the winner's memory to
        // the acquire in `piece`.
        if slot.compare_exchange(null, first, Ordering::AcqRel, Ordering::Acquire).is_err() {
            // Safety: this thread allocated it above, and the failed exchange shows that no other
            // thread has seen it.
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
        // Checks read this cache line, so write to it only if the value changes.
        if kept != self.shrink_from.load(Ordering::Relaxed) {
            self.shrink_from.store(kept, Ordering::Relaxed);
        }

        if self.is_shrinking() {
            for _ in 0..RETURNS_MAX {
                let Some(piece) = self.pop(&self.free) else { break };
                self.return_to_block(piece);
            }
            // A search may have passed a block just before a piece returned to it.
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
            // Safety: a closed block was used, so `ensure_block` has allocated it. When it was
            // closed, all its pieces had returned, so no live slot and no list but its own had
            // their numbers. No thread has got one since. Whoever knew one from before has left the
            // table.
            unsafe { memory::free_block(first, block_pieces::<T>(block)) };

            state.free.store(0, Ordering::Relaxed);
            let used = state.used.swap(0, Ordering::Relaxed);
            self.used.fetch_sub(used, Ordering::Relaxed);
            // Release pairs with the acquire in `count_up`: the block is seen as a new one.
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
                // Safety: `ensure_block` allocated it, and `&mut self` proves that nobody has a
                // reference into it.
                unsafe { memory::free_block(first, block_pieces::<T>(block)) };
            }
        }
    }
}

const fn block_pieces<T: Piece>(block: usize) -> usize {
    (T::FIRST_BLOCK as usize) << (block >> STEP_BITS)
}

/// The number of a block's first piece.
const fn first_piece<T: Piece>(block: usize) -> u32 {
    (STEPS + block as u32 % STEPS) * block_pieces::<T>(block) as u32 - STEPS * T::FIRST_BLOCK
}

/// The block of a piece and its index there.
const fn locate<T: Piece>(piece: u32) -> (usize, usize) {
    // Like a floating-point number: the exponent is the block's size, the next bits its step.
    let number = piece + STEPS * T::FIRST_BLOCK;
    let bits = number.ilog2() - STEP_BITS;
    let block = (bits - T::FIRST_BLOCK.ilog2()) * STEPS + (number >> bits) - STEPS;
    (block as usize, (number & ((1 << bits) - 1)) as usize)
}

fn swap_head(list: &AtomicU64, from: u64, to: u64) -> bool {
    // Release publishes the link of a piece that is put back, and all earlier use of that piece.
    // Acquire lets the thread that takes the piece see both.
    list.compare_exchange(from, to, Ordering::AcqRel, Ordering::Relaxed).is_ok()
}

/// The high half of the free list's next value.
const fn next_version(head: u64) -> u64 {
    ((head >> 32).wrapping_add(1)) << 32
}

/// Blocks of zeroed memory that begin at a page. They come straight from the kernel, and go back to
/// it. An allocator may keep what is freed, or clear used memory, which makes a whole block
/// resident.
#[cfg(not(table_model))]
mod memory {
    use alloc::alloc::handle_alloc_error;
    use core::alloc::Layout;
    use core::ptr;

    use rustix::mm::{MapFlags, ProtFlags, mmap_anonymous, munmap};

    use super::Piece;

    /// The size of a large page. With small pages, the processor's address caches do not reach the
    /// slots of random keys: finding the page then takes longer than loading the slot.
    const LARGE_PAGE: usize = 2 << 20;

    /// A multiple of the size of a small page, on every processor.
    const PAGES: usize = 64 << 10;

    /// The layout of a block, and how many bytes are mapped for it.
    fn layout<T>(pieces: usize) -> (Layout, usize) {
        let layout = Layout::array::<T>(pieces).expect("a block fits the address space");
        (layout, layout.size().next_multiple_of(PAGES))
    }

    pub(super) fn allocate_block<T: Piece>(pieces: usize) -> *mut T {
        let (layout, length) = layout::<T>(pieces);
        // A large block begins at a large page. So map spare bytes to align it, and unmap them at
        // once.
        let spare = if length >= LARGE_PAGE { LARGE_PAGE } else { 0 };
        let access = ProtFlags::READ | ProtFlags::WRITE;
        // Safety: without an address, the kernel chooses memory that nothing else uses.
        let mapped =
            unsafe { mmap_anonymous(ptr::null_mut(), length + spare, access, MapFlags::PRIVATE) };
        let Ok(mapped) = mapped else { handle_alloc_error(layout) };
        if spare == 0 {
            return mapped.cast();
        }

        let before = mapped.addr().next_multiple_of(LARGE_PAGE) - mapped.addr();
        // Safety: `before` is less than `spare`, so the block and both ends are inside the mapping.
        // Nothing refers to the ends. The advice changes no byte. If a call fails, such as for an
        // empty end or on a system without large pages, the block is still usable.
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
    /// `first` must come from [`allocate_block`] with the same number of pieces, and must not be used
    /// again.
    pub(super) unsafe fn free_block<T: Piece>(first: *mut T, pieces: usize) {
        let (_, length) = layout::<T>(pieces);
        // Safety: `allocate` has left exactly these bytes mapped. If the call fails, they only stay
        // mapped.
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
    /// `first` must come from [`allocate_block`] with the same number of pieces, and must not be used
    /// again.
    pub(super) unsafe fn free_block<T: Piece>(first: *mut T, pieces: usize) {
        // Safety: the caller promises what `Box::from_raw` needs.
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
        // Safety: the block has so many pieces, and is not used after it is freed.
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
