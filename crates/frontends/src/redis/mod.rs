//! The frontend for Redis clients. They bring their own limiter, use redis-cell's `CL.THROTTLE`, or
//! check the policy with `TOLL.CHECK`. `docs/reference/redis-commands.md` describes all commands
//! for users.
//!
//! | file | does |
//! | --- | --- |
//! | `connection` | the loop on one socket |
//! | `session` | a function of bytes: commands in, requests to the service, replies out |
//! | `parse` | bytes to commands |
//! | `error` | why a command fails, with the text of each error reply |
//! | `throttle` | `CL.THROTTLE`, and `DEL` for its keys |
//! | `check` | `TOLL.CHECK` and the other commands that use the policy |
//! | `reservation` | `TOLL.RESERVE`, `TOLL.PROLONG`, `TOLL.SETTLE` and `TOLL.CANCEL` |
//! | `stored`, `scripts` | commands on keys, `MULTI` and `EVAL`, for [`tollkeeper_redis`] |
//! | `transaction` | what a connection has queued and watches |
//! | `answers` | what that evaluation returns |
//! | `topology` | `CLUSTER` and `SENTINEL`, by which clients find the other nodes |
//! | `catalog` | `COMMAND`, which describes the commands |
//! | `builtin` | Redis' own commands, such as `PING` and `HELLO` |
//! | `info` | how the server describes itself |
//! | `queue` | the replies to one read, in order; writes them once the service has decided |
//! | `check_reply`, `outcomes` | the outcome of a check, or of another command, as its reply |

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

mod catalog;

mod wait;

mod builtin;

mod info;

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

/// The most bytes of one command.
pub const COMMAND_BYTES_MAX: usize = 256 * 1024;

/// The most arguments of one command, including its name.
pub const ARGUMENTS_MAX: usize = 8192;

/// The most words of an inline command, and of one part of a `DEL`, whose requests must fit one
/// group of the log. A longer `DEL` is performed in parts, so it may have any length.
pub const WORDS_MAX: usize = 1024;

/// The most bytes of a key of `CL.THROTTLE`. The binary protocol has the same maximum.
pub const KEY_BYTES_MAX: usize = 512;

/// The most commands that are answered with one write.
pub const COMMANDS_MAX: usize = 1024;

/// The most bytes of the commands of a transaction.
pub const TRANSACTION_BYTES_MAX: usize = 256 * 1024;

/// If a client watches more keys, its next `EXEC` aborts.
pub const WATCHED_MAX: usize = 1024;

/// The most checks of the policy that are answered with one write. Their replies may be long.
pub const CHECKS_MAX: usize = 16;

/// Once replies, or commands for the store, have this many bytes, they are sent before more
/// commands are parsed.
pub const REPLY_BYTES_MAX: usize = 64 * 1024;

/// How often a connection checks its deadlines. It closes at most twice this time after one has
/// passed.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// How long the rest of a command may take.
pub const COMMAND_TIME_MAX: Duration = Duration::from_secs(10);

/// How long a connection may stay open without a command.
pub const IDLE_TIME_MAX: Duration = Duration::from_secs(3600);

/// How long a client may go without reading any byte of its replies.
pub const STALL_TIME_MAX: Duration = Duration::from_secs(10);

/// Starts `count` threads for `endpoints`. On shutdown open connections have `grace` to end.
///
/// # Errors
/// The operating system cannot start a thread.
pub fn open(
    endpoints: Endpoints,
    port_access: Arc<PortAccess>,
    count: NonZeroUsize,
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
                connection::serve(decider, Arc::clone(&service))
            }
        }),
    };
    Listener::open(frontend, endpoints, port_access, count, grace)
}

fn encode_refusal(reason: ConnectionRefusal) -> Vec<u8> {
    match reason {
        // In Redis' words.
        ConnectionRefusal::Full => b"-ERR max number of clients reached\r\n".to_vec(),
        reason => format!("-NOAUTH {}\r\n", reason.message()).into_bytes(),
    }
}
