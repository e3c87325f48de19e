//! Moves the clients of a former leader to the new one, where they get early replies again.
//!
//! Every node serves every command, so a client has no reason of its own to look for a new master.
//! Libraries differ in what makes them look, and the same signal can be an error to other clients:
//!
//! | client | signal |
//! | --- | --- |
//! | in cluster mode | `MOVED`. If the connection stays in use, a close in place of a reply, because redis-py moves only one hash slot per `MOVED` |
//! | node-redis in Sentinel mode | a close in place of a reply, because it reconnects to the same address unless a command fails |
//! | any other | a close right after a reply, which fails no command of a client that waits for its replies |
//!
//! Only connections that were open at a [role change](tollkeeper_service::RoleChange) and have used
//! the store are affected, when their next command arrives. A client with a fixed address therefore
//! reconnects once. No command runs without getting its reply, so a retry never counts twice.

use std::net::IpAddr;

use tollkeeper_engine::time::SECOND;
use tollkeeper_redis::commands;
use tollkeeper_service::{DiscoveryClient, DiscoveryMode, LIBRARY_NAME_BYTES_MAX, Service};

use super::parse::Arguments;

pub(super) const SLOTS: u16 = 16_384;

/// How long a redirected client gets to leave, and to finish the commands that it has in flight.
const REDIRECT_GRACE_NANOS: u64 = SECOND;

/// The start of node-redis's library name.
const NODE_REDIS: &[u8] = b"node-redis";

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
    /// The node's uptime at the last `MOVED`.
    redirected_at: Option<u64>,
}

impl Relocation {
    /// Ignores all role changes so far.
    pub(super) fn settle(&mut self, service: &Service) {
        self.role_changes = service.redis().role_changes();
        self.redirected_at = None;
    }

    #[inline]
    pub(super) fn is_due(&self, service: &Service) -> bool {
        self.has_used_store && self.role_changes != service.redis().role_changes()
    }

    pub(super) fn set_library(&mut self, name: &[u8]) {
        self.library = name[..name.len().min(LIBRARY_NAME_BYTES_MAX)].to_vec();
    }

    /// Records that this connection, from `address`, has asked for the master.
    pub(super) fn record_discovery(&self, service: &Service, address: IpAddr, mode: DiscoveryMode) {
        let needs_signal = match mode {
            // Clients without a name cannot be told apart from tools on the same host.
            DiscoveryMode::Cluster => !self.library.is_empty(),
            DiscoveryMode::Sentinel => self.library.starts_with(NODE_REDIS),
        };
        if needs_signal && service.replies_early() {
            let library = self.library.clone();
            service.redis_overview().record_discovery(DiscoveryClient { address, library, mode });
        }
    }

    /// Decides how to treat new input from `address`. `is_continued` says that the input continues
    /// a transaction or a command that has already begun.
    pub(super) fn next_step(
        &mut self,
        service: &Service,
        address: IpAddr,
        is_continued: bool,
    ) -> RelocationStep {
        let Some(leader) = service.peers().leader() else { return RelocationStep::Serve };
        let overview = service.redis_overview();
        let Some(nodes) = overview.nodes_with_master() else { return RelocationStep::Serve };
        let is_other_leader = |number| number == leader && number != service.peers().node();
        let Some(master) = nodes.first().filter(|first| is_other_leader(first.number)) else {
            self.settle(service);
            return RelocationStep::Serve;
        };

        let library = &self.library;
        let uses = |mode| {
            overview.has_discovered(&DiscoveryClient { address, library: library.clone(), mode })
        };
        let redirect = RelocationStep::Redirect(format!("{}:{}", master.host, master.port));
        let close =
            if is_continued { RelocationStep::Serve } else { RelocationStep::CloseWithoutReply };
        match self.redirected_at {
            // Running the rest of a redirected pipeline here would reorder its commands.
            Some(_) if is_continued && self.redirect_to.is_some() => redirect,
            Some(at) if service.uptime().get() < at + REDIRECT_GRACE_NANOS => RelocationStep::Serve,
            Some(_) => close,
            None if uses(DiscoveryMode::Cluster) => redirect,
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

    /// Returns the `MOVED` error for a command, if input is being redirected and the command has a
    /// key.
    #[cold]
    pub(super) fn redirect(
        &mut self,
        service: &Service,
        arguments: Arguments<'_>,
    ) -> Option<String> {
        let address = self.redirect_to.as_ref()?;
        let slot = hash_slot(first_key(arguments)?);
        self.redirected_at = Some(service.uptime().get());
        Some(format!("MOVED {slot} {address}"))
    }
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
