//! The planted bugs whose places have yet to move to `tests/bugs`.

pub(crate) enum Mutant {
    StampByWall,
    StaleApplied,
    SessionsNotRestored,
}

pub(crate) const fn planted(_: Mutant) -> bool {
    false
}
