//! Unusual and oversized requests to send through gateways.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};

use tollkeeper_testkit::WAIT_TIMEOUT;
use tollkeeper_testkit::http::Response;

const KIB: usize = 1024;

/// A POST.
#[derive(Default)]
pub(super) struct Post {
    pub(super) name: String,
    /// What follows `/calls` in the URL.
    url: Vec<u8>,
    headers: Vec<u8>,
    pub(super) body: Vec<u8>,
    is_chunked: bool,
}

impl Post {
    fn header(name: &str, value: &[u8]) -> Self {
        let headers = [name.as_bytes(), b": ", value, b"\r\n"].concat();
        Self { name: format!("{name} of {}", describe(value)), headers, ..Self::default() }
    }

    fn headers(count: usize, size: usize) -> Self {
        let value = "x".repeat(size);
        let headers = (0..count).flat_map(|index| format!("x-{index}: {value}\r\n").into_bytes());
        let name = format!("{count} headers of {size} bytes");
        Self { name, headers: headers.collect(), ..Self::default() }
    }

    fn url(start: &str, rest: &[u8]) -> Self {
        let url = [start.as_bytes(), rest].concat();
        Self { name: format!("a URL with {start} and {}", describe(rest)), url, ..Self::default() }
    }

    fn body(size: usize, is_chunked: bool) -> Self {
        let body = (0..size).map(|index| (index % 251) as u8).collect();
        let name = format!("a body of {size} bytes, chunked: {is_chunked}");
        Self { name, body, is_chunked, ..Self::default() }
    }

    /// Returns the status. A gateway may refuse a request by closing the connection.
    pub(super) fn send(&self, address: SocketAddr, team: &[u8]) -> Option<u16> {
        let start = b" HTTP/1.1\r\nhost: api.example\r\nconnection: close\r\nx-team: ";
        let head: [&[u8]; 7] =
            [b"POST /calls", &self.url, start, team, b"\r\nx-tenant-id: ", team, b"\r\n"];
        let mut bytes = [&head.concat()[..], &self.headers].concat();
        if self.is_chunked {
            bytes.extend(b"transfer-encoding: chunked\r\n\r\n");
            for chunk in self.body.chunks(5000).chain([&[][..]]) {
                bytes
                    .extend([format!("{:x}\r\n", chunk.len()).as_bytes(), chunk, b"\r\n"].concat());
            }
        } else {
            bytes.extend(format!("content-length: {}\r\n\r\n", self.body.len()).bytes());
            bytes.extend(&self.body);
        }
        let stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        // The answer may come before the gateway has read the request.
        std::thread::scope(|scope| {
            scope.spawn(|| (&stream).write_all(&bytes));
            let status = status(&stream);
            let _ = stream.shutdown(Shutdown::Both);
            status
        })
    }
}

/// Reads one answer. Some gateways keep the connection open after it.
fn status(mut stream: &TcpStream) -> Option<u16> {
    let (mut text, mut buffer) = (String::new(), [0; 4096]);
    loop {
        let count = stream.read(&mut buffer).unwrap_or(0);
        text.push_str(&String::from_utf8_lossy(&buffer[..count]));
        let head = text.find("\r\n\r\n").map(|end| text.split_at(end + 4));
        let answer = head.and_then(|(head, body)| Some((Response::parse(head).ok()?, body)));
        let is_whole = answer.as_ref().is_some_and(|(head, body)| {
            head.header("content-length")
                .map_or(head.status != 200, |length| length == body.len().to_string())
        });
        if is_whole || count == 0 {
            return answer.map(|(head, _)| head.status);
        }
    }
}

pub(super) fn describe(value: &[u8]) -> String {
    format!("{} bytes ({})", value.len(), value[..value.len().min(8)].escape_ascii())
}

fn text(size: usize) -> Vec<u8> {
    vec![b'x'; size]
}

/// Requests that must pass while there is quota.
pub(super) fn ordinary() -> Vec<Post> {
    vec![
        Post::header("authorization", &[b"Bearer ", &text(7 * KIB)[..]].concat()),
        Post::header("cookie", b"name=caf\xe9"),
        Post::headers(90, 20),
        Post::url("?q=", &text(4 * KIB)),
        Post::body(10, false),
        Post::body(10, true),
        Post::body(300 * KIB, false),
        Post::body(300 * KIB, true),
    ]
}

/// Requests that a gateway may refuse. Their sizes are near the maximum sizes of the gateways and
/// the server.
pub(super) fn extreme() -> Vec<Post> {
    let mut all = vec![Post::body(2048 * KIB, false), Post::body(2048 * KIB, true)];
    for size in [8, 15, 31, 59, 65, 130, 255, 257, 520, 1000, 1024].map(|size| size * KIB) {
        all.push(Post::header("x-pad", &text(size)));
        all.push(Post::headers(size / (4 * KIB), 4 * KIB));
        all.extend(["?q=", "/"].map(|start| Post::url(start, &text(size))));
    }
    all.extend([97, 101, 129, 257, 1000, 1025, 2000].map(|count| Post::headers(count, 1)));
    for value in [&b"\xff\xfe"[..], b"a\x01b", b"\x7f", b"%", b"%ff%00", b"\"\\", b"{x}"] {
        all.extend(["?q=", "/"].map(|start| Post::url(start, value)));
        let names = ["x-pad", "x-user", "x-tier", "x-request-id", "x-forwarded-for"];
        all.extend(names.map(|name| Post::header(name, value)));
    }
    all.push(Post::header("x-user", &text(40 * KIB)));
    all.push(Post::header("expect", b"nothing"));
    all.push(Post::header("connection", b"x-forwarded-uri, x-forwarded-method"));
    all.push(Post::header("connection", b"upgrade\r\nupgrade: websocket"));
    all
}

/// Names of teams that must be counted or refused.
pub(super) fn teams() -> Vec<Vec<u8>> {
    vec![b"caf\xe9\xff".to_vec(), text(2 * KIB), text(7 * KIB), text(25 * KIB), text(70 * KIB)]
}
