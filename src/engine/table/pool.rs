//! Pools: memory for many pieces of one size, such as the segments of slot arrays or the cells of
//! wide counters.
//!
//! Because all pieces have one size, any array can use what another gave back, whatever sizes the
//! arrays have. (When each array was one allocation a quarter larger than the last, a third of the
//! heap became unusable.) A pool allocates blocks of zeroed memory. The operating system provides a
//! page when it is first touched. Blocks are freed when the pool is dropped.

use core::ptr;

use crate::engine::sync::{AtomicPtr, AtomicU32, AtomicU64, Ordering};

/// Each block is twice as large as the one before, so these address more than any machine has.
const BLOCKS: usize = 24;

/// A type that a pool can hold. Threads share pieces by reference, so it must be [`Sync`]. The
/// compiler would not notice: a pool is `Sync` whatever it holds, because it has only pointers.
///
/// # Safety
/// All bytes zero must be a valid value, and there must be nothing to drop.
pub(super) unsafe trait Piece: Sync {
    /// How many pieces the first block has. Each further block doubles the pool.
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
    /// The free list. The low half is the number of the first free piece plus one. The high half
    /// counts the changes: otherwise a head that was taken and put back meanwhile would look
    /// unchanged (the ABA problem).
    free: AtomicU64,
}

impl<T: Piece> Pool<T> {
    const PIECES_MAX: u32 = (T::FIRST_BLOCK << (BLOCKS - 1)) - T::FIRST_BLOCK;

    pub(super) fn new() -> Self {
        Self {
            blocks: core::array::from_fn(|_| AtomicPtr::new(ptr::null_mut())),
            used: AtomicU32::new(0),
            free: AtomicU64::new(0),
        }
    }

    /// Takes a piece: a new one, all zero, or a used one after [`Piece::clear`].
    pub(super) fn take(&self) -> u32 {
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
    (T::FIRST_BLOCK as usize) << block
}

/// The block of a piece and its index there. Block `n` begins at piece `FIRST_BLOCK * (2^n - 1)`.
const fn place<T: Piece>(piece: u32) -> (usize, usize) {
    let block = (piece / T::FIRST_BLOCK + 1).ilog2();
    (block as usize, (piece - T::FIRST_BLOCK * ((1 << block) - 1)) as usize)
}

/// The high half of the free list's next value.
const fn next_change(head: u64) -> u64 {
    ((head >> 32).wrapping_add(1)) << 32
}

/// Blocks of zeroed memory that begin at a page. They come from the system's allocator, which maps
/// large ones afresh. mimalloc may take used memory and clear it, which makes a whole block resident.
#[cfg(not(table_model))]
mod memory {
    use alloc::alloc::handle_alloc_error;
    use core::alloc::{GlobalAlloc, Layout};
    use std::alloc::System;

    use rustix::mm::{Advice, madvise};

    use super::Piece;

    /// Pieces lie at multiples of their size from the start of a page. So a piece no larger than a
    /// page never lies in two.
    const PAGE: usize = 4096;

    /// The size of a large page. With small pages, the processor's address caches do not reach the
    /// slots of random keys: finding the page then takes longer than loading the slot.
    const LARGE_PAGE: usize = 2 << 20;

    /// A block of this size begins at a multiple of the result.
    const fn boundary(bytes: usize) -> usize {
        if bytes >= LARGE_PAGE { LARGE_PAGE } else { PAGE }
    }

    /// The allocation for a block, and the bytes of the block itself. The allocation is larger: it
    /// has room to find the boundary, and for a word before the block that says how far the block
    /// is from the start.
    fn layout<T>(pieces: usize) -> (Layout, usize) {
        let block = Layout::array::<T>(pieces).expect("a block fits the address space");
        let bytes = block.size();
        // A small alignment on purpose: for a large one the allocator clears all of the memory at
        // once.
        let layout = Layout::from_size_align(bytes + 2 * boundary(bytes), align_of::<usize>())
            .expect("a block fits the address space");
        (layout, bytes)
    }

    pub(super) fn allocate<T: Piece>(pieces: usize) -> *mut T {
        let (layout, length) = layout::<T>(pieces);
        // Safety: the layout's size is not zero.
        let bytes = unsafe { System.alloc_zeroed(layout) };
        if bytes.is_null() {
            handle_alloc_error(layout);
        }
        let offset = size_of::<usize>();
        // Safety: the result is inside the allocation, which has room for twice the boundary.
        let offset = offset + unsafe { bytes.add(offset) }.align_offset(boundary(length));
        // Safety: `offset` is at least one word and less than twice the boundary, so the block and
        // the word before it are inside the allocation. The word is aligned because the block
        // begins at a page.
        let block = unsafe {
            let block = bytes.add(offset);
            block.cast::<usize>().sub(1).write(offset);
            block
        };
        if length >= LARGE_PAGE {
            // Safety: the memory belongs to this block, and the advice does not change it. It is a
            // hint: a system without large pages uses small ones.
            let _ = unsafe { madvise(block.cast(), length, Advice::LinuxHugepage) };
        }
        block.cast::<T>()
    }

    /// # Safety
    /// `first` must come from [`allocate`] with the same number of pieces, and must not be used
    /// again.
    pub(super) unsafe fn free<T: Piece>(first: *mut T, pieces: usize) {
        // Safety: `allocate` wrote the offset before the block and used the same layout.
        unsafe {
            let offset = first.cast::<usize>().sub(1).read();
            System.dealloc(first.cast::<u8>().sub(offset), layout::<T>(pieces).0);
        }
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
        assert_eq!(place::<Word>(0), (0, 0));
        assert_eq!(place::<Word>(31), (0, 31));
        assert_eq!(place::<Word>(32), (1, 0));
        assert_eq!(place::<Word>(96), (2, 0));
        assert_eq!(place::<Word>(Pool::<Word>::PIECES_MAX - 1).0, BLOCKS - 2);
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
        for expected in [taken[5], taken[70], 1000] {
            assert_eq!(pool.take(), expected);
            assert_eq!(pool.piece(expected).0.load(Ordering::Relaxed), 0);
        }
        assert_eq!(pool.piece(taken[999]).0.load(Ordering::Relaxed), 1000);
    }
}
