//! Size-limited encoding of bincode values and human-readable text. No other file uses bincode.
//!
//! A parameter named `what` names the value in error messages, such as "a vote".

use bytes::{BufMut, Bytes, BytesMut};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::error::{WireError, invalid_body};
use super::{LARGE_RESPONSE_BYTES_MAX, TEXT_BYTES_MAX};

pub(super) fn encode<const MAX: usize>(
    what: &'static str,
    value: &impl Serialize,
    out: &mut BytesMut,
) -> Result<(), WireError> {
    let config = bincode::config::legacy().with_limit::<MAX>();
    let mut writer = BoundedWriter { out, remaining: MAX };
    match bincode::serde::encode_into_std_write(value, &mut writer, config) {
        Ok(_) => Ok(()),
        Err(error) => Err(invalid_body(what, error)),
    }
}

/// Decodes a value of at most `MAX` bytes from the front of `bytes`. Also returns its encoded
/// length.
pub(super) fn decode_front<const MAX: usize, T: DeserializeOwned>(
    what: &'static str,
    bytes: &[u8],
) -> Result<(T, usize), WireError> {
    let config = bincode::config::legacy().with_limit::<MAX>();
    bincode::serde::decode_from_slice(bytes, config).map_err(|error| invalid_body(what, error))
}

/// Decodes a value that must fill all of `bytes`.
pub(super) fn decode<const MAX: usize, T: DeserializeOwned>(
    what: &'static str,
    bytes: &[u8],
) -> Result<T, WireError> {
    let (value, consumed) = decode_front::<MAX, T>(what, bytes)?;
    if consumed != bytes.len() {
        return Err(invalid_body(
            what,
            format_args!("the message has {} trailing bytes", bytes.len() - consumed),
        ));
    }
    Ok(value)
}

/// Encodes a request between hosts (see `host.rs`), or its response. Returns `None` if it is too
/// large.
pub fn encode_host_message(value: &impl Serialize) -> Option<Bytes> {
    let mut out = BytesMut::new();
    encode::<LARGE_RESPONSE_BYTES_MAX>("a peer request", value, &mut out)
        .ok()
        .map(|()| out.freeze())
}

pub fn decode_host_message<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    decode::<LARGE_RESPONSE_BYTES_MAX, T>("a peer request", bytes).ok()
}

/// A writer that enforces a size limit, because bincode applies its own limit only when decoding.
struct BoundedWriter<'a> {
    out: &'a mut BytesMut,
    remaining: usize,
}

impl std::io::Write for BoundedWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        if bytes.len() > self.remaining {
            return Err(std::io::Error::other("the message is too long"));
        }
        self.remaining -= bytes.len();
        self.out.put_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

pub(super) fn expect_end(what: &'static str, rest: &[u8]) -> Result<(), WireError> {
    if rest.is_empty() {
        return Ok(());
    }
    Err(invalid_body(what, format_args!("the message has {} trailing bytes", rest.len())))
}

/// Appends `text`, truncated to `TEXT_BYTES_MAX` if necessary.
pub(crate) fn put_text(text: &str, out: &mut BytesMut) {
    let end = text.floor_char_boundary(TEXT_BYTES_MAX);
    out.put_slice(&text.as_bytes()[..end]);
}

/// Decodes a peer's text. Control characters become spaces, so that the text is safe to log.
pub(crate) fn read_text(body: &[u8]) -> String {
    let text = String::from_utf8_lossy(&body[..body.len().min(TEXT_BYTES_MAX)]);
    text.chars().map(|char| if char.is_control() { ' ' } else { char }).collect()
}
