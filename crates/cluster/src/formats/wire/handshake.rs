//! The frames that open a peer connection.
//!
//! The dialer sends a [`Hello`], and the acceptor responds with a `Welcome` or a
//! [`HandshakeRefusal`]. After a welcome, each end sends an [`Introduction`], if the protocol
//! version has one.

use core::fmt;

use bytes::{Buf, BufMut, BytesMut};

use crate::types::NodeId;

use super::error::{WireError, invalid_body};
use super::values::{expect_end, put_text, read_text};
use super::{FrameKind, NAME_BYTES_MAX, put_frame};

const MAGIC: [u8; 8] = *b"TKPEER\r\n";

/// What a connection carries. Two nodes use a separate connection for each purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Purpose {
    /// Log entries, with many requests in flight.
    Append = 1,
    /// The leader's heartbeats, which must not queue behind other traffic.
    Heartbeat = 2,
    /// Snapshots, one at a time.
    Snapshot = 3,
    /// Votes, leadership transfers and peer requests.
    Control = 4,
    /// One-way frames from other components, such as forwarded proposals.
    Link = 5,
}

impl Purpose {
    fn from_code(code: u8) -> Option<Self> {
        Some(match code {
            1 => Self::Append,
            2 => Self::Heartbeat,
            3 => Self::Snapshot,
            4 => Self::Control,
            5 => Self::Link,
            _ => return None,
        })
    }
}

/// The end of a connection that sends the requests. The other end serves them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UsedBy {
    Dialer,
    /// The acceptor could not connect to its peer, and asked the peer to dial back.
    Acceptor,
}

/// Set in the purpose byte for [`UsedBy::Acceptor`].
const USED_BY_ACCEPTOR: u8 = 0x80;

impl fmt::Display for Purpose {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Append => "append",
            Self::Heartbeat => "heartbeat",
            Self::Snapshot => "snapshot",
            Self::Control => "control",
            Self::Link => "link",
        })
    }
}

/// The first frame of a connection, sent by the dialer.
///
/// The layout never changes, so that nodes of any two versions can refuse each other: magic (8
/// bytes), `version_min` (2), `version_max` (2), `cluster` (16), `from` (8), `to` (8), `purpose`
/// (1), the length of the name (1), and `name`. The highest bit of the purpose byte encodes
/// `used_by`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The lowest peer protocol version that the dialer supports.
    pub version_min: u16,
    pub version_max: u16,
    /// The id of the dialer's cluster.
    pub cluster: [u8; 16],
    /// The name of the dialer's cluster.
    pub name: String,
    pub from: NodeId,
    /// The node that the dialer expects to reach.
    pub to: NodeId,
    pub purpose: Purpose,
    pub used_by: UsedBy,
}

/// The acceptor's response to a valid hello: `version` (2 bytes), `cluster` (16) and `from` (8).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Welcome {
    /// The negotiated protocol version.
    pub(crate) version: u16,
    pub(crate) cluster: [u8; 16],
    pub(crate) from: NodeId,
}

/// The frame that each end sends after the welcome, acceptor first, to detect a node that has lost
/// data or been cloned. Encoded as four `u64`s.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Introduction {
    /// A random number that the sender picks each time it starts.
    pub incarnation: u64,
    /// The index of the sender's last entry. A node that is waiting to join sends the highest
    /// possible value.
    pub last_index: u64,
    /// An index that the other end is known to have had on disk, and must never lose.
    pub peer_durable_index: u64,
    /// The incarnation of a second process that uses the other end's Raft node id, or 0 if the
    /// sender knows of none.
    pub duplicate_incarnation: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RefusalReason {
    /// The nodes have no protocol version in common.
    Version = 1,
    /// The cluster ids differ, or the dialer has none. Also sent in place of `Name`, `WrongNode`
    /// and `Itself`.
    Cluster = 2,
    /// The cluster names differ.
    Name = 3,
    /// The dialer reached a different node than it expected.
    WrongNode = 4,
    /// Both ends have the same node id.
    Itself = 5,
    /// The dialer was removed from the cluster.
    Removed = 8,
}

impl RefusalReason {
    /// Returns the reason to send to the dialer. An unauthenticated client must not learn which
    /// part of a guess was right.
    pub(crate) fn redacted(self) -> Self {
        match self {
            Self::Name | Self::WrongNode | Self::Itself => Self::Cluster,
            reason => reason,
        }
    }
}

/// The acceptor's rejection of a hello: the reason (1 byte), then text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("refused: {detail}")]
pub struct HandshakeRefusal {
    pub reason: RefusalReason,
    /// A human-readable account of what was found and what was expected. For most reasons it is
    /// only logged by the acceptor, and the dialer gets a generic text.
    pub detail: String,
}

/// The suffix of `detail` when a leader refuses a removed node.
const CONFIRMED: &str = " (confirmed by the leader)";

impl HandshakeRefusal {
    /// Marks the refusal as coming from a leader.
    pub(crate) fn confirmed(mut self) -> Self {
        self.detail.push_str(CONFIRMED);
        self
    }

    /// Returns whether a leader has confirmed that the dialer was removed.
    pub(crate) fn is_confirmed_removal(&self) -> bool {
        self.reason == RefusalReason::Removed && self.detail.ends_with(CONFIRMED)
    }
}

