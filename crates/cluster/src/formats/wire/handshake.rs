//! The frames of the handshake at the start of each connection.
//!
//! The node that connects sends a [`Hello`]. The other one answers with a [`HandshakeRefusal`] or a
//! [`Welcome`]. After a welcome, each end sends an [`Introduction`].

use core::fmt;

use bytes::{Buf, BufMut, BytesMut};

use crate::types::NodeId;

use super::error::{WireError, invalid_body};
use super::values::{expect_end, put_text, read_text};
use super::{FrameKind, NAME_BYTES_MAX, put_frame};

const MAGIC: [u8; 8] = *b"TKPEER\r\n";

/// The purpose of a connection. Two nodes use a separate connection for each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Purpose {
    /// Log entries, with many requests in flight.
    Append = 1,
    /// Heartbeats of the leader, which nothing may delay.
    Heartbeat = 2,
    /// Snapshots, one after the other.
    Snapshot = 3,
    /// Votes, leadership transfers and peer requests.
    Control = 4,
    /// Frames of other parts of the node, in one direction.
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

/// Which end of a connection uses it. The other end serves it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UsedBy {
    /// The node that connects.
    Dialer,
    /// The node that accepts. It could not connect itself, and has asked the other one to.
    Acceptor,
}

/// Added to the code of the purpose if the node that accepts uses the connection.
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

/// The first frame, sent by the node that connects. Its layout never changes, so that nodes of any
/// two versions can refuse each other: magic 8 bytes, lowest and highest version 2 each, cluster
/// 16, `from` 8, `to` 8, purpose 1, length of the name 1, name. The highest bit of the purpose says
/// who uses the connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The lowest protocol version that the node speaks.
    pub version_min: u16,
    /// The highest protocol version that the node speaks.
    pub version_max: u16,
    /// The id of its cluster.
    pub cluster: [u8; 16],
    /// The name of its cluster.
    pub name: String,
    /// The node that connects.
    pub from: NodeId,
    /// The node that it wants to reach.
    pub to: NodeId,
    /// What the connection is going to carry.
    pub purpose: Purpose,
    /// Which end sends the requests.
    pub used_by: UsedBy,
}

/// The answer of the node that accepts: version 2 bytes, cluster 16, `from` 8.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Welcome {
    /// The protocol version to speak from now on.
    pub(crate) version: u16,
    /// The id of its cluster.
    pub(crate) cluster: [u8; 16],
    /// The node that accepts.
    pub(crate) from: NodeId,
}

/// What each end sends after the welcome, so that a node which has lost data or has a clone is
/// noticed. The node that accepts sends it first. It has four numbers of 8 bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Introduction {
    /// Identifies the sender's process: a random number, new at each start.
    pub incarnation: u64,
    /// The index of the sender's last entry. A node that waits to join sends the highest number.
    pub last_index: u64,
    /// An index that the other end has had on disk, and can never have lost.
    pub peer_durable_index: u64,
    /// The incarnation of a second process that uses the node number of the other end, or 0 if the
    /// sender knows of none.
    pub duplicate_incarnation: u64,
}

/// Why a connection is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RefusalReason {
    /// The nodes have no protocol version in common.
    Version = 1,
    /// The cluster ids differ, or the node that connects has none. A refused node is also told this
    /// in place of `Name`, `WrongNode` and `Itself`.
    Cluster = 2,
    /// The names of the clusters differ.
    Name = 3,
    /// The connection reached another node than it wanted.
    WrongNode = 4,
    /// Both ends have the same node id.
    Itself = 5,
    /// The node could not save the cluster's id. Only nodes before 0.4.0 know this reason.
    Unready = 7,
    /// The node that connects was removed from the cluster.
    Removed = 8,
}

impl RefusalReason {
    /// The reason that a refused node is told. If a stranger guesses, it must not learn which part
    /// of the guess is right.
    pub(crate) fn redacted(self) -> Self {
        match self {
            Self::Name | Self::WrongNode | Self::Itself => Self::Cluster,
            reason => reason,
        }
    }
}

/// A refusal: reason 1 byte, then text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("refused: {detail}")]
pub struct HandshakeRefusal {
    /// The cause, on which the refused node may act.
    pub reason: RefusalReason,
    /// What was found and what was expected, for people. It stays in the log of the node that
    /// refuses.
    pub detail: String,
}

/// The end of the text with which a leader refuses a removed node. It is no reason of its own,
/// because nodes before 0.4.0 would not understand that.
const CONFIRMED: &str = " (confirmed by the leader)";

impl HandshakeRefusal {
    /// Marks the refusal as coming from a leader.
    pub(crate) fn confirmed(mut self) -> Self {
        self.detail.push_str(CONFIRMED);
        self
    }

    /// Whether a leader says that the node that connects was removed.
    pub(crate) fn is_confirmed_removal(&self) -> bool {
        self.reason == RefusalReason::Removed && self.detail.ends_with(CONFIRMED)
    }
}

/// Appends the first frame of a connection.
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
    let short = |_| invalid_body(LABEL, "it ends early");
    let mut magic = [0; 8];
    body.try_copy_to_slice(&mut magic).map_err(short)?;
    if magic != MAGIC {
        return Err(invalid_body(LABEL, "it does not begin as the hello of a node does"));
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

/// Asks the node at the other end of a link to open a connection for this purpose.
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
    let short = |_| invalid_body("a welcome", "it ends early");
    let version = body.try_get_u16_le().map_err(short)?;
    let mut cluster = [0; 16];
    body.try_copy_to_slice(&mut cluster).map_err(short)?;
    let from = body.try_get_u64_le().map_err(short)?;
    expect_end("a welcome", body)?;
    Ok(Welcome { version, cluster, from })
}

/// Appends the frame in which a node says what it has, and what it knows of its peer.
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
    let mut next =
        || body.try_get_u64_le().map_err(|_| invalid_body("an introduction", "it ends early"));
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
        7 => RefusalReason::Unready,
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
