//! Checks in the Redis protocol. Any reply but that of an allowed check ends the load.

use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use tollkeeper::load::{KEY_DIGITS, LoadAnswer, LoadProtocol};

/// Stands for the key in a command.
pub(crate) const KEY: &str = "KEY-HERE";

const _: () = assert!(KEY.len() == KEY_DIGITS);

const REPLY_TIME_MAX: Duration = Duration::from_secs(10);

/// The commands of one check, on one connection.
#[derive(Clone)]
pub(crate) struct Check {
    request: Vec<u8>,
    key_at: Option<usize>,
    /// How the reply to each command must begin. Each is one line, or an array of numbers.
    replies: Vec<&'static str>,
    /// The calls in flight, oldest first.
    calls: VecDeque<u64>,
}

impl Check {
    pub(crate) fn new(command: &[&str], allowed: &'static str) -> Self {
        let request = encode(command);
        let key_at = request.find(KEY);
        Self { request: request.into(), key_at, replies: vec![allowed], calls: VecDeque::new() }
    }

    /// A bucket of a million that refills by 10,000 a second: enough for the busiest key.
    pub(crate) fn throttle() -> Self {
        Self::new(&["CL.THROTTLE", KEY, "999999", "600000", "60"], "*5\r\n:0\r\n")
    }

    /// Adds `WAIT` for one replica to the same write. Without a timeout, it never replies 0.
    pub(crate) fn and_wait(mut self) -> Self {
        self.request.extend(encode(&["WAIT", "1", "0"]).bytes());
        self.replies.push(":");
        self
    }
}

impl LoadProtocol for Check {
    fn push_check(&mut self, call: u64, key: [u8; KEY_DIGITS], out: &mut Vec<u8>) {
        let start = out.len();
        out.extend_from_slice(&self.request);
        if let Some(key_at) = self.key_at {
            out[start + key_at..][..KEY_DIGITS].copy_from_slice(&key);
        }
        self.calls.push_back(call);
    }

    fn next_answer(
        &mut self,
        input: &[u8],
        _: &mut Vec<u8>,
    ) -> io::Result<Option<(LoadAnswer, usize)>> {
        let mut rest = input;
        for expected in &self.replies {
            let expected = expected.as_bytes();
            if !rest.starts_with(expected) && !expected.starts_with(rest) {
                let reply = rest[..rest.len().min(200)].escape_ascii();
                return Err(io::Error::other(format!("a check was not allowed: {reply}")));
            }
            let lines = if expected[0] == b'*' { 1 + expected[1] - b'0' } else { 1 };
            for _ in 0..lines {
                let Some(end) = rest.iter().position(|byte| *byte == b'\n') else {
                    return Ok(None);
                };
                rest = &rest[end + 1..];
            }
        }
        let call = self.calls.pop_front().ok_or_else(|| io::Error::other("a reply too many"))?;
        Ok(Some((LoadAnswer::Allowed(call), input.len() - rest.len())))
    }
}

/// Sends commands on a new connection, and returns so many lines of their replies.
pub(crate) fn ask(address: SocketAddr, commands: &[&[&str]], lines: usize) -> Vec<String> {
    let ask = || -> io::Result<Vec<String>> {
        let mut stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(REPLY_TIME_MAX))?;
        commands.iter().try_for_each(|command| stream.write_all(encode(command).as_bytes()))?;
        BufReader::new(stream).lines().take(lines).collect()
    };
    ask().unwrap_or_else(|error| panic!("{commands:?}: {error}"))
}

/// A command as Redis clients write it.
fn encode(words: &[&str]) -> String {
    let mut out = format!("*{}\r\n", words.len());
    for word in words {
        out += &format!("${}\r\n{word}\r\n", word.len());
    }
    out
}
