//! Runs scripts in Redis' dialect of Lua.
//!
//! The interpreter is Lua 5.1.5, in C. Only `machine` calls it, and gives the other files a safe
//! interface. `meter` counts what a script uses. `interpreter` compiles, keeps and runs scripts,
//! and `globals` lists all that they can reach. The other files are the libraries.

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

/// The length of a SHA-1 in hex.
pub const HASH_DIGITS: usize = 40;

/// A script, with its SHA-1 in lower-case hex.
#[derive(Clone, Copy)]
pub struct Script<'a> {
    /// The hash of the text.
    pub hash: &'a [u8; HASH_DIGITS],
    /// The text. It may begin with a line `#!lua` and flags.
    pub text: &'a [u8],
}

/// What a client passes to a script.
#[derive(Clone, Copy, Default)]
pub struct Inputs<'list, 'word> {
    /// `KEYS`.
    pub keys: &'list [&'word [u8]],
    /// `ARGV`.
    pub arguments: &'list [&'word [u8]],
}

/// What a script can reach.
pub trait ScriptHost {
    /// Performs a command for `redis.call`. It counts its own steps. An error is a
    /// [`Reply::Error`].
    fn call(&mut self, words: &[&[u8]]) -> Reply;

    /// The budget of the script.
    fn budget(&mut self) -> &mut WorkBudget;

    /// Refuses later commands that write, because the script has the flag `no-writes`.
    fn forbid_writes(&mut self);
}

/// The SHA-1 of some bytes in lower-case hex.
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

/// Compiles a script, for `SCRIPT LOAD`. The result means nothing if the budget is exceeded.
///
/// # Errors
/// See [`CompileError`].
pub fn compile(script: Script<'_>, budget: &mut WorkBudget) -> Result<(), CompileError> {
    interpreter::with_interpreter(|interpreter| interpreter.compile(script, budget).map(drop))
}

/// Runs a script. The result means nothing if the budget is exceeded.
///
/// # Errors
/// It does not compile, so it has not begun.
pub fn run(
    script: Script<'_>,
    inputs: Inputs<'_, '_>,
    script_host: &mut dyn ScriptHost,
) -> Result<Reply, CompileError> {
    interpreter::with_interpreter(|interpreter| interpreter.run(script, inputs, script_host))
}
