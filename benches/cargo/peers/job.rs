//! Gives Redis the same job as a client library gives Tollkeeper: charge a token bucket and a daily
//! window atomically, deduplicate by an idempotency key, and return the numbers for three headers.
//!
//! The idempotency key is a session and a sequence number, as in the client libraries. Matching the
//! route, reading the clock and formatting the headers are left to the caller, which favors Redis.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};

use tollkeeper::clock::wall_now;
use tollkeeper::load::{KEY_DIGITS, LoadProtocol, LoadResponse};

use crate::resp;

const SCRIPT: &str = include_str!("job.lua");

/// How the reply to a charged check begins. A denial or an idempotent replay aborts the run.
const CHARGED: &[u8] = b"$13\r\n\x01";

/// Three 32-bit numbers and a line ending follow the decision.
const REPLY_BYTES: usize = CHARGED.len() + 3 * 4 + 2;

/// Loads the script, and returns its hash.
pub(crate) fn load_script(primary: SocketAddr) -> String {
    resp::send_commands(primary, &[&["SCRIPT", "LOAD", SCRIPT]], 2).remove(1)
}

/// The checks of one connection.
pub(crate) struct Session {
    /// The arguments before the customer's key.
    prefix: Vec<u8>,
    name: String,
    next_sequence: u64,
    /// The calls in flight, oldest first.
    calls: VecDeque<u64>,
}

impl Session {
    pub(crate) fn new(script_hash: &str) -> Self {
        static SESSIONS: AtomicU64 = AtomicU64::new(0);
        // Relaxed: the number only has to be unique.
        let name = format!("session:{}", SESSIONS.fetch_add(1, Ordering::Relaxed));
        let mut prefix = b"*7\r\n".to_vec();
        for argument in ["EVALSHA", script_hash, "2"] {
            push_argument(argument.as_bytes(), &mut prefix);
        }
        Self { prefix, name, next_sequence: 0, calls: VecDeque::new() }
    }
}

impl LoadProtocol for Session {
    fn push_check(&mut self, call: u64, key: [u8; KEY_DIGITS], out: &mut Vec<u8>) {
        let now_millis = wall_now().as_nanos() / 1_000_000;
        out.extend_from_slice(&self.prefix);
        push_argument(&key, out);
        push_argument(self.name.as_bytes(), out);
        push_argument(self.next_sequence.to_string().as_bytes(), out);
        push_argument(now_millis.to_string().as_bytes(), out);
        self.next_sequence += 1;
        self.calls.push_back(call);
    }

    fn next_response(
        &mut self,
        input: &[u8],
        _: &mut Vec<u8>,
    ) -> io::Result<Option<(LoadResponse, usize)>> {
        if !input.starts_with(CHARGED) && !CHARGED.starts_with(input) {
            return Err(resp::not_allowed(input));
        }
        if input.len() < REPLY_BYTES {
            return Ok(None);
        }
        let call = self.calls.pop_front().ok_or_else(|| io::Error::other("a reply too many"))?;
        Ok(Some((LoadResponse::Allowed(call), REPLY_BYTES)))
    }
}

fn push_argument(argument: &[u8], out: &mut Vec<u8>) {
    write!(out, "${}\r\n", argument.len()).expect("writing to a vector");
    out.extend_from_slice(argument);
    out.extend_from_slice(b"\r\n");
}
