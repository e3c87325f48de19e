//! Cells: memory for a counter of a few numbers that do not fit the state word. A cell belongs to
//! the slot whose word has its number. Only the thread that has locked the slot touches it, so all
//! reads and writes are relaxed: locking is the acquire, unlocking the release.

use crate::kinds;
use crate::sync::{AtomicU64, Ordering};

use super::pool::{Piece, Pool, Shrinkable};

/// The cells of a table.
pub(super) struct CellPool(Pool<Cell>);

struct Cell([AtomicU64; 4]);

// Safety: an atomic word of zero is valid, and there is nothing to drop.
unsafe impl Piece for Cell {
    const FIRST_BLOCK: u32 = if cfg!(table_model) { 4 } else { 128 };

    #[cfg(table_model)]
    fn blank() -> Self {
        Self(core::array::from_fn(|_| AtomicU64::new(0)))
    }

    fn link(&self) -> &AtomicU64 {
        &self.0[0]
    }

    /// Does nothing: whoever takes a cell writes all of it.
    fn clear(&self) {}
}

impl CellPool {
    pub(super) fn new() -> Self {
        Self(Pool::new())
    }

    /// Takes a cell. Write it before you read it.
    pub(super) fn alloc(&self) -> u32 {
        self.0.alloc()
    }

    /// Puts a cell back. The caller has locked its slot, and the slot no longer refers to the cell.
    pub(super) fn free(&self, cell: u32) {
        self.0.free(cell);
    }

    /// This cell, or a copy that replaces it if the pool shrinks. The caller has locked its slot.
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

    /// Where a cell is, for a prefetch.
    #[inline]
    pub(super) fn first_word(&self, cell: u32) -> &AtomicU64 {
        self.0.piece(cell).link()
    }

    /// Reads a cell. The caller has locked its slot.
    pub(super) fn read(&self, cell: u32) -> kinds::Cell {
        let words = &self.0.piece(cell).0;
        core::array::from_fn(|index| words[index].load(Ordering::Relaxed))
    }

    /// Writes a cell. The caller has locked its slot, or has a new cell that no slot refers to yet.
    pub(super) fn write(&self, cell: u32, words: kinds::Cell) {
        for (to, from) in self.0.piece(cell).0.iter().zip(words) {
            to.store(from, Ordering::Relaxed);
        }
    }

    /// Bytes of all cells.
    pub(super) fn bytes(&self) -> u64 {
        self.0.bytes()
    }
}
