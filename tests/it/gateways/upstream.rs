//! A mock upstream server that accepts and records requests of any size.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

/// The tokens that an answer to `/calls` says it took, for `envoy-ai`.
pub(super) const TOKENS: usize = 100;

/// The bodies of all requests so far.
type Bodies = Arc<Mutex<Vec<Vec<u8>>>>;

/// Answers `/login` with 401 and other paths with 200. At `/crash` it closes without an answer.
/// At `/headers` it answers with the headers of the request, in lower case. The body
/// `STATUS LOCATION` at `/session` selects a redirect.
pub(super) struct Upstream {
    pub(super) address: SocketAddr,
    bodies: Bodies,
}

impl Upstream {
    pub(super) fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let upstream = Self { address: listener.local_addr().unwrap(), bodies: Bodies::default() };
        let bodies = Arc::clone(&upstream.bodies);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let bodies = Arc::clone(&bodies);
                std::thread::spawn(move || serve(&stream, &bodies));
            }
        });
        upstream
    }

    /// Returns the bodies of the requests since the last call.
    pub(super) fn take(&self) -> Vec<Vec<u8>> {
        std::mem::take(&mut self.bodies.lock().unwrap())
    }
}

/// The address of a new upstream server.
pub(super) fn upstream() -> SocketAddr {
    Upstream::start().address
}

fn serve(mut stream: &TcpStream, bodies: &Bodies) -> Option<()> {
    let mut reader = BufReader::new(stream);
    loop {
        let first = line(&mut reader)?;
        let mut headers = Vec::new();
        let body = body(&mut reader, &mut headers);
        // A request whose body breaks off has reached this server too.
        bodies.lock().unwrap().push(body.clone().unwrap_or_default());
        let body = String::from_utf8_lossy(&body?).into_owned();
        let redirect;
        let (status, text) = match first.split(' ').nth(1)? {
            "/crash" => return None,
            "/headers" => ("200 OK", headers.join("\n")),
            "/login" => ("401 Unauthorized", "who?".to_owned()),
            "/session" => {
                redirect = body.replacen(' ', " Redirect\r\nLocation: ", 1);
                (redirect.as_str(), String::new())
            }
            "/calls" => ("200 OK", format!("{{\"total_tokens\": {TOKENS}}}")),
            _ => ("200 OK", "hello".to_owned()),
        };
        let head = format!("HTTP/1.1 {status}\r\nX-App: yes\r\nContent-Length: {}", text.len());
        stream.write_all(format!("{head}\r\n\r\n{text}").as_bytes()).ok()?;
    }
}

/// The next line in lower case, or `None` at the end of the connection.
fn line(reader: &mut impl BufRead) -> Option<String> {
    let mut bytes = Vec::new();
    (reader.read_until(b'\n', &mut bytes).ok()? > 0).then_some(())?;
    Some(String::from_utf8_lossy(&bytes).trim_end().to_lowercase())
}

/// Reads the headers and the body of a request.
fn body(reader: &mut impl BufRead, headers: &mut Vec<String>) -> Option<Vec<u8>> {
    let (mut length, mut is_chunked, mut body) = (0, false, Vec::new());
    loop {
        match line(reader)?.as_str() {
            "" => break,
            "transfer-encoding: chunked" => is_chunked = true,
            header => {
                headers.push(header.to_owned());
                let named = header.strip_prefix("content-length: ");
                length = named.map_or(Some(length), |text| text.parse().ok())?;
            }
        }
    }
    reader.take(length).read_to_end(&mut body).ok()?;
    while is_chunked {
        let length = u64::from_str_radix(&line(reader)?, 16).ok()?;
        reader.take(length).read_to_end(&mut body).ok()?;
        line(reader)?;
        is_chunked = length > 0;
    }
    Some(body)
}
