//! Moves the clients of a former leader to the new one, where they get early replies again.
//!
//! Every node serves every command, so a client has no reason of its own to look for a new master.
//! Libraries differ in what makes them look, and the same signal can be an error to other clients:
//!
//! | client | signal |
//! | --- | --- |
//! | in cluster mode | `MOVED`. If the connection stays in use, a close in place of a reply, because redis-py moves only one hash slot per `MOVED` |
//! | ioredis in cluster mode, with input for several slots | a close in place of a reply, because it retries a pipeline only if all errors are identical |
//! | node-redis in Sentinel mode | a close in place of a reply, because it reconnects to the same address unless a command fails |
//! | any other | a close right after a reply, which fails no command of a client that waits for its replies |
//!
//! Only connections that were open at a [role change](tollkeeper_service::RoleChange) and have used
//! the store are affected, when their next command arrives. A client with a fixed address therefore
//! reconnects once. No command runs without getting its reply, so a retry never counts twice.

use std::collections::BTreeSet;

use tollkeeper_engine::time::SECOND;
use tollkeeper_redis::commands;
use tollkeeper_service::{DiscoveryClient, DiscoveryMode, LIBRARY_NAME_BYTES_MAX, Service};

use crate::endpoints::Peer;

use super::parse::{Arguments, RedisCommand};

pub(super) const SLOTS: u16 = 16_384;

/// How long a redirected client gets to leave, and to finish the commands that it has in flight.
const REDIRECT_GRACE_NANOS: u64 = SECOND;

/// The start of node-redis's library name.
const NODE_REDIS: &[u8] = b"node-redis";

/// The start of ioredis's library name.
const IOREDIS: &[u8] = b"ioredis";

/// What to do with the input that has just arrived.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RelocationStep {
    Serve,
    /// Reply to commands with keys by naming this address.
    Redirect(String),
    CloseAfterReply,
    CloseWithoutReply,
}

/// The state that decides whether one connection's client is sent to the leader.
#[derive(Default)]
pub(super) struct Relocation {
    /// The number of role changes that do not concern this connection, or have been handled.
    role_changes: u64,
    pub(super) has_used_store: bool,
    /// Empty if the client has not named its library.
    library: Vec<u8>,
    /// The leader's address, while input is being redirected.
    pub(super) redirect_to: Option<String>,
    /// The node's uptime at the first `MOVED`.
    redirected_at: Option<u64>,
    /// The slots that have got `MOVED`, at most [`SLOTS`]. Their later commands must not run here,
    /// or they would overtake the commands that the client repeats at the leader.
    redirected_slots: BTreeSet<u16>,
    /// Whether the current input is redirected for all slots, not only for `redirected_slots`.
    redirects_all_slots: bool,
}

impl Relocation {
    /// Ignores all role changes so far.
    pub(super) fn settle(&mut self, service: &Service) {
        self.role_changes = service.redis().role_changes();
        self.redirected_at = None;
        self.redirected_slots.clear();
    }

    #[inline]
    pub(super) fn is_due(&self, service: &Service) -> bool {
        self.has_used_store && self.role_changes != service.redis().role_changes()
    }

    pub(super) fn set_library(&mut self, name: &[u8]) {
        self.library = name[..name.len().min(LIBRARY_NAME_BYTES_MAX)].to_vec();
    }

    /// Records that this connection, from `peer`, has asked for the master.
    pub(super) fn record_discovery(&self, service: &Service, peer: Peer, mode: DiscoveryMode) {
        let needs_signal = match mode {
            // Clients without a name cannot be told apart from tools on the same host.
            DiscoveryMode::Cluster => !self.library.is_empty(),
            DiscoveryMode::Sentinel => self.library.starts_with(NODE_REDIS),
        };
        if needs_signal && service.replies_early() && peer != Peer::UnixSocket {
            let address = peer.ip();
            let library = self.library.clone();
            service.redis_overview().record_discovery(DiscoveryClient { address, library, mode });
        }
    }

