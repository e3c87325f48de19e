//! The fuzz targets of this crate.

tollkeeper_engine::fuzz_targets! {
    // Effects records in the log, and requests to the leader.
    effects => crate::evaluator::tests::effects;
    // Lua scripts, and the input of their libraries: JSON, packed structs, MessagePack and
    // patterns.
    lua => crate::lua::fuzz::lua;
}
