//! Cells: storage for counters whose numbers do not fit in the state word.
//!
//! A cell belongs to the slot whose word holds the cell's number. Only the holder of that slot's
//! lock may read, write, relocate or free the cell. All accesses are therefore Relaxed: locking
//! provides the Acquire, and unlocking the Release.

use crate::kinds;
use crate::sync::{AtomicU64, Ordering};

use super::pool::{Piece, Pool, Shrinkable};

pub(super) struct CellPool(Pool<Cell>);

struct Cell([AtomicU64; 4]);

// SAFETY: A cell consists of atomic integers, so all-zero bytes are valid and there is nothing to
// drop.
unsafe impl Piece for Cell {
    const FIRST_BLOCK: u32 = if cfg!(table_model) { 4 } else { 128 };

    #[cfg(table_model)]
    fn blank() -> Self {
        Self(core::array::from_fn(|_| AtomicU64::new(0)))
    }

    fn link(&self) -> &AtomicU64 {
        &self.0[0]
    }

    /// Does nothing, because every word is written after allocation.
    fn clear(&self) {}
}

impl CellPool {
    pub(super) fn new() -> Self {
        Self(Pool::new())
    }

    /// Allocates a cell with unspecified contents. It is private to the caller until a slot refers
    /// to it.
    pub(super) fn alloc(&self) -> u32 {
        self.0.alloc()
    }

    /// Frees a cell. Its slot must no longer refer to it.
    pub(super) fn free(&self, cell: u32) {
        self.0.free(cell);
    }

    /// Moves `cell` if its block is being released, and returns the cell's new or unchanged number.
    pub(super) fn relocate(&self, cell: u32) -> u32 {
        let copy = |lower| {
            self.write(lower, self.read(cell));
            true
        };
        self.0.relocate(cell, copy).unwrap_or(cell)
    }

    pub(super) fn shrinkable(&self) -> &dyn Shrinkable {
        &self.0
    }

    /// Returns the address of a cell, for prefetching.
    #[inline]
    pub(super) fn first_word(&self, cell: u32) -> &AtomicU64 {
        self.0.piece(cell).link()
    }

    pub(super) fn read(&self, cell: u32) -> kinds::Cell {
        let words = &self.0.piece(cell).0;
        core::array::from_fn(|index| words[index].load(Ordering::Relaxed))
    }

    pub(super) fn write(&self, cell: u32, words: kinds::Cell) {
        for (to, from) in self.0.piece(cell).0.iter().zip(words) {
            to.store(from, Ordering::Relaxed);
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.0.bytes()
    }
}