    /// Decides how to treat new `input` from `peer`. `is_continued` says that the input continues a
    /// transaction or a command that has already begun.
    pub(super) fn next_step(
        &mut self,
        service: &Service,
        peer: Peer,
        input: &[u8],
        is_continued: bool,
    ) -> RelocationStep {
        // A Unix socket is a fixed address, so its client has nowhere else to go.
        if peer == Peer::UnixSocket {
            self.settle(service);
            return RelocationStep::Serve;
        }

        let close =
            if is_continued { RelocationStep::Serve } else { RelocationStep::CloseWithoutReply };
        let overview = service.redis_overview();
        let Some((leader, nodes)) = service.peers().leader().zip(overview.nodes_with_master())
        else {
            return if self.redirected_at.is_some() { close } else { RelocationStep::Serve };
        };
        let is_other_leader = |number| number == leader && number != service.peers().node();
        let Some(master) = nodes.first().filter(|first| is_other_leader(first.number)) else {
            self.settle(service);
            return RelocationStep::Serve;
        };

        let address = peer.ip();
        let library = &self.library;
        let uses = |mode| {
            overview.has_discovered(&DiscoveryClient { address, library: library.clone(), mode })
        };
        let redirect = RelocationStep::Redirect(format!("{}:{}", master.host, master.port));
        // Other libraries retry each command after `MOVED`, and some retry none after a close.
        let can_redirect = || !library.starts_with(IOREDIS) || is_for_one_slot(input);
        let is_in_grace = |at: u64| service.uptime().get() < at + REDIRECT_GRACE_NANOS;
        self.redirects_all_slots = self.redirected_at.is_none();
        match self.redirected_at {
            Some(at) if is_continued || (is_in_grace(at) && can_redirect()) => redirect,
            Some(_) => close,
            // A pipeline that has partly run cannot be retried, so continued input is served.
            None if uses(DiscoveryMode::Cluster) => {
                if !is_continued && can_redirect() {
                    redirect
                } else {
                    close
                }
            }
            None if uses(DiscoveryMode::Sentinel) => close,
            None if service.redis().was_demoted_after(self.role_changes) => {
                RelocationStep::CloseAfterReply
            }
            None => {
                self.settle(service);
                RelocationStep::Serve
            }
        }
    }

    /// Returns the `MOVED` error for a command, if the slot of its key is being redirected.
    #[cold]
    pub(super) fn redirect(
        &mut self,
        service: &Service,
        arguments: Arguments<'_>,
    ) -> Option<String> {
        let address = self.redirect_to.as_ref()?;
        let slot = hash_slot(first_key(arguments)?);
        if self.redirects_all_slots {
            self.redirected_slots.insert(slot);
            self.redirected_at.get_or_insert_with(|| service.uptime().get());
        } else if !self.redirected_slots.contains(&slot) {
            return None;
        }
        Some(format!("MOVED {slot} {address}"))
    }
}

/// Returns whether `input` has only complete commands, whose keys are all in one slot.
fn is_for_one_slot(mut input: &[u8]) -> bool {
    let mut command = RedisCommand::default();
    let mut first_slot = None;
    while let Ok(Some(length)) = command.parse(input) {
        if let Some(slot) = first_key(command.arguments(input)).map(hash_slot)
            && *first_slot.get_or_insert(slot) != slot
        {
            return false;
        }
        input = &input[length..];
    }
    input.is_empty()
}

fn first_key(arguments: Arguments<'_>) -> Option<&[u8]> {
    let name = arguments.get(0).to_ascii_lowercase();
    let index = match &name[..] {
        b"eval" | b"evalsha" | b"eval_ro" | b"evalsha_ro" => {
            commands::integer(arguments.get(2)).is_ok_and(|keys| keys > 0).then_some(3)?
        }
        b"watch" => 1,
        _ => usize::try_from(commands::find(&name)?.keys.first).ok()?,
    };
    (1..arguments.len()).contains(&index).then(|| arguments.get(index))
}

/// Returns a key's slot in Redis Cluster: the CRC-16 (XMODEM) of the key, or of the text between
/// its first `{` and the next `}` unless that is empty.
fn hash_slot(key: &[u8]) -> u16 {
    const POLYNOMIAL: u16 = 0x1021;
    let tag = key.iter().position(|byte| *byte == b'{').and_then(|open| {
        let rest = &key[open + 1..];
        Some(&rest[..rest.iter().position(|byte| *byte == b'}')?])
    });

    let mut crc = 0_u16;
    for byte in tag.filter(|tag| !tag.is_empty()).unwrap_or(key) {
        crc ^= u16::from(*byte) << 8;
        for _ in 0..8 {
            crc = if crc & 0x8000 == 0 { crc << 1 } else { (crc << 1) ^ POLYNOMIAL };
        }
    }
    crc % SLOTS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_those_of_redis_cluster() {
        assert_eq!([&b"123456789"[..], b"foo", b""].map(hash_slot), [0x31C3, 12_182, 0]);
        assert_eq!(hash_slot(b"a{foo}b{c}"), 12_182);
        assert_ne!(hash_slot(b"{}{foo}"), 12_182);
    }
}
