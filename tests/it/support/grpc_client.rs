//! A gRPC client for Envoy's rate limit service, with its own message definitions.

use bytes::Bytes;
use h2::RecvStream;
use h2::client::{ResponseFuture, SendRequest};
use hyper::{HeaderMap, Request, Response};
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::runtime::Runtime;
use tollkeeper_testkit::Daemon;

pub(crate) const HEALTH: &str = "/grpc.health.v1.Health/Check";
pub(crate) const SHOULD_RATE_LIMIT: &str =
    "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit";

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Call {
    #[prost(string, tag = "1")]
    pub(crate) domain: String,
    #[prost(message, repeated, tag = "2")]
    pub(crate) descriptors: Vec<Descriptor>,
    #[prost(uint32, tag = "3")]
    pub(crate) hits_addend: u32,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Descriptor {
    #[prost(message, repeated, tag = "1")]
    pub(crate) entries: Vec<Entry>,
    #[prost(message, optional, tag = "2")]
    pub(crate) limit: Option<Number>,
    #[prost(message, optional, tag = "3")]
    pub(crate) hits_addend: Option<Number>,
    #[prost(bool, tag = "4")]
    pub(crate) is_negative_hits: bool,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Entry {
    #[prost(string, tag = "1")]
    pub(crate) key: String,
    #[prost(bytes = "vec", tag = "2")]
    pub(crate) value: Vec<u8>,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Number {
    #[prost(uint64, tag = "1")]
    pub(crate) value: u64,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Answer {
    #[prost(int32, tag = "1")]
    pub(crate) code: i32,
    #[prost(message, repeated, tag = "2")]
    pub(crate) statuses: Vec<Status>,
    #[prost(message, repeated, tag = "3")]
    pub(crate) headers: Vec<Header>,
    #[prost(bytes = "vec", tag = "5")]
    pub(crate) raw_body: Vec<u8>,
    #[prost(message, optional, tag = "6")]
    pub(crate) metadata: Option<Struct>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Status {
    #[prost(int32, tag = "1")]
    pub(crate) code: i32,
    #[prost(message, optional, tag = "2")]
    pub(crate) limit: Option<Limit>,
    #[prost(uint32, tag = "3")]
    pub(crate) remaining: u32,
    #[prost(message, optional, tag = "4")]
    pub(crate) until_reset: Option<Span>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Limit {
    #[prost(uint32, tag = "1")]
    pub(crate) requests: u32,
    #[prost(int32, tag = "2")]
    pub(crate) unit: i32,
    #[prost(string, tag = "3")]
    pub(crate) name: String,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Span {
    #[prost(int64, tag = "1")]
    pub(crate) seconds: i64,
    #[prost(int32, tag = "2")]
    pub(crate) nanos: i32,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Header {
    #[prost(string, tag = "1")]
    pub(crate) key: String,
    #[prost(string, tag = "2")]
    pub(crate) value: String,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Struct {
    #[prost(btree_map = "string, message", tag = "1")]
    pub(crate) fields: std::collections::BTreeMap<String, Value>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Value {
    #[prost(string, tag = "3")]
    pub(crate) text: String,
}

pub(crate) const OK: i32 = 1;
pub(crate) const OVER_LIMIT: i32 = 2;

impl Answer {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        let header = self.headers.iter().find(|header| header.key == name);
        header.map(|header| header.value.as_str())
    }

    pub(crate) fn metadata(&self, name: &str) -> Option<&str> {
        Some(&self.metadata.as_ref()?.fields.get(name)?.text)
    }

    pub(crate) fn remaining(&self) -> Vec<u32> {
        self.statuses.iter().map(|status| status.remaining).collect()
    }
}

pub(crate) fn descriptor(entries: &[(&str, &str)]) -> Descriptor {
    let entry = |(key, value): &(&str, &str)| Entry {
        key: (*key).to_owned(),
        value: value.as_bytes().to_vec(),
    };
    Descriptor { entries: entries.iter().map(entry).collect(), ..Descriptor::default() }
}

/// A gRPC call that failed.
#[derive(Debug, PartialEq)]
pub(crate) struct Refused {
    pub(crate) status: u16,
    pub(crate) message: String,
}

pub(crate) fn framed(message: &[u8]) -> Bytes {
    let mut body = vec![0];
    body.extend_from_slice(&(message.len() as u32).to_be_bytes());
    body.extend_from_slice(message);
    body.into()
}

/// A connection to a server's rate limit service.
pub(crate) struct Connection {
    pub(crate) send: SendRequest<Bytes>,
    /// The deadline of each call, in the form of `grpc-timeout`.
    pub(crate) timeout: Option<&'static str>,
    /// The token in each call.
    pub(crate) token: Option<String>,
}

impl Connection {
    pub(crate) async fn open(daemon: &Daemon) -> Self {
        Self::over(tokio::net::TcpStream::connect(daemon.address_for("rls")).await.unwrap()).await
    }

    pub(crate) async fn over<S>(stream: S) -> Self
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let (send, connection) = h2::client::handshake(stream).await.unwrap();
        tokio::spawn(async move { drop(connection.await) });
        Self { send, timeout: None, token: None }
    }

    /// Sends a body unchanged, and does not wait for the answer.
    pub(crate) fn begin(&mut self, path: &str, body: Bytes) -> ResponseFuture {
        let request = Request::post(format!("http://x{path}"))
            .header("content-type", "application/grpc")
            .header("te", "trailers");
        let request = match self.timeout {
            Some(timeout) => request.header("grpc-timeout", timeout),
            None => request,
        };
        let request = match &self.token {
            Some(token) => request.header("authorization", format!("Bearer {token}")),
            None => request,
        };
        let (response, mut stream) =
            self.send.send_request(request.body(()).unwrap(), false).unwrap();
        stream.send_data(body, true).unwrap();
        response
    }

    /// Sends a body unchanged, and reads the answer.
    pub(crate) async fn raw(&mut self, path: &str, body: Bytes) -> Result<Vec<u8>, Refused> {
        self.send = self.send.clone().ready().await.unwrap();
        read(self.begin(path, body).await.unwrap()).await
    }

    pub(crate) async fn call(&mut self, call: &Call) -> Result<Answer, Refused> {
        let body = self.raw(SHOULD_RATE_LIMIT, framed(&call.encode_to_vec())).await?;
        Ok(Answer::decode(&body[5..]).unwrap())
    }
}

/// A connection with blocking calls.
pub(crate) struct Client {
    pub(crate) runtime: Runtime,
    pub(crate) connection: Connection,
}

impl Client {
    pub(crate) fn connect(daemon: &Daemon) -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let connection = runtime.block_on(Connection::open(daemon));
        Self { runtime, connection }
    }

    pub(crate) fn raw(&mut self, path: &str, body: Bytes) -> Result<Vec<u8>, Refused> {
        self.runtime.block_on(self.connection.raw(path, body))
    }

    pub(crate) fn call(&mut self, call: &Call) -> Result<Answer, Refused> {
        self.runtime.block_on(self.connection.call(call))
    }

    pub(crate) fn check(&mut self, domain: &str, descriptors: &[Descriptor]) -> Answer {
        let call =
            Call { domain: domain.to_owned(), descriptors: descriptors.to_vec(), hits_addend: 0 };
        self.call(&call).unwrap()
    }
}

pub(crate) async fn read(response: Response<RecvStream>) -> Result<Vec<u8>, Refused> {
    assert_eq!(response.status(), 200);
    let (head, mut body) = response.into_parts();
    let mut bytes = Vec::new();
    while let Some(data) = body.data().await {
        let data = data.unwrap();
        body.flow_control().release_capacity(data.len()).unwrap();
        bytes.extend_from_slice(&data);
    }
    let trailers = body.trailers().await.unwrap().unwrap_or(head.headers);
    outcome(&trailers, bytes)
}

fn outcome(trailers: &HeaderMap, body: Vec<u8>) -> Result<Vec<u8>, Refused> {
    let text = |name: &str| trailers.get(name).map(|value| value.to_str().unwrap().to_owned());
    let status = text("grpc-status").unwrap().parse().unwrap();
    match status {
        0 => Ok(body),
        _ => Err(Refused { status, message: text("grpc-message").unwrap_or_default() }),
    }
}
