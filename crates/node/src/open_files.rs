//! Raises the limit on open files, and divides the file descriptors among the ports.
//!
//! A node that cannot open its next log segment must exit, so a flood of connections must not
//! exhaust the descriptors. Those for the log, snapshots, peers and the admin port are set aside
//! first. Each client port then gets a reserved number, and the client ports share the rest.

use std::sync::Arc;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::sync::Semaphore;
use tollkeeper_disk::log::SEGMENT_BYTES;
use tollkeeper_frontends::FileDescriptors;
use tollkeeper_platform::logging;

use crate::config::{Config, LOG_BYTES_MAX};

/// A higher limit makes no difference, because all ports together accept far fewer connections.
const LIMIT_MAX: usize = 1 << 24;

/// Descriptors for standard streams, listeners, background threads, snapshots, policies and
/// certificates.
const NODE_FILES: usize = 64;

/// Descriptors for each frontend thread's event loop.
const THREAD_FILES: usize = 4;

/// Descriptors for ten connections to each of eight peers, and for handshakes on the peer port.
const PEER_FILES: usize = 128;

/// The maximum number of connections to the admin port.
const ADMIN_MAX: usize = 256;

/// The maximum number of pending sockets per thread. A socket is pending until it is admitted or
/// rejected.
const PENDING_MAX: usize = 512;

/// Each port gets this many connections, however low the limit is.
const CONNECTIONS_MIN: usize = 4;

pub(super) struct OpenFiles {
    ports: Vec<(&'static str, FileDescriptors)>,
    /// The maximum number of connections on one client port: `--max-connections`, or fewer if
    /// descriptors are scarce.
    pub(super) connections_max: u64,
}

#[derive(Clone, Copy, Debug)]
struct FdRequirements {
    /// The number of ports, excluding the admin port.
    ports: usize,
    /// Threads per port.
    threads: usize,
    /// Descriptors for everything except the ports.
    files: usize,
}

#[derive(Clone, Copy, Debug)]
struct FdAllocation {
    /// Connections to the admin port.
    admin: usize,
    admin_pending: usize,
    /// Pending sockets per client port.
    pending: usize,
    /// Connections guaranteed to each client port.
    reserved: usize,
    /// Further connections, which any client port may use.
    shared: usize,
}

impl OpenFiles {
    /// Raises the limit on open files and divides it. Warns if the limit is too low for
    /// `--max-connections`.
    pub(super) fn raise(config: &Config) -> Self {
        let limit = raise_limit();
        let fd_requirements = FdRequirements::from_config(config);
        let FdAllocation { admin, admin_pending, pending, reserved, shared } =
            fd_requirements.allocate(limit);
        let client_connections = fd_requirements.ports * reserved + shared;
        let setting = config.capacity.connections_max;
        let connections_max = setting.min((reserved + shared) as u64);
        if (client_connections as u64) < fd_requirements.ports as u64 * setting {
            logging::warn!(
                "the open file limit of {limit} allows only {client_connections} client \
                 connections across all ports, although --max-connections allows {setting} per \
                 port: raise the hard limit (`LimitNOFILE` in systemd, `--ulimit nofile` in \
                 Docker, `ulimit -Hn`), or lower --max-connections"
            );
        }

        let shared = Arc::new(Semaphore::new(shared));
        let none = Arc::new(Semaphore::new(0));
        let ports = config.ports().map(|port| match port.name {
            "admin" => (port.name, FileDescriptors::new(admin_pending, admin, &none)),
            _ => (port.name, FileDescriptors::new(pending, reserved, &shared)),
        });
        Self { ports: ports.collect(), connections_max }
    }

    pub(super) fn for_port(&self, name: &str) -> FileDescriptors {
        let found = self.ports.iter().find(|(port, _)| *port == name);
        found.map(|(_, descriptors)| descriptors.clone()).unwrap_or_default()
    }
}

/// Raises the soft limit as far as allowed, and returns the resulting limit.
fn raise_limit() -> usize {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    // On macOS the hard limit is usually unlimited, but the kernel has its own maximum.
    let current = maximum
        .into_iter()
        .chain(tollkeeper_platform::macos::sysctl_u64("kern.maxfilesperproc"))
        .min();
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current, maximum }) {
        logging::warn!(%error, "cannot raise the open file limit");
    }
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX).min(LIMIT_MAX as u64) as usize
}

impl FdRequirements {
    fn from_config(config: &Config) -> Self {
        let cluster_files = config.cluster.as_ref().map_or(0, |cluster| {
            // Every log segment stays open. A small log has smaller segments, so it needs as many
            // as a log of the default size. Allow twice as many, because the log can exceed its
            // budget.
            let bytes = cluster.log_bytes_max.unwrap_or(0).max(LOG_BYTES_MAX);
            PEER_FILES + (bytes / SEGMENT_BYTES * 2).min(LIMIT_MAX as u64) as usize
        });
        let ports = config.ports().count() - 1;
        let threads = config.capacity.workers.get();
        let webhook_files =
            config.settings.webhook.as_ref().map_or(0, |_| super::webhook::ATTEMPTS_MAX);
        Self { ports, threads, files: NODE_FILES + cluster_files + webhook_files }
    }

    fn allocate(self, limit: usize) -> FdAllocation {
        let Self { ports, threads, files } = self;
        let left = limit.saturating_sub(ports * threads * THREAD_FILES);
        // The node's own files come first. Under a high limit they get a sixteenth, because a log
        // that is never purged keeps growing. Under a very low limit, a quarter remains for
        // clients.
        let left = left - files.max(left / 16).min(left * 3 / 4);

        let admin = (left / 8).clamp(CONNECTIONS_MIN, ADMIN_MAX);
        let admin_pending = (left / 16).clamp(2, PENDING_MAX);
        let left = left.saturating_sub(admin + admin_pending);

        let pending = (left / 8 / ports).clamp(2 * threads, PENDING_MAX * threads);
        let left = left.saturating_sub(ports * pending);

        let reserved = (left / 4 / ports).max(CONNECTIONS_MIN);
        FdAllocation {
            admin,
            admin_pending,
            pending,
            reserved,
            shared: left.saturating_sub(ports * reserved),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn all_sockets_together_leave_the_files_of_the_node(
            limit in prop_oneof![1024_usize..5000, 1024..=LIMIT_MAX],
            ports in 1_usize..=4,
            threads in 1_usize..=16,
            files in NODE_FILES..300,
        ) {
            let fd_allocation = FdRequirements { ports, threads, files }.allocate(limit);
            let FdAllocation { admin, admin_pending, pending, reserved, shared } = fd_allocation;
            let sockets = admin + admin_pending + ports * (pending + reserved) + shared;
            prop_assert!(sockets + ports * threads * THREAD_FILES + files <= limit, "{fd_allocation:?}");
        }

        #[test]
        fn every_port_gets_some_of_any_limit(limit in 0_usize..1024, threads in 1_usize..1024) {
            let fd_allocation = FdRequirements { ports: 4, threads, files: 300 }.allocate(limit);
            prop_assert!(fd_allocation.admin >= 4 && fd_allocation.reserved >= 4 && fd_allocation.pending > threads);
        }
    }

    /// The Debian package sets this limit.
    #[test]
    fn a_limit_of_65536_has_capacity_for_the_default_at_all_ports() {
        for threads in [1, 8, 64] {
            let FdAllocation { reserved, shared, .. } =
                FdRequirements { ports: 4, threads, files: 224 }.allocate(65_536);
            assert!(4 * reserved + shared >= 4 * crate::config::CONNECTIONS_MAX as usize);
        }
    }
}
