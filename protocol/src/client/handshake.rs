//! Opens a TCP, TLS or Unix socket connection, and exchanges `HELLO` frames.

use alloc::boxed::Box;
use alloc::string::ToString;
use alloc::vec::Vec;
use std::io::{Error, ErrorKind};
use std::path::Path;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::address::socket_path;
use super::error::ClientError;
use super::node_state::NodeState;
use super::options::{Options, ServerInfo};
use crate::framing::next_frame;
use crate::header::{Envelope, Flags};
use crate::limits::{ANSWER_BYTES_MAX, IN_FLIGHT_MAX, VERSION_MAX, VERSION_MIN};
use crate::request::Hello;
use crate::response::Response;

pub(super) const READ_BYTES: usize = 16 * 1024;

pub(super) type ReadHalf = Box<dyn AsyncRead + Send + Unpin>;
pub(super) type WriteHalf = Box<dyn AsyncWrite + Send + Unpin>;

/// A connection that has completed its handshake.
pub(super) struct Connection {
    pub(super) reader: ReadHalf,
    pub(super) writer: WriteHalf,
    /// Bytes that were read after the `HELLO` response.
    pub(super) input: BytesMut,
    pub(super) in_flight_max: usize,
}

pub(super) async fn open(state: &NodeState) -> Result<Connection, ClientError> {
    match timeout(state.options.connect_within, handshake(state)).await {
        Ok(outcome) => outcome,
        Err(_) => Err(state.unreachable_error(&Error::from(ErrorKind::TimedOut))),
    }
}

async fn handshake(state: &NodeState) -> Result<Connection, ClientError> {
    let options = state.secrets.reload().map_err(|reason| state.unreachable_error(&reason))?;
    let output = hello_frame(state, options.token.as_deref())?;

    let unreachable = |error: Error| state.unreachable_error(&error);
    let (mut reader, mut writer) = connect(&state.addr, &options).await.map_err(unreachable)?;
    writer.write_all(&output).await.map_err(unreachable)?;
    writer.flush().await.map_err(unreachable)?;

    let mut input = BytesMut::with_capacity(READ_BYTES);
    let frame = read_frame(state, &mut reader, &mut input).await?;
    let hello = match super::decode_response(&frame)? {
        Response::Hello(hello) => hello,
        Response::Error(error) => {
            return Err(ClientError::refused(&error));
        }
        _ => return Err(ClientError::WrongAnswer),
    };

    let in_flight = usize::try_from(hello.maxima.in_flight()).unwrap_or(IN_FLIGHT_MAX);
    let info = ServerInfo {
        version: hello.version,
        capabilities: hello.capabilities,
        features: hello.features,
        instance: hello.instance,
        node: hello.node,
        principal: hello.principal.to_string(),
        server: hello.server.to_string(),
        maxima: hello.maxima,
    };
    state.set_server(info);
    Ok(Connection { reader, writer, input, in_flight_max: in_flight.clamp(1, IN_FLIGHT_MAX) })
}

fn hello_frame(state: &NodeState, token: Option<&str>) -> Result<Vec<u8>, ClientError> {
    let hello = Hello {
        version_min: VERSION_MIN,
        version_max: VERSION_MAX,
        client: &state.options.client,
        credential_scheme: if token.is_some() { Hello::TOKEN } else { 0 },
        credential: token.unwrap_or_default().as_bytes(),
    };

    let mut output = Vec::new();
    hello.encode(Envelope::Call(0), &mut output)?;
    state.hello_flags.union(Flags::PERMIT_WAITS).set_in(&mut output);
    Ok(output)
}

async fn read_frame(
    state: &NodeState,
    reader: &mut ReadHalf,
    input: &mut BytesMut,
) -> Result<Bytes, ClientError> {
    loop {
        match next_frame(input, ANSWER_BYTES_MAX) {
            Ok(Some((_, consumed))) => return Ok(input.split_to(consumed).freeze()),
            Ok(None) => {}
            Err(error) => return Err(ClientError::BadAnswer(error.to_decode_error())),
        }

        input.reserve(READ_BYTES);
        let read = reader.read_buf(input).await;
        #[cfg(feature = "tls")]
        let read = read.map_err(super::tls::explain);
        if read.map_err(|error| state.unreachable_error(&error))? == 0 {
            return Err(state.unreachable_error(&Error::from(ErrorKind::UnexpectedEof)));
        }
    }
}

#[cfg_attr(not(feature = "tls"), expect(unused_variables))]
async fn connect(addr: &str, options: &Options) -> Result<(ReadHalf, WriteHalf), Error> {
    if let Some(path) = socket_path(addr)? {
        return connect_unix(path).await;
    }

    let stream = TcpStream::connect(addr).await?;
    stream.set_nodelay(true)?;
    #[cfg(feature = "tls")]
    if let Some(config) = &options.tls {
        let host = addr.rsplit_once(':').map_or(addr, |(host, _)| host);
        let host = host.trim_matches(['[', ']']);
        let stream = super::tls::connect(config.clone(), host, stream).await?;
        let (reader, writer) = tokio::io::split(stream);
        return Ok((Box::new(reader), Box::new(writer)));
    }
    let (reader, writer) = stream.into_split();
    Ok((Box::new(reader), Box::new(writer)))
}

#[cfg(unix)]
async fn connect_unix(path: &Path) -> Result<(ReadHalf, WriteHalf), Error> {
    let (reader, writer) = tokio::net::UnixStream::connect(path).await?.into_split();
    Ok((Box::new(reader), Box::new(writer)))
}

#[cfg(not(unix))]
async fn connect_unix(_: &Path) -> Result<(ReadHalf, WriteHalf), Error> {
    Err(Error::new(ErrorKind::Unsupported, "this system has no Unix sockets"))
}
