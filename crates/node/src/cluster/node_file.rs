//! The file `node`, which marks a data directory as belonging to a cluster member.
//!
//! The file is text. Its first three lines are the Raft node id, the cluster's name and the
//! cluster's identity in hex. Each further line is `ID HOST:PORT` for an initial member.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use tollkeeper_cluster::{Member, NodeId, stable_node_id};
use tollkeeper_disk::{InstanceIdentity, NODE_FILE, replacement_remedy};

use crate::StartError;
use crate::config::ClusterConfig;

pub(super) struct NodeFile {
    pub(super) identity: InstanceIdentity,
    /// The Raft node id, which differs from the stable node id after a replacement.
    pub(super) node: NodeId,
    /// The cluster's name.
    pub(super) name: String,
    /// The initial membership. Empty except on the node that ran `cluster init`.
    pub(super) members: BTreeMap<NodeId, Member>,
}

impl NodeFile {
    /// Returns `None` if there is no file, which means that the node has not joined a cluster.
    pub(super) fn read(data: &Path) -> Result<Option<Self>, StartError> {
        Self::read_at(&data.join(NODE_FILE))
    }

    /// Returns whether the file at `path` parses as a node file, whatever its name.
    pub(super) fn is_node_file(path: &Path) -> bool {
        path.is_file() && matches!(Self::read_at(path), Ok(Some(_)))
    }

    fn read_at(path: &Path) -> Result<Option<Self>, StartError> {
        let text = match std::fs::read_to_string(path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(StartError::System { resource: "the file `node`", source }),
        };

        let mut lines = text.lines();
        let mut next = || lines.next().unwrap_or_default().to_owned();
        let node = next();
        let name = next();
        let bytes = next();

        let damaged =
            |reason| invalid_file_error(path, format!("{reason}; {}", replacement_remedy("OLD")));
        let node = node
            .parse()
            .map_err(|_| damaged(format!("the first line must be a node id, but is {node:?}")))?;
        let bytes: Vec<u8> = (0..bytes.len() / 2)
            .filter_map(|at| u8::from_str_radix(bytes.get(2 * at..2 * at + 2)?, 16).ok())
            .collect();
        let identity =
            InstanceIdentity::decode(&bytes).map_err(|error| damaged(error.to_string()))?;

        let members = lines.filter_map(parse_member).collect();
        Ok(Some(Self { identity, node, name, members }))
    }

    /// Reads the node file, and fails if its stable node id or cluster name differs from the
    /// settings.
    pub(super) fn read_for(
        data: &Path,
        cluster: &ClusterConfig,
    ) -> Result<Option<Self>, StartError> {
        let Some(joined) = Self::read(data)? else { return Ok(None) };
        if stable_node_id(joined.node) != cluster.node_id || joined.name != cluster.name {
            let node = joined.node;
            let name = joined.name;
            let reason = format!(
                "the directory belongs to node {node} of cluster {name:?}, but this is node {} of \
                 {:?}",
                cluster.node_id, cluster.name
            );
            return Err(invalid_file_error(&data.join(NODE_FILE), reason));
        }
        Ok(Some(joined))
    }

    /// Writes the file atomically and durably, creating `data` if necessary.
    pub(super) fn write(&self, data: &Path) -> io::Result<()> {
        use std::fmt::Write as _;
        use std::os::unix::fs::DirBuilderExt;
        let identity = tollkeeper_engine::hex::encode(&self.identity.encode());
        let mut text = format!("{}\n{}\n{identity}\n", self.node, self.name);
        for (node, member) in &self.members {
            let _ = writeln!(text, "{node} {}", member.peer);
        }

        // The directory holds the cluster's secret seed, so only its owner may read it.
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(data)?;
        let path = data.join(NODE_FILE);
        crate::small_file::replace(&path, text.as_bytes())?;
        crate::small_file::sync_parent(&path)
    }
}

fn parse_member(line: &str) -> Option<(NodeId, Member)> {
    let (node, peer) = line.split_once(' ')?;
    let member = Member { peer: peer.to_owned(), clients: String::new() };
    Some((node.parse().ok()?, member))
}

fn invalid_file_error(path: &Path, reason: String) -> StartError {
    let source = io::Error::other(format!("{}: {reason}", path.display()));
    StartError::System { resource: "data directory", source }
}
