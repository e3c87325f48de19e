//! Pools: memory for many pieces of one size, such as the segments of slot arrays or the cells of
//! wide counters.
//!
//! Because all pieces have one size, any array can use what another gave back, whatever sizes the
//! arrays have. (When each array was one allocation a quarter larger than the last, a third of the
//! heap became unusable.) A pool allocates blocks of zeroed memory. The operating system provides a
//! page when it is first touched, but limits such as `ulimit -d` count the whole block. So a block
//! adds at most an eighth to a large pool. Blocks are freed when the pool is dropped.

use core::ptr;

use crate::sync::{AtomicPtr, AtomicU32, AtomicU64, Ordering};

/// After `1 << STEP_BITS` blocks of one size, blocks are twice as large.
const STEP_BITS: u32 = if cfg!(table_model) { 0 } else { 3 };
const STEPS: u32 = 1 << STEP_BITS;

/// How many sizes of blocks there are. They address more than any machine has.
const SIZES: u32 = 21;

const BLOCKS: usize = (SIZES * STEPS) as usize;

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

/// Pieces addressed by number. A piece belongs to the thread that took it until it is put back.
pub(super) struct Pool<T: Piece> {
    blocks: [AtomicPtr<T>; BLOCKS],
    /// How many pieces were ever taken. Each of them is in use or on the free list.
    used: AtomicU32,
    /// How many pieces are in use. The models do not count them: nothing in the table reads this.
    in_use: AtomicU32,
    /// The free list. The low half is the number of the first free piece plus one. The high half
    /// counts the changes: otherwise a head that was taken and put back meanwhile would look
    /// unchanged (the ABA problem).
    free: AtomicU64,
}

impl<T: Piece> Pool<T> {
    const PIECES_MAX: u32 = STEPS * T::FIRST_BLOCK * ((1 << SIZES) - 1);

    pub(super) fn new() -> Self {
        Self {
            blocks: core::array::from_fn(|_| AtomicPtr::new(ptr::null_mut())),
            used: AtomicU32::new(0),
            in_use: AtomicU32::new(0),
            free: AtomicU64::new(0),
        }
    }

    /// Takes a piece: a new one, all zero, or a used one after [`Piece::clear`].
    pub(super) fn take(&self) -> u32 {
        if !cfg!(table_model) {
            self.in_use.fetch_add(1, Ordering::Relaxed);
        }
        loop {
            // Acquire pairs with the release in `put_back`: the head's link is seen.
            let head = self.free.load(Ordering::Acquire);
            let Some(piece) = (head as u32).checked_sub(1) else { break };
            // Another thread may take this piece right now and write to this word. Then the list
            // has changed, and the swap below fails.
            let link = self.piece(piece).link().load(Ordering::Relaxed) & u64::from(u32::MAX);
            if self.swap_free(head, next_change(head) | link) {
                self.piece(piece).clear();
                return piece;
            }
        }
        // Relaxed: each thread gets a number of its own, and nothing else depends on it.
        let used = self.used.fetch_add(1, Ordering::Relaxed);
        assert!(used < Self::PIECES_MAX, "memory ends long before the numbers of its pieces do");
        self.ensure_block(place::<T>(used).0);
        used
    }

    /// Puts a piece back. No thread uses it any more.
    pub(super) fn put_back(&self, piece: u32) {
        if !cfg!(table_model) {
            self.in_use.fetch_sub(1, Ordering::Relaxed);
        }
        loop {
            let head = self.free.load(Ordering::Relaxed);
            // Relaxed: the release of the swap below publishes the link.
            self.piece(piece).link().store(head & u64::from(u32::MAX), Ordering::Relaxed);
            if self.swap_free(head, next_change(head) | u64::from(piece + 1)) {
                return;
            }
        }
    }

    fn swap_free(&self, from: u64, to: u64) -> bool {
        // Release publishes the link of a piece that is put back, and all earlier use of that
        // piece. Acquire lets the thread that takes the piece see both.
        self.free.compare_exchange(from, to, Ordering::AcqRel, Ordering::Relaxed).is_ok()
    }

    /// The piece with this number, which `take` returned.
    #[inline(always)]
    pub(super) fn piece(&self, piece: u32) -> &T {
        let (block, index) = place::<T>(piece);
        // Acquire pairs with the release in `ensure_block`: the block is seen zeroed.
        let first = self.blocks[block].load(Ordering::Acquire);
        debug_assert!(!first.is_null());
        // Safety: `take` allocated the block before it returned the number. The block has
        // `block_pieces` pieces. They are zeroed, which is a valid value by the promise of `Piece`.
        // The block never moves and lives as long as the pool. Other threads may have the same
        // reference, because a `Piece` is `Sync`.
        unsafe { &*first.add(index) }
    }

