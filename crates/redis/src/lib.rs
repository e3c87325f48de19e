//! Evaluates Redis commands and Lua scripts against the [store](tollkeeper_engine::store), so that
//! rate limiters written for Redis run unchanged.
//!
//! A request is a sequence of *atomic units*: single commands or transactions. The evaluator runs
//! each unit within a budget of steps, time and memory, and stages its writes. A standalone node
//! then applies the writes to its store. In a cluster only the leader evaluates, and the log
//! carries the effects, so client code never runs in `apply` or during replay.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `reply` | replies and their RESP encoding |
//! | `number_text` | number formatting compatible with Redis and Lua |
//! | `budget` | limits on the work of a unit |
//! | `thresholds` | thresholds that tests lower |
//! | `request` | the encoding of the evaluator's requests and responses |
//! | `change` | a unit's changes to keys |
//! | `pending_effects` | writes that the leader has evaluated but not applied |
//! | `limiter_layout` | how known limiters store times and tokens |
//! | `staged_writes` | a unit's uncommitted writes and its view of the store |
//! | `commands` | Redis commands on keys |
//! | `lua` | the sandboxed interpreter and its libraries |
//! | `known`, `limiters` | scripts that run natively, and the limiters they belong to |
//! | `scripts`, `watches` | `EVAL`, `SCRIPT` and `WATCH` |
//! | `unit` | running one command or transaction |
//! | `evaluator` | evaluating all requests in a single order |
//! | `early` | replies that the leader sends before their effects are committed |
//! | `slow_thread` | the thread for long-running units |

#![cfg_attr(not(test), warn(clippy::disallowed_names, clippy::too_many_lines))]
// Fuzz builds include the unit tests' helpers, but use only some of them.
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

#[cfg(any(test, fuzzing))]
pub mod fuzzing;
