//! What a script can set for itself. Each script begins with the defaults.

use crate::number_text::LUA_DIGITS;
use crate::reply::Version;

/// The settings of the current script.
#[derive(Clone, Copy)]
pub(super) struct ScriptSettings {
    /// The form in which `redis.call` returns replies.
    pub(super) version: Version,
    /// The state of `math.random`, once the script has used it.
    pub(super) random: Option<u64>,
    /// The digits of numbers in JSON.
    pub(super) json_digits: usize,
    /// What `cjson.encode` does with an array that has holes.
    pub(super) sparse: SparseArrayConfig,
}

/// An array is too sparse if it is longer than `safe`, and than `ratio` times its elements.
#[derive(Clone, Copy)]
pub(super) struct SparseArrayConfig {
    /// Otherwise it is an error.
    pub(super) becomes_object: bool,
    /// With 0, no array is too sparse.
    pub(super) ratio: i32,
    pub(super) safe: i32,
}

impl Default for ScriptSettings {
    fn default() -> Self {
        let sparse = SparseArrayConfig { becomes_object: false, ratio: 2, safe: 10 };
        Self { version: Version::Resp2, random: None, json_digits: LUA_DIGITS, sparse }
    }
}
