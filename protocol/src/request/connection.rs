//! Requests that set up and test a connection: `HELLO`, `PING` and `PREPARE`.

use alloc::vec::Vec;
use core::fmt;

use crate::codec::{Redacted, Writer};
use crate::error::{DecodeError, EncodeError};
use crate::framing::Message;
use crate::header::{Envelope, Flags, Op};
use crate::limits::{
    CREDENTIAL_BYTES_MAX, FRAME_BYTES_MAX, HANDSHAKE_FRAME_BYTES_MAX, PING_BYTES_MAX,
};
use crate::status::Code;

use super::fields::body_reader;

/// The bytes that start the body of a `HELLO` request.
pub const MAGIC: [u8; 4] = *b"TOLL";

/// A `HELLO` request, which must be the first frame on a connection. Its `Debug` output omits the
/// credential.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Hello<'a> {
    /// The oldest protocol version that the client supports.
    pub version_min: u16,
    /// The newest protocol version that the client supports.
    pub version_max: u16,
    /// The name and version of the client software.
    pub client: &'a str,
    /// The kind of credential: 0 for none, or [`Hello::TOKEN`].
    pub credential_scheme: u8,
    /// The credential, or empty if there is none.
    pub credential: &'a [u8],
}

impl fmt::Debug for Hello<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Hello")
            .field("version_min", &self.version_min)
            .field("version_max", &self.version_max)
            .field("client", &self.client)
            .field("credential_scheme", &self.credential_scheme)
            .field("credential", &Redacted(self.credential))
            .finish()
    }
}

impl<'a> Hello<'a> {
    /// The credential scheme for a principal's token.
    pub const TOKEN: u8 = 1;

    pub(super) fn decode(message: &Message<'a>) -> Result<Self, DecodeError> {
        let mut reader = body_reader(message)?;
        let at = reader;
        let magic = reader.u32("magic")?;
        if magic != u32::from_le_bytes(MAGIC) {
            let expected = u64::from(u32::from_le_bytes(MAGIC));
            let found = u64::from(magic);
            return Err(at.out_of_range(Code::BadFrame, "magic", found, expected, expected));
        }

        let version_min = reader.u16("lowest version")?;
        let at = reader;
        let version_max = reader.u16("highest version")?;
        if version_max < version_min {
            let found = u64::from(version_max);
            let min = u64::from(version_min);
            return Err(at.out_of_range(Code::BadFrame, "highest version", found, min, 0xFFFF));
        }

        let client = reader.name("client")?;
        let credential_scheme = reader.u8("credential scheme")?;
        let credential = reader.bytes16("credential", CREDENTIAL_BYTES_MAX)?;
        // Trailing bytes are ignored. A later version may add fields, and the server must still be
        // able to read its HELLO in order to reject the version.
        Ok(Self { version_min, version_max, client, credential_scheme, credential })
    }

    /// Appends the request to `out`.
    ///
    /// # Errors
    ///
    /// Fails if a field exceeds its maximum. `out` is then unchanged.
    pub fn encode(&self, envelope: Envelope, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        let mut writer = Writer::begin(out, envelope, Op::HELLO, Flags::default());
        writer.raw(&MAGIC);
        writer.u16(self.version_min);
        writer.u16(self.version_max);
        writer.name("client", self.client);
        writer.u8(self.credential_scheme);
        writer.bytes16("credential", self.credential, CREDENTIAL_BYTES_MAX);
        writer.finish(HANDSHAKE_FRAME_BYTES_MAX)
    }
}

/// A `PING` request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ping<'a> {
    /// Up to [`PING_BYTES_MAX`] bytes, which the server echoes.
    pub payload: &'a [u8],
}

impl<'a> Ping<'a> {
    pub(super) fn decode(message: &Message<'a>) -> Result<Self, DecodeError> {
        let mut reader = body_reader(message)?;
        let payload = reader.bytes16("payload", PING_BYTES_MAX)?;
        reader.finish()?;
        Ok(Self { payload })
    }

    /// Appends the request to `out`.
    ///
    /// # Errors
    ///
    /// Fails if a field exceeds its maximum. `out` is then unchanged.
    pub fn encode(&self, envelope: Envelope, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        let mut writer = Writer::begin(out, envelope, Op::PING, Flags::default());
        writer.bytes16("payload", self.payload, PING_BYTES_MAX);
        writer.finish(FRAME_BYTES_MAX)
    }
}

/// A `PREPARE` request, which asks for a handle and its description.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Prepare<'a> {
    /// The name of the API in the policy.
    pub api: &'a str,
    /// The class, or `None` to have the server route each check by method and path.
    pub class: Option<&'a str>,
}

impl<'a> Prepare<'a> {
    pub(super) fn decode(message: &Message<'a>) -> Result<Self, DecodeError> {
        let mut reader = body_reader(message)?;
        let api = reader.name("api")?;
        let class = reader.name("class")?;
        reader.finish()?;
        Ok(Self { api, class: Some(class).filter(|class| !class.is_empty()) })
    }

    /// Appends the request to `out`.
    ///
    /// # Errors
    ///
    /// Fails if a field exceeds its maximum. `out` is then unchanged.
    pub fn encode(&self, envelope: Envelope, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        let mut writer = Writer::begin(out, envelope, Op::PREPARE, Flags::default());
        writer.name("api", self.api);
        writer.name("class", self.class.unwrap_or_default());
        writer.finish(FRAME_BYTES_MAX)
    }
}
