//! The Redis frontend, which lets Redis clients use Tollkeeper over RESP2 or RESP3.
//!
//! There are four kinds of commands, all documented in `docs/reference/redis-commands.md`:
//!
//! - `CL.THROTTLE`, as in redis-cell, charges a bucket in the counter table.
//! - `TOLL.*` commands decide requests by the policy.
//! - *Store commands* (commands on keys, transactions and scripts) serve clients that bring their
//!   own limiter. [`tollkeeper_redis`] evaluates them on the Redis key store.
//! - *Built-in commands*, such as `HELLO` and `INFO`, are answered by the frontend itself.
//!
//! | module | purpose |
//! | --- | --- |
//! | `connection` | the I/O loop of one socket |
//! | `session` | dispatches commands into a batch of requests, without I/O |
//! | `parse` | decodes bytes into commands |
//! | `error` | the error replies |
//! | `throttle` | `CL.THROTTLE`, and `DEL` for its keys |
//! | `check` | `TOLL.CHECK` and related commands |
//! | `reservation` | `TOLL.RESERVE`, `TOLL.PROLONG`, `TOLL.SETTLE` and `TOLL.CANCEL` |
//! | `store_commands`, `scripts` | commands on keys, `MULTI` and `EVAL` |
//! | `transaction` | a connection's queued commands and watched keys |
//! | `store_replies` | processes the store's response |
//! | `topology` | `CLUSTER` and `SENTINEL`, for node discovery |
//! | `relocation` | moves the clients of a former leader to the new one |
//! | `catalog` | `COMMAND` |
//! | `builtin`, `info` | `PING`, `HELLO`, `INFO` and the like |
//! | `queue` | keeps a batch's replies in order |
//! | `check_reply`, `outcomes` | encode outcomes as replies |

mod parse;

mod error;

mod queue;

mod outcomes;

mod throttle;

mod check;

mod check_reply;

mod reservation;

mod scripts;

mod last_script;

mod transaction;

mod store_commands;

mod topology;

mod relocation;

mod catalog;

mod wait;

mod builtin;

mod info;

mod tail;

mod session;

mod store_replies;

mod connection;

mod read_ahead;

mod lockstep;

use std::io;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_redis::reply;
use tollkeeper_service::{Service, SharedDecider};

use super::endpoints::Endpoints;
use super::listener::{ConnectionRefusal, Frontend, Listener, token_aware_refusal};
use super::port_access::PortAccess;

#[cfg(any(test, fuzzing))]
pub(crate) use session::tests::redis as fuzz;

/// The maximum encoded size of a command.
pub const COMMAND_BYTES_MAX: usize = 256 * 1024;

/// The maximum number of arguments of a command in array form, including its name.
pub const ARGUMENTS_MAX: usize = 8192;

/// The maximum number of words in an inline command, or in one part of a `DEL`.
///
/// A `DEL`'s requests must fit into one command batch in the log, so a longer `DEL` runs in parts.
pub const WORDS_MAX: usize = 1024;

/// The maximum length of a `CL.THROTTLE` key, the same as in the binary protocol.
pub const KEY_BYTES_MAX: usize = 512;

/// The maximum number of commands in a batch or a transaction.
pub const COMMANDS_MAX: usize = 1024;

/// The maximum total size of a transaction's commands.
pub const TRANSACTION_BYTES_MAX: usize = 256 * 1024;

/// If a connection watches more keys than this, its next `EXEC` aborts.
pub const WATCHED_MAX: usize = 1024;

/// The maximum number of policy checks in a batch. It is low because their replies can be long.
pub const CHECKS_MAX: usize = 16;

/// Once replies or store commands reach this size, they are sent before more commands are parsed.
pub const REPLY_BYTES_MAX: usize = 64 * 1024;

/// How often a connection checks its timeouts. It closes at most two intervals late.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// How long a client may take to complete a command, or to authenticate.
pub const COMMAND_TIME_MAX: Duration = Duration::from_secs(10);

/// A connection is closed after this long without a command.
pub const IDLE_TIME_MAX: Duration = Duration::from_secs(3600);

/// A connection is closed if a write makes no progress for this long.
pub const STALL_TIME_MAX: Duration = Duration::from_secs(10);

/// Creates a Redis listener with `workers` workers. At shutdown, open connections get `grace` to
/// finish.
///
/// # Errors
///
/// Fails if a thread or its runtime cannot be started.
pub fn open(
    endpoints: Endpoints,
    port_access: Arc<PortAccess>,
    workers: NonZeroUsize,
    grace: Duration,
    service: &Arc<Service>,
) -> io::Result<Listener> {
    let frontend = Frontend {
        protocol: Protocol::Resp,
        connections: Arc::clone(service.connections(Protocol::Resp)),
        alpn_names: &[],
        encode_refusal: token_aware_refusal(&port_access, service, encode_refusal),
        make_handler: Arc::new({
            let service = Arc::clone(service);
            move |_| {
                let decider = SharedDecider::new(Protocol::Resp, &service);
                connection::new_handler(decider, Arc::clone(&service))
            }
        }),
    };
    Listener::open(frontend, endpoints, port_access, workers, grace)
}

fn encode_refusal(reason: ConnectionRefusal) -> Vec<u8> {
    match reason {
        // The same text as in Redis.
        ConnectionRefusal::Full => b"-ERR max number of clients reached\r\n".to_vec(),
        reason => format!("-NOAUTH {}\r\n", reason.message()).into_bytes(),
    }
}
