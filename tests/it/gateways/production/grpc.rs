//! A mock gRPC server and a client, on HTTP/2 without TLS.

use std::net::SocketAddr;

use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use h2::server::SendResponse;
use h2::{RecvStream, SendStream};
use hyper::{HeaderMap, Request, Response};
use tokio::net::{TcpListener, TcpStream};
use tollkeeper_testkit::WAIT_TIMEOUT;

use super::caller::Caller;

/// An empty message with its length prefix.
pub(super) const MESSAGE: Bytes = Bytes::from_static(&[0; 5]);

/// Runs a client. Panics after [`WAIT_TIMEOUT`].
pub(super) fn block_on<T>(future: impl Future<Output = T>) -> T {
    runtime().block_on(async { tokio::time::timeout(WAIT_TIMEOUT, future).await.unwrap() })
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
}

/// Starts the service `shop.Auth`. `Refuse` fails before it sends a message, and `Break` fails
/// afterwards. The other methods echo each message.
pub(super) fn start_server() -> SocketAddr {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        runtime().block_on(async {
            let listener = TcpListener::from_std(listener).unwrap();
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve_connection(stream));
            }
        });
    });
    address
}

async fn serve_connection(stream: TcpStream) -> Option<()> {
    let mut connection = h2::server::handshake(stream).await.ok()?;
    loop {
        let (request, respond) = connection.accept().await?.ok()?;
        tokio::spawn(serve_call(request, respond));
    }
}

async fn serve_call(request: Request<RecvStream>, mut respond: SendResponse<Bytes>) -> Option<()> {
    let (head, mut messages) = request.into_parts();
    let response = Response::builder().header("content-type", "application/grpc");
    if head.uri.path().ends_with("/Refuse") {
        while messages.data().await.is_some() {}
        let response = response.header("grpc-status", "16").body(()).unwrap();
        return respond.send_response(response, true).ok().map(drop);
    }

    let mut stream = respond.send_response(response.body(()).unwrap(), false).ok()?;
    while let Some(message) = messages.data().await {
        stream.send_data(message.ok()?, false).ok()?;
    }
    let status = if head.uri.path().ends_with("/Break") { "16" } else { "0" };
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", status.parse().unwrap());
    stream.send_trailers(trailers).ok()
}

pub(super) async fn connect(caller: &Caller<'_>) -> SendRequest<Bytes> {
    let stream = TcpStream::connect(caller.http2_address).await.unwrap();
    let (client, connection) = h2::client::handshake(stream).await.unwrap();
    tokio::spawn(connection);
    client.ready().await.unwrap()
}

/// Starts a call, and sends one message without ending the request.
pub(super) async fn start_call(
    caller: &Caller<'_>,
    method: &str,
) -> (ResponseFuture, SendStream<Bytes>) {
    let request = Request::post(format!("http://x/shop.Auth/{method}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .header("x-team", &caller.team);
    let mut client = connect(caller).await;
    let (response, mut stream) = client.send_request(request.body(()).unwrap(), false).unwrap();
    stream.send_data(MESSAGE, false).unwrap();
    (response, stream)
}

/// Makes a unary call, and returns the result of [`read_status`].
pub(super) fn call(caller: &Caller<'_>, method: &str) -> String {
    block_on(async {
        let (response, mut stream) = start_call(caller, method).await;
        stream.send_data(Bytes::new(), true).unwrap();
        read_status(response.await.unwrap()).await
    })
}

/// Reads the rest of a response. Returns the gRPC status, or else what makes the response invalid
/// for a gRPC client.
pub(super) async fn read_status(response: Response<RecvStream>) -> String {
    let (head, mut body) = response.into_parts();
    if head.status != 200 {
        return format!("HTTP {}", head.status.as_u16());
    }
    assert_eq!(head.headers["content-type"], "application/grpc");
    // The headers count only if they end the stream, without any DATA frame.
    let mut has_data = false;
    while let Some(Ok(_)) = body.data().await {
        has_data = true;
    }
    let trailers = if has_data { body.trailers().await.unwrap() } else { Some(head.headers) };
    let status = trailers.as_ref().and_then(|trailers| trailers.get("grpc-status"));
    status.map_or("no trailers", |status| status.to_str().unwrap()).to_owned()
}
