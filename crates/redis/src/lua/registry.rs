//! The numbers of the values kept in Lua's registry, which scripts cannot access.

/// The real, writable globals table.
pub(super) const GLOBALS: u16 = 0;

/// A table that maps each read-only view to its real table.
pub(super) const REAL_TABLES: u16 = 1;

/// Lua's original `next`.
pub(super) const NEXT: u16 = 2;

/// The guarded `next`, which also iterates over views.
pub(super) const NEXT_OF_VIEW: u16 = 3;

/// The first of the cached scripts.
pub(super) const FIRST_SCRIPT: u16 = 4;
