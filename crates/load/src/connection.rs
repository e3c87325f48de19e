//! One connection of a load, in any protocol. It picks keys, sends checks, and times and counts the
//! responses.

use std::io;
use std::rc::Rc;
use std::sync::atomic::Ordering;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::Instant;
use tollkeeper_protocol::limits::{ANSWER_BYTES_MAX, IN_FLIGHT_MAX};

use super::{LoadPlan, LoadRun};

/// The length of a key. Keys are zero-padded decimal numbers, so that all requests have the same
/// length.
pub const KEY_DIGITS: usize = 8;

/// The maximum number of distinct keys.
pub const KEYS_MAX: u64 = 10_u64.pow(KEY_DIGITS as u32);

/// The codec of one connection.
pub trait LoadProtocol {
    /// Appends a check of `key` to `out`. `call` is unique among this connection's in-flight
    /// checks.
    fn push_check(&mut self, call: u64, key: [u8; KEY_DIGITS], out: &mut Vec<u8>);

    /// Parses the first response in `input`, and returns it with its length in bytes, or `None` if
    /// it is incomplete. An error aborts the run.
    fn next_response(
        &mut self,
        input: &[u8],
        out: &mut Vec<u8>,
    ) -> io::Result<Option<(LoadResponse, usize)>>;

    /// Returns the cause of a [`LoadResponse::Error`], given its bytes.
    fn describe_error(&self, _response: &[u8]) -> Option<String> {
        None
    }
}

/// The outcome of a check, with its call id.
#[derive(Clone, Copy, Debug)]
pub enum LoadResponse {
    Allowed(u64),
    /// Allowed, because no limit applies.
    Unmatched(u64),
    Denied(u64),
    /// The check failed, or was allowed without a decision (fail open).
    Error(u64),
    /// The call is still in flight: the protocol has appended a follow-up request to `out`.
    Continued,
}

pub(super) struct LoadConnection<S, P> {
    stream: S,
    protocol: P,
    key_count: u64,
    is_zipf: bool,
    rng_state: u64,
    /// When each in-flight check was due, indexed by call id.
    due_at: Vec<Option<Instant>>,
    free_call_ids: Vec<u64>,
    input: Vec<u8>,
    output: Vec<u8>,
}

impl<S: AsyncRead + AsyncWrite + Unpin, P: LoadProtocol> LoadConnection<S, P> {
    pub(super) fn new(stream: S, protocol: P, load: &LoadPlan, seed: u64) -> Self {
        let in_flight = load.in_flight.clamp(1, IN_FLIGHT_MAX);
        Self {
            stream,
            protocol,
            key_count: load.key_count.max(1),
            is_zipf: load.is_zipf,
            rng_state: seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1,
            due_at: vec![None; in_flight],
            free_call_ids: (0..in_flight as u64).collect(),
            input: Vec::with_capacity(ANSWER_BYTES_MAX),
            output: Vec::new(),
        }
    }

    /// Sends checks until the pacer has no more and every response has arrived.
    pub(super) async fn run(mut self, run: Rc<LoadRun>) -> io::Result<()> {
        loop {
            let now = Instant::now();
            while !self.free_call_ids.is_empty()
                && let Some(due_at) = run.pacer.try_acquire(now)
            {
                self.push_check(due_at);
            }

            if !self.output.is_empty() {
                self.stream.write_all(&self.output).await?;
                self.stream.flush().await?;
                self.output.clear();
            }

            let may_send = !self.free_call_ids.is_empty();
            let is_waiting = self.free_call_ids.len() < self.due_at.len();
            tokio::select! {
                biased;
                Some(due_at) = run.pacer.acquire(), if may_send => self.push_check(due_at),
                read = self.stream.read_buf(&mut self.input), if is_waiting => {
                    if read? == 0 {
                        let cause = "the server closed the connection";
                        return Err(io::Error::new(io::ErrorKind::UnexpectedEof, cause));
                    }
                    self.record_responses(&run)?;
                }
                else => return Ok(()),
            }
        }
    }

    fn push_check(&mut self, due_at: Instant) {
        let call = self.free_call_ids.pop().expect("a check is sent only if a call id is free");
        self.due_at[call as usize] = Some(due_at);
        let key = self.next_key();
        self.protocol.push_check(call, key, &mut self.output);
    }

    fn record_responses(&mut self, run: &LoadRun) -> io::Result<()> {
        let now = Instant::now();
        let report = &mut *run.report.borrow_mut();
        let mut bytes_read = 0;
        let idle_before = self.free_call_ids.len();

        while let Some((response, bytes)) =
            self.protocol.next_response(&self.input[bytes_read..], &mut self.output)?
        {
            bytes_read += bytes;
            let (call, count) = match response {
                LoadResponse::Allowed(call) => (call, &mut report.allowed),
                LoadResponse::Unmatched(call) => {
                    report.unmatched += 1;
                    (call, &mut report.allowed)
                }
                LoadResponse::Denied(call) => (call, &mut report.denied),
                LoadResponse::Error(call) => {
                    if report.errors == 0 {
                        let response = &self.input[bytes_read - bytes..bytes_read];
                        report.first_error = self.protocol.describe_error(response);
                    }
                    (call, &mut report.errors)
                }
                LoadResponse::Continued => continue,
            };
            let Some(due_at) = self.due_at.get_mut(call as usize).and_then(Option::take) else {
                return Err(io::Error::other("the server responded to a call that was not sent"));
            };

            *count += 1;
            report.latency.saturating_record((now - due_at).as_nanos() as u64);
            self.free_call_ids.push(call);
        }

        run.progress
            .responses
            .fetch_add((self.free_call_ids.len() - idle_before) as u64, Ordering::Relaxed);
        self.input.drain(..bytes_read);
        if self.input.len() >= ANSWER_BYTES_MAX {
            return Err(io::Error::other("the server's response is too long"));
        }
        Ok(())
    }

    fn next_key(&mut self) -> [u8; KEY_DIGITS] {
        // xorshift64*, from Vigna, "An experimental exploration of Marsaglia's xorshift
        // generators".
        self.rng_state ^= self.rng_state >> 12;
        self.rng_state ^= self.rng_state << 25;
        self.rng_state ^= self.rng_state >> 27;
        let rng_state = self.rng_state.wrapping_mul(0x2545_F491_4F6C_DD1D);

        let mut key = if self.is_zipf {
            // A log-uniform sample picks the n-th key with a probability roughly proportional to
            // 1/n.
            let fraction = rng_state as f64 / u64::MAX as f64;
            (0.5 * (2.0 * self.key_count as f64).powf(fraction) - 0.5) as u64
        } else {
            ((u128::from(rng_state) * u128::from(self.key_count)) >> 64) as u64
        };

        let mut digits = [0; KEY_DIGITS];
        for digit in digits.iter_mut().rev() {
            *digit = b'0' + (key % 10) as u8;
            key /= 10;
        }
        digits
    }
}
