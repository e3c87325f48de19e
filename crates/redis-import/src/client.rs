//! A minimal blocking RESP2 client with pipelining, and bounds on the size and depth of replies.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use tollkeeper_platform::tls::{blocking, explain};
use tollkeeper_protocol::client::tls::ClientConfig;

use crate::address::Endpoint;
use crate::error::Error;

/// The timeout for connecting, and for each socket read or write.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

const LINE_BYTES_MAX: u64 = 4096;
/// The maximum nesting of arrays in a reply.
const DEPTH_MAX: usize = 4;

/// The memory budget for the replies to one pipeline.
pub(crate) const REPLIES_BYTES_MAX: usize = 1 << 30;

pub(crate) type Command<'a> = Vec<&'a [u8]>;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    /// A simple string, an integer or a bulk string.
    Text(Vec<u8>),
    Error(String),
    Array(Vec<Reply>),
    Null,
    /// A reply that exceeded the memory budget, and was discarded.
    TooLarge,
}

impl Reply {
    /// Returns the first error in the reply, at any depth.
    pub(crate) fn error(&self) -> Option<&str> {
        match self {
            Self::Error(text) => Some(text),
            Self::Array(all) => all.iter().find_map(Self::error),
            Self::Text(_) | Self::Null | Self::TooLarge => None,
        }
    }

    /// Flattens the reply into its strings, skipping nulls and errors.
    pub(crate) fn into_texts(self) -> Vec<Vec<u8>> {
        match self {
            Self::Text(text) => vec![text],
            Self::Array(all) => all.into_iter().flat_map(Self::into_texts).collect(),
            Self::Error(_) | Self::Null | Self::TooLarge => Vec::new(),
        }
    }

    /// Flattens the reply with lossy UTF-8 conversion. Do not use it for keys or values.
    pub(crate) fn into_strings(self) -> Vec<String> {
        let texts = self.into_texts();
        texts.iter().map(|text| String::from_utf8_lossy(text).into_owned()).collect()
    }
}

/// The parameters for connecting to a server.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Route {
    pub(crate) endpoint: Endpoint,
    /// The name that the server's certificate must have.
    pub(crate) tls_name: String,
    pub(crate) timeout: Duration,
}

impl Route {
    /// Returns the route to a server that the user named.
    pub(crate) fn new(endpoint: &Endpoint) -> Self {
        Self { endpoint: endpoint.clone(), tls_name: endpoint.host().to_owned(), timeout: TIMEOUT }
    }
}

trait Transport: Read + Write {}

impl<T: Read + Write> Transport for T {}

pub(crate) struct Client {
    pub(crate) route: Route,
    stream: BufReader<Box<dyn Transport>>,
    /// The currently selected database.
    database: u32,
}

impl Client {
    pub(crate) fn connect(route: &Route, tls: Option<Arc<ClientConfig>>) -> Result<Self, Error> {
        match open(route, tls) {
            Ok(stream) => {
                Ok(Self { route: route.clone(), stream: BufReader::new(stream), database: 0 })
            }
            Err(cause) => Err(Error::Connect { server: route.endpoint.clone(), cause }),
        }
    }