pub fn put_hello(hello: &Hello, out: &mut BytesMut) -> Result<(), WireError> {
    let found = hello.name.len();
    if found > NAME_BYTES_MAX {
        let what = "the cluster's name";
        return Err(WireError::Length { what, found, max: NAME_BYTES_MAX });
    }

    put_frame(out, FrameKind::Hello, |out| {
        out.put_slice(&MAGIC);
        out.put_u16_le(hello.version_min);
        out.put_u16_le(hello.version_max);
        out.put_slice(&hello.cluster);
        out.put_u64_le(hello.from);
        out.put_u64_le(hello.to);
        out.put_u8(match hello.used_by {
            UsedBy::Dialer => hello.purpose as u8,
            UsedBy::Acceptor => hello.purpose as u8 | USED_BY_ACCEPTOR,
        });
        out.put_u8(found as u8);
        out.put_slice(hello.name.as_bytes());
        Ok(())
    })
}

pub(crate) fn read_hello(mut body: &[u8]) -> Result<Hello, WireError> {
    const LABEL: &str = "a hello";
    let short = |_| invalid_body(LABEL, "the message is truncated");
    let mut magic = [0; 8];
    body.try_copy_to_slice(&mut magic).map_err(short)?;
    if magic != MAGIC {
        return Err(invalid_body(
            LABEL,
            "the message does not begin with the magic bytes of the peer protocol",
        ));
    }

    let version_min = body.try_get_u16_le().map_err(short)?;
    let version_max = body.try_get_u16_le().map_err(short)?;
    let mut cluster = [0; 16];
    body.try_copy_to_slice(&mut cluster).map_err(short)?;
    let from = body.try_get_u64_le().map_err(short)?;
    let to = body.try_get_u64_le().map_err(short)?;

    let code = body.try_get_u8().map_err(short)?;
    let Some(purpose) = Purpose::from_code(code & !USED_BY_ACCEPTOR) else {
        return Err(invalid_body(LABEL, format_args!("the purpose must be 1 to 5, but is {code}")));
    };
    let used_by = if code & USED_BY_ACCEPTOR == 0 { UsedBy::Dialer } else { UsedBy::Acceptor };

    let length = usize::from(body.try_get_u8().map_err(short)?);
    if length > NAME_BYTES_MAX || length != body.len() {
        return Err(invalid_body(LABEL, "the name's length is wrong"));
    }
    let Ok(name) = core::str::from_utf8(body) else {
        return Err(invalid_body(LABEL, "the name is not UTF-8"));
    };

    let name = name.to_owned();
    Ok(Hello { version_min, version_max, cluster, name, from, to, purpose, used_by })
}

/// Appends a request that the node at the other end of a link open a connection for `purpose`.
pub(crate) fn put_dial_back(purpose: Purpose, out: &mut BytesMut) -> Result<(), WireError> {
    put_frame(out, FrameKind::Callback, |out| {
        out.put_u8(purpose as u8);
        Ok(())
    })
}

pub(crate) fn read_dial_back(mut body: &[u8]) -> Result<Purpose, WireError> {
    const LABEL: &str = "a request to connect";
    let code = body.try_get_u8().unwrap_or(0);
    expect_end(LABEL, body)?;
    let unknown = || invalid_body(LABEL, format_args!("the purpose must be 1 to 5, but is {code}"));
    Purpose::from_code(code).ok_or_else(unknown)
}

pub(crate) fn put_welcome(welcome: &Welcome, out: &mut BytesMut) -> Result<(), WireError> {
    put_frame(out, FrameKind::Welcome, |out| {
        out.put_u16_le(welcome.version);
        out.put_slice(&welcome.cluster);
        out.put_u64_le(welcome.from);
        Ok(())
    })
}

pub(crate) fn read_welcome(mut body: &[u8]) -> Result<Welcome, WireError> {
    let short = |_| invalid_body("a welcome", "the message is truncated");
    let version = body.try_get_u16_le().map_err(short)?;
    let mut cluster = [0; 16];
    body.try_copy_to_slice(&mut cluster).map_err(short)?;
    let from = body.try_get_u64_le().map_err(short)?;
    expect_end("a welcome", body)?;
    Ok(Welcome { version, cluster, from })
}

pub fn put_introduction(introduction: &Introduction, out: &mut BytesMut) -> Result<(), WireError> {
    let Introduction { incarnation, last_index, peer_durable_index, duplicate_incarnation } =
        *introduction;
    put_frame(out, FrameKind::Introduction, |out| {
        for word in [incarnation, last_index, peer_durable_index, duplicate_incarnation] {
            out.put_u64_le(word);
        }
        Ok(())
    })
}

pub(crate) fn read_introduction(mut body: &[u8]) -> Result<Introduction, WireError> {
    let mut next = || {
        body.try_get_u64_le()
            .map_err(|_| invalid_body("an introduction", "the message is truncated"))
    };
    Ok(Introduction {
        incarnation: next()?,
        last_index: next()?,
        peer_durable_index: next()?,
        duplicate_incarnation: next()?,
    })
}

pub(crate) fn put_refusal(refusal: &HandshakeRefusal, out: &mut BytesMut) -> Result<(), WireError> {
    put_frame(out, FrameKind::Refusal, |out| {
        out.put_u8(refusal.reason as u8);
        put_text(&refusal.detail, out);
        Ok(())
    })
}

pub(crate) fn read_refusal(mut body: &[u8]) -> Result<HandshakeRefusal, WireError> {
    let reason = match body.try_get_u8().unwrap_or(0) {
        1 => RefusalReason::Version,
        2 => RefusalReason::Cluster,
        3 => RefusalReason::Name,
        4 => RefusalReason::WrongNode,
        5 => RefusalReason::Itself,
        8 => RefusalReason::Removed,
        other => {
            return Err(invalid_body(
                "a refusal",
                format_args!("the reason must be 1 to 5, 7 or 8, but is {other}"),
            ));
        }
    };
    Ok(HandshakeRefusal { reason, detail: read_text(body) })
}
