//! A blocking client for Redis' protocol, version 2. It sends several commands at once, and reads their
//! replies.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use tollkeeper_protocol::client::tls::ClientConfig;

use crate::tls::{blocking, explain};

/// The longest wait for a connection, and for the next bytes of a reply.
const TIME_MAX: Duration = Duration::from_secs(30);

/// The longest line of a reply, and how deep its arrays may be nested.
const LINE_BYTES_MAX: u64 = 4096;
const DEPTH_MAX: usize = 4;

/// The words of a command.
pub(super) type Command<'a> = Vec<&'a [u8]>;

/// A reply. Numbers and simple strings are text too.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Reply {
    Text(Vec<u8>),
    Error(String),
    Array(Vec<Reply>),
    Null,
}

impl Reply {
    /// The first error in it.
    pub(super) fn error(&self) -> Option<&str> {
        match self {
            Self::Error(text) => Some(text),
            Self::Array(all) => all.iter().find_map(Self::error),
            Self::Text(_) | Self::Null => None,
        }
    }

    /// All texts in it, in their order.
    pub(super) fn texts(&self) -> Vec<&[u8]> {
        match self {
            Self::Text(text) => vec![text],
            Self::Array(all) => all.iter().flat_map(Self::texts).collect(),
            Self::Error(_) | Self::Null => Vec::new(),
        }
    }
}

trait Wire: Read + Write {}

impl<T: Read + Write> Wire for T {}

pub(super) struct Client {
    /// For messages.
    address: String,
    stream: BufReader<Box<dyn Wire>>,
}

impl Client {
    /// Connects to `HOST:PORT`.
    pub(super) fn connect(address: &str, tls: Option<Arc<ClientConfig>>) -> io::Result<Self> {
        let connect = || -> io::Result<Box<dyn Wire>> {
            let mut tried = Err(io::ErrorKind::NotFound.into());
            for found in address.to_socket_addrs()? {
                tried = tried.or_else(|_| TcpStream::connect_timeout(&found, TIME_MAX));
            }
            let stream = tried?;
            stream.set_read_timeout(Some(TIME_MAX))?;
            stream.set_write_timeout(Some(TIME_MAX))?;
            let Some(tls) = tls else { return Ok(Box::new(stream)) };
            let host =
                address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
            Ok(Box::new(blocking::wrap(stream, tls, host)?))
        };
        let stream = connect()
            .map_err(|error| io::Error::other(format!("cannot connect to {address}: {error}")))?;
        Ok(Self { address: address.to_owned(), stream: BufReader::new(stream) })
    }

    /// Sends commands, and returns their replies. These must be short, or the commands few: it reads
    /// nothing before all are sent.
    pub(super) fn call_all(&mut self, commands: &[Command<'_>]) -> io::Result<Vec<Reply>> {
        let mut out = Vec::new();
        for words in commands {
            write!(out, "*{}\r\n", words.len())?;
            for word in words {
                write!(out, "${}\r\n", word.len())?;
                out.extend([word, &b"\r\n"[..]].concat());
            }
        }
        let stream = &mut self.stream;
        let sent = stream.get_mut().write_all(&out).and_then(|()| stream.get_mut().flush());
        let replies = sent.and_then(|()| commands.iter().map(|_| read_reply(stream, 0)).collect());
        replies.map_err(|error| self.failure(&explain(error).to_string()))
    }

    /// Sends a command that must succeed.
    pub(super) fn call(&mut self, words: &[&[u8]]) -> io::Result<Reply> {
        match self.call_all(&[words.to_vec()])?.pop().unwrap_or(Reply::Null) {
            Reply::Error(text) => {
                Err(self.failure(&format!("{} failed: {text}", words[0].escape_ascii())))
            }
            reply => Ok(reply),
        }
    }

    /// An error about this server.
    pub(super) fn failure(&self, what: &str) -> io::Error {
        io::Error::other(format!("{}: {what}", self.address))
    }
}

fn read_reply(input: &mut impl BufRead, depth: usize) -> io::Result<Reply> {
    let invalid = || io::Error::other("it does not speak the protocol of Redis");
    let mut line = Vec::new();
    if input.take(LINE_BYTES_MAX).read_until(b'\n', &mut line)? == 0 {
        return Err(io::Error::other("it has closed the connection"));
    }
    let (kind, text) =
        line.strip_suffix(b"\r\n").and_then(<[u8]>::split_first).ok_or_else(invalid)?;
    let count = str::from_utf8(text).ok().and_then(|text| text.parse::<u32>().ok());
    Ok(match (kind, count) {
        (b'+' | b':', _) => Reply::Text(text.to_vec()),
        (b'-', _) => Reply::Error(String::from_utf8_lossy(text).into_owned()),
        (b'$' | b'*', None) if text == b"-1" => Reply::Null,
        (b'$', Some(length)) => {
            let mut bytes = Vec::new();
            input.take(length.into()).read_to_end(&mut bytes)?;
            input.read_exact(&mut [0; 2]).map(|()| Reply::Text(bytes))?
        }
        (b'*', Some(count)) if depth < DEPTH_MAX => Reply::Array(
            (0..count).map(|_| read_reply(input, depth + 1)).collect::<Result<_, _>>()?,
        ),
        _ => return Err(invalid()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_is_read_whole_or_not_at_all() {
        let bytes = b"*3\r\n:5\r\n*2\r\n$4\r\na\r\nb\r\n$-1\r\n-ERR no\r\n";
        let reply = read_reply(&mut &bytes[..], 0).unwrap();
        assert_eq!((reply.texts(), reply.error()), (vec![&b"5"[..], b"a\r\nb"], Some("ERR no")));
        assert!((0..bytes.len()).all(|end| read_reply(&mut &bytes[..end], 0).is_err()));
        for wrong in ["HTTP/1.1 400 Bad Request\r\n", "$4294967295\r\nx", &"*1\r\n".repeat(99)] {
            assert!(read_reply(&mut wrong.as_bytes(), 0).is_err(), "{wrong}");
        }
    }
}
