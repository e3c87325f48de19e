//! Evaluates Redis' commands and scripts against the [store](tollkeeper_engine::store). A single
//! node does that for its own clients. In a cluster the leader does it for all, and the log carries
//! the effects.
//!
//! | file | owns |
//! | --- | --- |
//! | `reply` | replies as values and as bytes |
//! | `number_text` | numbers as Redis and Lua write them |
//! | `budget` | how much work a command may be |
//! | `request` | commands on their way to the evaluator, and its answer |
//! | `change` | what a command has done to the keys |
//! | `ahead` | what a leader has evaluated and not applied |
//! | `stored` | how known limiters store times and tokens |
//! | `draft` | the keys as a command sees them |
//! | `commands` | Redis' commands on keys |
//! | `lua` | the interpreter and its libraries |
//! | `known`, `projects` | the scripts that run without Lua, and the names of their limiters |
//! | `scripts`, `watches` | `EVAL` and `SCRIPT`, and `WATCH` |
//! | `unit` | one command or transaction |
//! | `evaluator`, `slow` | all requests in one order, and the thread for the long ones |
//! | `early` | replies that a leader sends before the log has committed their effects |
//! | `sizes` | thresholds that tests make smaller |
//! | `legacy` | requests while a cluster has a node of format 3 |

#![cfg_attr(not(test), warn(clippy::disallowed_names, clippy::too_many_lines))]
// Fuzz builds include the helpers of unit tests, but use only some of them.
#![cfg_attr(all(fuzzing, not(test)), allow(dead_code, unused_imports, unused_macros))]

pub mod reply;

mod number_text;

pub mod budget;

mod thresholds;
pub use thresholds::Thresholds;

pub mod request;

mod change;

mod pending_effects;

mod limiter_layout;

pub mod staged_writes;

pub mod commands;

pub mod lua;

pub mod limiters;

pub mod known;

mod scripts;

pub mod watches;

pub mod unit;

pub mod evaluator;

pub mod early;

pub mod slow_thread;

pub mod legacy;

#[cfg(any(test, fuzzing))]
pub mod fuzzing;
