//! Settings that a script can change. They are reset for each run, so scripts cannot affect each
//! other.

use crate::number_text::LUA_DIGITS;
use crate::reply::Version;

#[derive(Clone, Copy)]
pub(super) struct ScriptSettings {
    /// The RESP version of `redis.call` replies, set by `redis.setresp`.
    pub(super) version: Version,
    /// The state of `math.random`, or `None` until it is seeded or first used.
    pub(super) random: Option<u64>,
    /// Significant digits for numbers in `cjson.encode`.
    pub(super) json_digits: usize,
    pub(super) sparse: SparseArrayConfig,
}

/// The settings of `cjson.encode_sparse_array`. An array is too sparse if its largest index exceeds
/// both `safe` and `ratio` times its element count.
#[derive(Clone, Copy)]
pub(super) struct SparseArrayConfig {
    /// Whether such an array is encoded as an object instead of raising an error.
    pub(super) becomes_object: bool,
    /// 0 disables the check.
    pub(super) ratio: i32,
    pub(super) safe: i32,
}

impl Default for ScriptSettings {
    fn default() -> Self {
        let sparse = SparseArrayConfig { becomes_object: false, ratio: 2, safe: 10 };
        Self { version: Version::Resp2, random: None, json_digits: LUA_DIGITS, sparse }
    }
}