    /// Bytes of all pieces ever taken.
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
        let first = memory::allocate::<T>(block_pieces::<T>(block));
        let (slot, null) = (&self.blocks[block], ptr::null_mut());
        // Several threads may allocate the block at once. Release publishes the winner's memory to
        // the acquire in `piece`.
        if slot.compare_exchange(null, first, Ordering::AcqRel, Ordering::Acquire).is_err() {
            // Safety: this thread allocated it above, and the failed exchange shows that no other
            // thread has seen it.
            unsafe { memory::free(first, block_pieces::<T>(block)) };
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
                unsafe { memory::free(first, block_pieces::<T>(block)) };
            }
        }
    }
}

const fn block_pieces<T: Piece>(block: usize) -> usize {
    (T::FIRST_BLOCK as usize) << (block >> STEP_BITS)
}

/// The block of a piece and its index there.
const fn place<T: Piece>(piece: u32) -> (usize, usize) {
    // Like a floating-point number: the exponent is the block's size, the next bits its step.
    let number = piece + STEPS * T::FIRST_BLOCK;
    let bits = number.ilog2() - STEP_BITS;
    let block = (bits - T::FIRST_BLOCK.ilog2()) * STEPS + (number >> bits) - STEPS;
    (block as usize, (number & ((1 << bits) - 1)) as usize)
}

/// The high half of the free list's next value.
const fn next_change(head: u64) -> u64 {
    ((head >> 32).wrapping_add(1)) << 32
}

/// Blocks of zeroed memory that begin at a page. They come straight from the kernel, and go back to it.
/// An allocator may keep what is freed, or clear used memory, which makes a whole block resident.
#[cfg(not(table_model))]
mod memory {
    use alloc::alloc::handle_alloc_error;
    use core::alloc::Layout;
    use core::ptr;

    use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap_anonymous, munmap};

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

    pub(super) fn allocate<T: Piece>(pieces: usize) -> *mut T {
        let (layout, length) = layout::<T>(pieces);
        // A large block begins at a large page. What is mapped to find one is given back at once.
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
        // empty end or on a system without large pages, the block is as good.
        unsafe {
            let block = mapped.byte_add(before);
            let _ = munmap(mapped, before);
            let _ = munmap(block.byte_add(length), spare - before);
            let _ = madvise(block, length, Advice::LinuxHugepage);
            block.cast()
        }
    }

    /// # Safety
    /// `first` must come from [`allocate`] with the same number of pieces, and must not be used
    /// again.
    pub(super) unsafe fn free<T: Piece>(first: *mut T, pieces: usize) {
        // Safety: `allocate` has left exactly these bytes mapped.
        let _ = unsafe { munmap(first.cast(), layout::<T>(pieces).1) };
    }
}

#[cfg(table_model)]
mod memory {
    use alloc::boxed::Box;
    use core::ptr;

    use super::Piece;

    pub(super) fn allocate<T: Piece>(pieces: usize) -> *mut T {
        let block: Box<[T]> = (0..pieces).map(|_| T::blank()).collect();
        Box::into_raw(block).cast()
    }

    /// # Safety
    /// `first` must come from [`allocate`] with the same number of pieces, and must not be used
    /// again.
    pub(super) unsafe fn free<T: Piece>(first: *mut T, pieces: usize) {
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
            assert_eq!(place::<Word>(first as u32), (block, 0));
            assert_eq!(place::<Word>((first + pieces - 1) as u32), (block, pieces - 1));
            // Regression: each block doubled the pool, which ended a node under `ulimit -d`.
            assert!(pieces <= first / 8 + 32, "block {block}");
            first += pieces;
        }
        assert_eq!(first, Pool::<Word>::PIECES_MAX as usize);
    }

    #[test]
    fn a_large_block_begins_at_a_large_page_and_is_whole() {
        let pieces = 3 << 17;
        let first = memory::allocate::<Word>(pieces);
        assert_eq!(first.addr() % (2 << 20), 0);
        // Safety: the block has so many pieces, and is not used after it is freed.
        unsafe {
            assert_eq!((*first.add(pieces - 1)).0.swap(7, Ordering::Relaxed), 0);
            memory::free(first, pieces);
        }
    }

    #[test]
    fn a_piece_given_back_is_taken_first_and_is_clear() {
        let pool = Pool::<Word>::new();
        let taken: Vec<_> = (0..1000).map(|_| pool.take()).collect();
        for &piece in &taken {
            assert_eq!(pool.piece(piece).0.swap(u64::from(piece) + 1, Ordering::Relaxed), 0);
        }
        pool.put_back(taken[70]);
        pool.put_back(taken[5]);
        assert_eq!((pool.in_use(), pool.bytes()), (998, 8000));
        for expected in [taken[5], taken[70], 1000] {
            assert_eq!(pool.take(), expected);
            assert_eq!(pool.piece(expected).0.load(Ordering::Relaxed), 0);
        }
        assert_eq!(pool.piece(taken[999]).0.load(Ordering::Relaxed), 1000);
    }
}
