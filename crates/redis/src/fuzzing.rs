//! The fuzz targets of this crate.

tollkeeper_engine::fuzz_targets! {
    /// Effects of Redis commands in the log, and requests to the leader.
    effects => crate::evaluator::tests::effects;
    /// Lua scripts, and what their libraries read: JSON, records, MessagePack and patterns.
    lua => crate::lua::fuzz::lua;
}
