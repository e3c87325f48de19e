//! A mock HTTP/1.1 application that fails, streams, hangs and accepts WebSockets. It also sends a
//! rate limit header of its own.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

use tollkeeper_testkit::until;

/// The value of `X-RateLimit-Remaining` that the application sends.
pub(super) const OWN_REMAINING: &str = "old-limiter";

/// The handshake's key and its digest, from the example in RFC 6455.
pub(super) const WEBSOCKET_KEY: &str = "dGhlIHNhbXBsZSBub25jZQ==";
const WEBSOCKET_ACCEPT: &str = "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=";

/// Things that have happened, as `EVENT TEAM`.
type Events = Mutex<BTreeSet<String>>;

pub(super) struct Application {
    pub(super) address: SocketAddr,
    events: Arc<Events>,
}

impl Application {
    pub(super) fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let application = Self { address: listener.local_addr().unwrap(), events: Arc::default() };
        let events = Arc::clone(&application.events);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let events = Arc::clone(&events);
                std::thread::spawn(move || serve(&stream, &events));
            }
        });
        application
    }

    pub(super) fn has_received(&self, team: &str) -> bool {
        self.events.lock().unwrap().contains(&format!("received {team}"))
    }

    /// Lets the team's response to `/stream/finite` finish.
    pub(super) fn finish_stream(&self, team: &str) {
        self.events.lock().unwrap().insert(format!("finish {team}"));
    }
}

/// Serves one request, and closes the connection.
fn serve(mut stream: &TcpStream, events: &Events) -> Option<()> {
    let mut reader = BufReader::new(stream);
    let lines = (&mut reader).lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let path = head.first()?.split(' ').nth(1)?;
    let team = head
        .iter()
        .find_map(|line| line.to_lowercase().strip_prefix("x-team: ").map(str::to_owned));
    let team = team.unwrap_or_default();
    let is_first = events.lock().unwrap().insert(format!("received {team}"));

    let mut send = |text: &str| stream.write_all(text.as_bytes()).ok();
    let start = |status: &str| {
        format!(
            "HTTP/1.1 {status}\r\nConnection: close\r\nX-RateLimit-Remaining: {OWN_REMAINING}\r\n"
        )
    };
    let whole = |status: &str, headers: &str, body: &str| {
        format!("{}{headers}Content-Length: {}\r\n\r\n{body}", start(status), body.len())
    };
    let first_chunk =
        format!("{}Transfer-Encoding: chunked\r\n\r\n5\r\nfirst\r\n", start("200 OK"));
    match path {
        "/v1/crash" => None,
        "/v1/hang" | "/slow/hang" => reader.read_to_end(&mut Vec::new()).ok().map(drop),
        "/stream/endless" => {
            send(&first_chunk)?;
            reader.read_to_end(&mut Vec::new()).ok().map(drop)
        }
        "/stream/finite" => {
            send(&first_chunk)?;
            let finish = format!("finish {team}");
            until("the stream may finish", || events.lock().unwrap().contains(&finish));
            send("4\r\nlast\r\n0\r\n\r\n")
        }
        "/stream/websocket" => {
            send(&format!(
                "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
                 Sec-WebSocket-Accept: {WEBSOCKET_ACCEPT}\r\n\r\n"
            ))?;
            std::io::copy(&mut reader, &mut stream).ok().map(drop)
        }
        "/retry/busy" if is_first => send(&whole("503 Service Unavailable", "", "busy")),
        "/missing/once" if is_first => send(&whole("404 Not Found", "", "missing")),
        "/login/page" | "/login/custom" => send(&whole("401 Unauthorized", "", "wrong password")),
        "/intercept/" => send(&whole("404 Not Found", "", "missing")),
        "/v1/download" => send(&whole("200 OK", "X-Accel-Redirect: /protected/file.txt\r\n", "")),
        "/v1/handoff" => send(&whole("200 OK", "X-Accel-Redirect: /v1/ok\r\n", "")),
        "/50x.html" => send(&whole("200 OK", "", "sorry")),
        "/site/file.txt" => send(&whole("200 OK", "", "file")),
        _ if path.starts_with("/site/") => send(&whole("200 OK", "", "home")),
        _ => send(&whole("200 OK", "", "hello")),
    }
}
