//! Starts three nodes on loopback, with their files in one directory.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;

use super::{Server, free_addresses, wait_until};

/// Three nodes, and the directory of their files. It is deleted after they have ended.
pub(crate) struct Cluster {
    pub(crate) nodes: [Server; 3],
    /// The addresses for clients.
    pub(crate) addresses: [SocketAddr; 3],
    pub(crate) directory: Directory,
}

impl Cluster {
    /// Starts a cluster and waits until each node can decide. Each node gets its own `flags`.
    pub(crate) fn start(binary: &str, flags: [&[&str]; 3]) -> Self {
        Self::start_in(Directory::new(), binary, flags, |peer| peer)
    }

    /// `route` gets a node's peer address, and returns the address at which the others reach it.
    pub(crate) fn start_in(
        directory: Directory,
        binary: &str,
        flags: [&[&str]; 3],
        route: impl Fn(SocketAddr) -> SocketAddr,
    ) -> Self {
        let [addresses, admins, peers] = free_addresses();
        let nodes = [0, 1, 2].map(|node| {
            let (id, data) = ((node + 1).to_string(), directory.0.join(node.to_string()));
            let (listen, admin) = (addresses[node].to_string(), admins[node].to_string());
            let command = [
                [binary, "serve", "--cluster", "bench"],
                ["--node-id", &id, "--data", data.to_str().expect("a path in UTF-8")],
                ["--listen", &listen, "--admin", &admin],
            ];
            let peer = peers[node].to_string();
            let command = [command.as_flattened(), &["--peer-listen", &peer], flags[node]];
            Server::start(command.concat(), admins[node])
        });
        let mut init = Command::new(binary);
        init.args(["cluster", "init", "--admin", &admins[0].to_string()]);
        for (node, peer) in peers.map(route).iter().enumerate() {
            init.args(["--member", &format!("{}={peer}", node + 1)]);
        }
        let output = init.output().expect("a binary");
        assert!(output.status.success(), "{output:?}");
        for admin in admins {
            let url = format!("http://{admin}/readyz");
            wait_until("each node is ready", || ureq::get(&url).call().is_ok());
        }
        Self { nodes, addresses, directory }
    }
}

/// A directory on the disk of the build, because `/tmp` may be in memory.
pub(crate) struct Directory(pub(crate) PathBuf);

impl Directory {
    pub(crate) fn new() -> Self {
        let name = format!("bench-cluster-{}", std::process::id());
        Self(PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(name))
    }

    /// Writes a policy, and returns its path.
    pub(crate) fn write_policy(&self, text: &str) -> String {
        let path = self.0.join("policy.toml");
        let written = std::fs::create_dir_all(&self.0).and_then(|()| std::fs::write(&path, text));
        written.expect("a directory");
        path.to_str().expect("a path in UTF-8").into()
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}
