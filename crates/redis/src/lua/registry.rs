//! The numbers under which the interpreter [stores](super::machine::Lua::register) values in Lua's
//! registry, a table that no script can reach.

/// The real table of globals.
pub(super) const GLOBALS: u16 = 0;

/// A table that gives the real table of each [view](super::views).
pub(super) const REAL_TABLES: u16 = 1;

/// Lua's own `next`.
pub(super) const NEXT: u16 = 2;

/// The `next` that also walks a view.
pub(super) const NEXT_OF_VIEW: u16 = 3;

/// Compiled scripts have the numbers from here on.
pub(super) const FIRST_SCRIPT: u16 = 4;
