//! Diagnoses an address that is malformed or belongs to another protocol's port. This only runs
//! after a command has failed.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream, ToSocketAddrs};
use std::os::unix::net::UnixStream;
use std::process::ExitCode;
use std::sync::mpsc;
use std::time::Duration;

use tollkeeper_protocol::client::socket_path;

use crate::config::{ADMIN, LISTEN};
use crate::tls::issue::is_valid_host;

/// The timeout for each step of `speaks_redis`.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The type of the SETTINGS frame, which an HTTP/2 server sends first (RFC 9113, section 6.5).
const HTTP2_SETTINGS: u8 = 4;

/// The protocol found at an address where the binary protocol was expected.
#[derive(Clone, Copy)]
pub(super) enum OtherProtocol {
    Http,
    Grpc,
    Redis,
    Unknown,
}

impl OtherProtocol {
    /// Guesses the protocol from the first four bytes of a response, which the client read as a
    /// frame length.
    pub(super) fn from_length(length: u64) -> Self {
        match length.to_le_bytes() {
            [b'H', b'T', b'T', b'P', ..] => Self::Http,
            [0, _, _, HTTP2_SETTINGS, ..] => Self::Grpc,
            [b'-', b'A'..=b'Z', ..] => Self::Redis,
            _ => Self::Unknown,
        }
    }

    /// Prints an error that names the protocol found, and returns the exit code.
    pub(super) fn print(self, server: &str) -> ExitCode {
        let found = match self {
            Self::Http => "speaks HTTP, like the admin port and --http",
            Self::Grpc => "speaks gRPC, like --rls for Envoy",
            Self::Redis => "speaks the Redis protocol, like --resp",
            Self::Unknown => "sent a response that is not valid in the binary protocol",
        };
        super::fail(&format!("{server} {found}; {}", server_address_hint()))
    }
}

pub(super) fn server_address_hint() -> String {
    format!("this command needs the binary port (`serve --listen`), by default `--server {LISTEN}`")
}

pub(super) fn admin_address_hint() -> String {
    format!("this command needs the admin port (`serve --admin`), by default `--admin {ADMIN}`")
}

/// Prints the most specific explanation for a failed connection, and returns the exit code.
pub(super) fn unreachable_server(server: &str, error: &io::Error) -> ExitCode {
    if let Some(intended) =
        suggest_address(server, LISTEN.port()).filter(|intended| intended != server)
    {
        return super::fail(&format!("`{server}` is not HOST:PORT; write `--server {intended}`"));
    }
    match error.kind() {
        // A Redis server waits for the end of a line, so the handshake times out.
        ErrorKind::TimedOut | ErrorKind::WouldBlock if speaks_redis(server).unwrap_or(false) => {
            OtherProtocol::Redis.print(server)
        }
        // TLS errors are also `InvalidData`, but have an inner error.
        ErrorKind::InvalidData if error.get_ref().is_none() => OtherProtocol::Unknown.print(server),
        _ => super::fail_unreachable(server, error),
    }
}

/// Returns the `HOST:PORT` that `text` probably means, given a URL, a bare host or a bare port.
/// Returns `None` for a Unix socket or an invalid address.
pub(super) fn suggest_address(text: &str, default_port: u16) -> Option<String> {
    if text.starts_with("unix:") || text.starts_with(['/', '.']) || text.ends_with(".sock") {
        return None;
    }

    let text = text.split_once("://").map_or(text, |(_, rest)| rest).split('/').next()?;
    if text.parse::<SocketAddr>().is_ok() {
        return Some(text.to_owned());
    }
    if let Ok(ip) = text.trim_matches(['[', ']']).parse::<IpAddr>() {
        return Some(SocketAddr::new(ip, default_port).to_string());
    }

    let (host, port) = match text.split_once(':') {
        Some((host, port)) => (host, port.parse().ok()?),
        None if text.bytes().all(|byte| byte.is_ascii_digit()) => ("", text.parse().ok()?),
        None => (text, default_port),
    };
    let host = if host.is_empty() { "127.0.0.1" } else { host };
    is_valid_host(host).then(|| format!("{host}:{port}"))
}

/// Probes `server` with a Redis `PING`.
fn speaks_redis(server: &str) -> io::Result<bool> {
    if let Some(path) = socket_path(server)? {
        // Connecting blocks for as long as the backlog of a stalled server is full.
        let (sender, connected) = mpsc::channel();
        let path = path.to_owned();
        std::thread::Builder::new().spawn(move || sender.send(UnixStream::connect(path)))?;
        let stream = connected.recv_timeout(PROBE_TIMEOUT).map_err(io::Error::other)??;
        stream.set_read_timeout(Some(PROBE_TIMEOUT))?;
        return responds_to_ping(stream);
    }

    let connect = |address| TcpStream::connect_timeout(&address, PROBE_TIMEOUT).ok();
    let Some(stream) = server.to_socket_addrs()?.find_map(connect) else { return Ok(false) };
    stream.set_read_timeout(Some(PROBE_TIMEOUT))?;
    responds_to_ping(stream)
}

fn responds_to_ping(mut stream: impl Read + Write) -> io::Result<bool> {
    let mut start = [0; 2];
    stream.write_all(b"PING\r\n")?;
    stream.read_exact(&mut start)?;
    Ok(matches!(start, [b'+' | b'-', b'A'..=b'Z']))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_corrected_only_if_its_meaning_is_clear() {
        for (text, intended) in [
            ("80", "127.0.0.1:80"),
            (":80", "127.0.0.1:80"),
            ("::1", "[::1]:7"),
            ("a.example", "a.example:7"),
            ("https://[::1]:80/v1", "[::1]:80"),
        ] {
            assert_eq!(suggest_address(text, 7).as_deref(), Some(intended));
        }
        for text in ["", "70000", "a:b", "unix:/a", "./a", "a.sock", "redis://u:secret@a:1"] {
            assert_eq!(suggest_address(text, 7), None, "{text}");
        }
    }
}
