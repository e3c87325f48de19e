//! A sandbox that runs clients' scripts in the Lua dialect of Redis.
//!
//! Scripts are untrusted, and run on threads that serve other requests. The interpreter is the C
//! implementation of Lua 5.1.5. An instruction limit alone would not contain it: a single library
//! call can run for a long time or allocate without bound, and `pcall` catches errors. The sandbox
//! therefore maintains these invariants:
//!
//! - All work is charged to a [`WorkBudget`]. Library functions whose cost depends on their input
//!   are guarded or reimplemented, and a script cannot catch the error for exceeding the budget.
//! - A script reaches the outside only through its [`ScriptHost`].
//! - A script leaves no state for the next one. Globals and libraries are read-only, and settings
//!   are reset for each run.
//!
//! `machine` wraps the C API, and contains all unsafe code. `meter` accounts for memory,
//! `interpreter` compiles, caches and runs scripts, and `globals` lists everything that a script
//! can access. Most other modules implement libraries.

mod machine;

mod meter;

mod arguments;

mod interpreter;

mod header;

mod registry;

mod library;

mod views;

mod globals;

mod base;

mod api;

mod replies;

mod settings;

mod strings;

mod matcher;

mod json;

mod structs;

mod msgpack;

mod bit;

#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;

#[cfg(test)]
mod tests;

use super::budget::WorkBudget;
use super::reply::Reply;

pub use header::HeaderError;
pub use interpreter::CompileError;

/// The length of a SHA-1 hash in hexadecimal.
pub const HASH_DIGITS: usize = 40;

#[derive(Clone, Copy)]
pub struct Script<'a> {
    /// The [`sha1_hex`] of `text`. Compiled scripts are cached by hash, so the caller must ensure
    /// that the two match.
    pub hash: &'a [u8; HASH_DIGITS],
    /// The source code, which may start with a `#!lua` line.
    pub text: &'a [u8],
}

/// A script's `KEYS` and `ARGV`.
#[derive(Clone, Copy, Default)]
pub struct Inputs<'list, 'word> {
    pub keys: &'list [&'word [u8]],
    pub arguments: &'list [&'word [u8]],
}

/// The environment in which a script runs.
pub trait ScriptHost {
    /// Runs a command for `redis.call` or `redis.pcall`, and charges the command's work to the
    /// budget. A failure is returned as [`Reply::Error`].
    fn call(&mut self, words: &[&[u8]]) -> Reply;

    fn budget(&mut self) -> &mut WorkBudget;

    /// Makes write commands fail. Called before running a script that has the `no-writes` flag.
    fn forbid_writes(&mut self);
}

/// Returns the SHA-1 hash of `text` in lower-case hexadecimal.
pub fn sha1_hex(text: &[u8]) -> [u8; HASH_DIGITS] {
    let hash = ring::digest::digest(&ring::digest::SHA1_FOR_LEGACY_USE_ONLY, text);
    let digit = |nibble: u8| b"0123456789abcdef"[usize::from(nibble)];

    let mut hex = [0; HASH_DIGITS];
    for (at, byte) in hash.as_ref().iter().enumerate() {
        hex[2 * at] = digit(byte >> 4);
        hex[2 * at + 1] = digit(byte & 0xf);
    }
    hex
}

/// Compiles `script` into this thread's cache, for `SCRIPT LOAD`. The caller must ignore the result
/// if the budget is exceeded.
///
/// # Errors
///
/// See [`CompileError`].
pub fn compile(script: Script<'_>, budget: &mut WorkBudget) -> Result<(), CompileError> {
    interpreter::with_interpreter(|interpreter| interpreter.compile(script, budget).map(drop))
}

/// Runs `script`, compiling it first unless this thread has it cached. A runtime error becomes an
/// error reply. The caller must ignore the result if the budget is exceeded.
///
/// # Errors
///
/// Fails if the script does not compile, in which case none of it has run.
pub fn run(
    script: Script<'_>,
    inputs: Inputs<'_, '_>,
    script_host: &mut dyn ScriptHost,
) -> Result<Reply, CompileError> {
    interpreter::with_interpreter(|interpreter| interpreter.run(script, inputs, script_host))
}
