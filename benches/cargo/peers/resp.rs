//! A minimal Redis protocol client for generating load and configuring servers. Under load, any
//! reply other than an allowed check aborts the run.

use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use tollkeeper::load::{KEY_DIGITS, LoadProtocol, LoadResponse};

/// Stands for the key in a command.
pub(crate) const KEY: &str = "KEY-HERE";

const _: () = assert!(KEY.len() == KEY_DIGITS);

const REPLY_TIME_MAX: Duration = Duration::from_secs(10);

/// The commands of one check, on one connection.
#[derive(Clone)]
pub(crate) struct Check {
    request: Vec<u8>,
    key_at: Option<usize>,
    /// How the reply to each command must begin.
    replies: Vec<&'static str>,
    /// How the reply to the first command must end.
    ending: &'static str,
    /// The calls in flight, oldest first.
    calls: VecDeque<u64>,
}

impl Check {
    pub(crate) fn new(command: &[&str], allowed: &'static str) -> Self {
        let request = encode(command);
        let key_at = request.find(KEY);
        Self {
            request: request.into(),
            key_at,
            replies: vec![allowed],
            ending: "",
            calls: VecDeque::new(),
        }
    }

    /// A bucket of a million that refills by 10,000 a second: enough for the busiest key.
    pub(crate) fn throttle() -> Self {
        Self::new(&["CL.THROTTLE", KEY, "999999", "600000", "60"], "*5\r\n:0\r\n")
    }

    /// A fixed window of a million a minute. The reply has the count, and what was added to it.
    pub(crate) fn increx() -> Self {
        let command = ["INCREX", KEY, "BYINT", "1", "UBOUND", "1000000", "EX", "60", "ENX"];
        Self { ending: "\n:1\r\n", ..Self::new(&command, "*2\r\n:") }
    }

    /// For the API `a`, whose limit `l` has a counter for each `k`. A check that passes without a
    /// decision has no binding limit.
    pub(crate) fn by_policy() -> Self {
        let allowed = "*18\r\n$8\r\ndecision\r\n$5\r\nallow\r\n$6\r\nstatus\r\n:200\r\n\
                       $7\r\nbinding\r\n$1\r\nl\r\n";
        Self::new(&["TOLL.CHECK", "a", "GET", "/", "k", KEY], allowed)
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

    fn next_response(
        &mut self,
        input: &[u8],
        _: &mut Vec<u8>,
    ) -> io::Result<Option<(LoadResponse, usize)>> {
        let mut rest = input;
        for (index, expected) in self.replies.iter().enumerate() {
            let expected = expected.as_bytes();
            if !rest.starts_with(expected) && !expected.starts_with(rest) {
                return Err(not_allowed(rest));
            }
            let Some(after) = after_reply(rest) else { return Ok(None) };
            if index == 0 && !rest[..rest.len() - after.len()].ends_with(self.ending.as_bytes()) {
                return Err(not_allowed(rest));
            }
            rest = after;
        }
        let call = self.calls.pop_front().ok_or_else(|| io::Error::other("a reply too many"))?;
        Ok(Some((LoadResponse::Allowed(call), input.len() - rest.len())))
    }
}

pub(crate) fn not_allowed(reply: &[u8]) -> io::Error {
    let reply = reply[..reply.len().min(200)].escape_ascii();
    io::Error::other(format!("a check was not allowed: {reply}"))
}

/// What follows the first reply. `None` if that is not complete.
fn after_reply(input: &[u8]) -> Option<&[u8]> {
    let (line, rest) = input.split_at(input.iter().position(|byte| *byte == b'\n')? + 1);
    let length = || {
        let digits = line[1..].iter().take_while(|byte| byte.is_ascii_digit());
        digits.fold(0, |length, digit| 10 * length + usize::from(digit - b'0'))
    };
    match line {
        [b'*', ..] => (0..length()).try_fold(rest, |rest, _| after_reply(rest)),
        [b'$', b'0'..=b'9', ..] => rest.get(length() + 2..),
        _ => Some(rest),
    }
}

pub(crate) fn has_increx(address: SocketAddr) -> bool {
    send_commands(address, &[&["INCREX", "probe", "EX", "60"]], 1) == ["*2"]
}

/// Sends commands on a new connection, and returns the given number of reply lines.
pub(crate) fn send_commands(
    address: SocketAddr,
    commands: &[&[&str]],
    lines: usize,
) -> Vec<String> {
    let exchange = || -> io::Result<Vec<String>> {
        let mut stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(REPLY_TIME_MAX))?;
        commands.iter().try_for_each(|command| stream.write_all(encode(command).as_bytes()))?;
        BufReader::new(stream).lines().take(lines).collect()
    };
    exchange().unwrap_or_else(|error| panic!("{commands:?}: {error}"))
}

/// A command as Redis clients write it.
fn encode(words: &[&str]) -> String {
    let mut out = format!("*{}\r\n", words.len());
    for word in words {
        out += &format!("${}\r\n{word}\r\n", word.len());
    }
    out
}
