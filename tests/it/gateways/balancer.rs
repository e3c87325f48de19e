//! An nginx load balancer in front of a gateway, and clients with distinct source addresses.

use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::Path;

use tollkeeper_testkit::http::{Response, read_to_end};
use tollkeeper_testkit::{Daemon, WAIT_TIMEOUT};

use super::front::{Files, Front, front};
use super::{Gateway, NGINX};

/// The first address of the balancers' network, which has 24 bits.
pub(super) const NETWORK: &str = "127.0.9.0";

/// The balancer, as the gateway sees it.
pub(super) const BALANCER: Client = Client(Ipv4Addr::new(127, 0, 9, 1));

/// It passes on all headers, and sends the requests of all clients over one connection.
const CONFIG: &str = r#"pid nginx.pid;
events {}
http {
    access_log off;
    underscores_in_headers on;
    upstream gateway { server 127.0.0.1:9000; keepalive 1; }
    server {
        listen 127.0.0.1:8080;
        location / {
            proxy_pass http://gateway;
            proxy_bind BALANCER;
            proxy_http_version 1.1;
            proxy_set_header Connection "";
            proxy_set_header Host $http_host;
            proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;
        }
    }
}
"#;

/// Starts nginx as the balancer of `gateway`.
pub(super) fn balancer(nginx: &Path, daemon: &Daemon, gateway: &Front) -> Front {
    front(&Gateway { prepare: take_config, ..NGINX }, nginx, daemon, gateway.address)
}

fn take_config(files: &mut Files) {
    files.insert("nginx.conf".to_owned(), CONFIG.replace("BALANCER", &BALANCER.0.to_string()));
}

/// Connects from this address on loopback.
#[derive(Clone, Copy, Debug)]
pub(super) struct Client(pub(super) Ipv4Addr);

impl Client {
    /// A client that nobody trusts.
    pub(super) fn numbered(number: u8) -> Self {
        Self(Ipv4Addr::new(127, 0, 1, number))
    }

    /// `request` is a method and a path.
    pub(super) fn send(self, front: &Front, request: &str, headers: &[&str]) -> Response {
        self.send_to(front.address, request, headers)
    }

    pub(super) fn send_to(self, address: SocketAddr, request: &str, headers: &[&str]) -> Response {
        let usual = ["host: api.example", "connection: close", "content-length: 0"];
        let headers = [&usual[..], headers].concat().join("\r\n");

        let mut stream = self.connect(address).unwrap();
        stream.write_all(format!("{request} HTTP/1.1\r\n{headers}\r\n\r\n").as_bytes()).unwrap();
        Response::parse(&String::from_utf8_lossy(&read_to_end(&mut stream))).unwrap()
    }

    /// The standard library cannot choose the source of a connection.
    fn connect(self, address: SocketAddr) -> std::io::Result<TcpStream> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
        let socket = tokio::net::TcpSocket::new_v4()?;
        socket.bind(SocketAddr::from((self.0, 0)))?;

        let stream = runtime.block_on(socket.connect(address))?.into_std()?;
        stream.set_nonblocking(false)?;
        stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        Ok(stream)
    }
}