    /// Sends all commands and returns one reply for each. An error reply does not fail the call.
    ///
    /// Nothing is read until all commands are written, so the replies must be short or the commands
    /// few.
    pub(crate) fn pipeline(&mut self, commands: &[Command<'_>]) -> Result<Vec<Reply>, Error> {
        self.exchange(commands).map_err(|cause| {
            let cause = match cause.kind() {
                io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => {
                    let reason = format!("no reply within {} s", self.route.timeout.as_secs());
                    io::Error::new(io::ErrorKind::TimedOut, reason)
                }
                _ => explain(cause),
            };
            Error::Connection { server: self.route.endpoint.clone(), cause }
        })
    }

    /// Sends one command, and converts an error reply to `Error::Refused`.
    pub(crate) fn call(&mut self, words: &[&[u8]]) -> Result<Reply, Error> {
        let mut reply = match self.pipeline(&[words.to_vec()])?.pop().unwrap_or(Reply::Null) {
            Reply::Error(text) => text,
            Reply::TooLarge => format!("the reply exceeds {REPLIES_BYTES_MAX} bytes"),
            reply => return Ok(reply),
        };
        // A server that does not know `AUTH` quotes its arguments, which include the password.
        if words[0] == b"AUTH" {
            reply.truncate(reply.find(['\'', '`', '"']).unwrap_or(reply.len()));
        }
        let command = words[0].escape_ascii().to_string();
        Err(Error::Refused { server: self.route.endpoint.clone(), command, reply })
    }

    /// Sends `SELECT` only if the database changes, because Redis Cluster rejects the command.
    pub(crate) fn select(&mut self, database: u32) -> Result<(), Error> {
        if database != self.database {
            self.call(&[b"SELECT", database.to_string().as_bytes()])?;
            self.database = database;
        }
        Ok(())
    }

    pub(crate) fn unsuitable_error(&self, reason: &str) -> Error {
        Error::Unsuitable { server: self.route.endpoint.clone(), why: reason.to_owned() }
    }

    fn exchange(&mut self, commands: &[Command<'_>]) -> io::Result<Vec<Reply>> {
        let mut out = Vec::new();
        for words in commands {
            write!(out, "*{}\r\n", words.len())?;
            for word in words {
                write!(out, "${}\r\n", word.len())?;
                out.extend_from_slice(word);
                out.extend_from_slice(b"\r\n");
            }
        }
        self.stream.get_mut().write_all(&out)?;
        self.stream.get_mut().flush()?;
        read_replies(&mut self.stream, commands.len(), REPLIES_BYTES_MAX)
    }
}

fn open(route: &Route, tls: Option<Arc<ClientConfig>>) -> io::Result<Box<dyn Transport>> {
    let timeout = route.timeout;
    match &route.endpoint {
        Endpoint::Unix(_) if tls.is_some() => {
            Err(io::Error::other("TLS is not supported on a Unix socket"))
        }
        Endpoint::Unix(path) => {
            // Connecting blocks for as long as the backlog of a stalled server is full.
            let (sender, connected) = mpsc::channel();
            let path = path.clone();
            std::thread::Builder::new().spawn(move || sender.send(UnixStream::connect(path)))?;
            let stream = connected.recv_timeout(timeout).map_err(|_| io::ErrorKind::TimedOut)??;
            stream.set_read_timeout(Some(timeout))?;
            stream.set_write_timeout(Some(timeout))?;
            Ok(Box::new(stream))
        }
        Endpoint::Tcp { host, port } => {
            let mut result = Err(io::ErrorKind::NotFound.into());
            for found in (host.as_str(), *port).to_socket_addrs()? {
                result = result.or_else(|_| TcpStream::connect_timeout(&found, timeout));
            }
            let stream = result?;
            stream.set_read_timeout(Some(timeout))?;
            stream.set_write_timeout(Some(timeout))?;
            stream.set_nodelay(true)?;
            let Some(tls) = tls else { return Ok(Box::new(stream)) };
            Ok(Box::new(blocking::wrap(stream, tls, &route.tls_name)?))
        }
    }
}

/// Reads `count` replies. Any that does not fit in the remainder of `bytes_max` becomes `TooLarge`.
fn read_replies(
    input: &mut impl BufRead,
    count: usize,
    bytes_max: usize,
) -> io::Result<Vec<Reply>> {
    let mut replies = Vec::new();
    let mut bytes_left = bytes_max;
    for _ in 0..count {
        let mut budget = Some(bytes_left);
        let reply = read_reply(input, 0, &mut budget)?;
        replies.push(if budget.is_some() { reply } else { Reply::TooLarge });
        bytes_left = budget.unwrap_or(bytes_left);
    }
    Ok(replies)
}

/// Reads one reply and subtracts its size from `budget`. Once the budget is exceeded, it becomes
/// `None` and the rest of the reply is discarded.
fn read_reply(
    input: &mut impl BufRead,
    depth: usize,
    budget: &mut Option<usize>,
) -> io::Result<Reply> {
    let invalid = || io::Error::other("the reply is not in the Redis protocol");
    let mut line = Vec::new();
    if input.take(LINE_BYTES_MAX).read_until(b'\n', &mut line)? == 0 {
        return Err(io::Error::other("the server closed the connection"));
    }
    let (kind, text) =
        line.strip_suffix(b"\r\n").and_then(<[u8]>::split_first).ok_or_else(invalid)?;
    let count = str::from_utf8(text).ok().and_then(|text| text.parse::<u32>().ok());

    let bytes = count.filter(|_| *kind == b'$').map_or(text.len(), |length| length as usize);
    *budget = budget.and_then(|left| left.checked_sub(size_of::<Reply>() + bytes));

    Ok(match (kind, count) {
        (b'+' | b':', _) => Reply::Text(text.to_vec()),
        (b'-', _) => Reply::Error(String::from_utf8_lossy(text).into_owned()),
        (b'$' | b'*', None) if text == b"-1" => Reply::Null,
        (b'$', Some(length)) => {
            let mut bytes = Vec::new();
            if budget.is_some() {
                input.take(length.into()).read_to_end(&mut bytes)?;
            } else {
                io::copy(&mut input.take(length.into()), &mut io::sink())?;
            }
            input.read_exact(&mut [0; 2])?;
            Reply::Text(bytes)
        }
        (b'*', Some(count)) if depth < DEPTH_MAX => {
            let mut elements = Vec::new();
            for _ in 0..count {
                let element = read_reply(input, depth + 1, budget)?;
                if budget.is_some() {
                    elements.push(element);
                }
            }
            Reply::Array(elements)
        }
        _ => return Err(invalid()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(mut bytes: &[u8]) -> io::Result<Reply> {
        Ok(read_replies(&mut bytes, 1, REPLIES_BYTES_MAX)?.remove(0))
    }

    #[test]
    fn a_reply_is_read_whole_or_not_at_all() {
        let bytes = b"*3\r\n:5\r\n*2\r\n$4\r\na\r\nb\r\n$-1\r\n-ERR no\r\n";
        let reply = read(bytes).unwrap();
        assert_eq!(reply.error(), Some("ERR no"));
        assert_eq!(reply.into_strings(), ["5", "a\r\nb"]);
        assert!((0..bytes.len()).all(|end| read(&bytes[..end]).is_err()));
        for wrong in ["HTTP/1.1 400 Bad Request\r\n", "$4294967295\r\nx", &"*1\r\n".repeat(99)] {
            assert!(read(wrong.as_bytes()).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_reply_that_is_too_large_is_skipped_and_the_next_one_is_read() {
        let bytes = format!(":1\r\n*2\r\n$900\r\n{}\r\n:2\r\n:3\r\n", "x".repeat(900));
        let replies = read_replies(&mut bytes.as_bytes(), 3, 500).unwrap();
        assert_eq!(replies, [Reply::Text("1".into()), Reply::TooLarge, Reply::Text("3".into())]);
    }
}
