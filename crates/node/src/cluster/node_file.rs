//! The file `node`, which marks a data directory as belonging to a cluster member.
//!
//! The file is text. Its first three lines are the Raft node id, the cluster's name and the
//! cluster's identity in hex. Each further line is `ID HOST:PORT` for an initial member.
//!
//! The name is stored verbatim, so a name with line breaks takes several lines. The name ends at the
//! line that is a valid identity, which is longer than any name.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use tollkeeper_cluster::{Member, NodeId, stable_node_id};
use tollkeeper_disk::{IdentityError, InstanceIdentity, NODE_FILE, replacement_remedy};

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

        // An editor may have converted the line endings.
        let is_crlf = text.split('\n').next().is_some_and(|first| first.ends_with('\r'));
        let text = if is_crlf { text.replace("\r\n", "\n") } else { text };
        let mut lines = text.split('\n');
        let node = lines.next().unwrap_or_default();
        let further_name_lines =
            lines.clone().skip(1).position(|line| parse_identity(line).is_ok());
        let name_lines = lines.by_ref().take(1 + further_name_lines.unwrap_or(0));
        let name = name_lines.collect::<Vec<_>>().join("\n");

        let damaged =
            |reason| invalid_file_error(path, format!("{reason}; {}", replacement_remedy("OLD")));
        let node = node
            .parse()
            .map_err(|_| damaged(format!("the first line must be a node id, but is {node:?}")))?;
        let identity = parse_identity(lines.next().unwrap_or_default())
            .map_err(|error| damaged(error.to_string()))?;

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
        // Releases up to 0.6.0 restarted such a node only if the setting omitted the final `\r`.
        let is_same_name =
            joined.name == cluster.name || joined.name.strip_suffix('\r') == Some(&cluster.name);
        if stable_node_id(joined.node) != cluster.node_id || !is_same_name {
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

fn parse_identity(line: &str) -> Result<InstanceIdentity, IdentityError> {
    let bytes: Vec<u8> = (0..line.len() / 2)
        .filter_map(|at| u8::from_str_radix(line.get(2 * at..2 * at + 2)?, 16).ok())
        .collect();
    InstanceIdentity::decode(&bytes)
}

fn parse_member(line: &str) -> Option<(NodeId, Member)> {
    let (node, peer) = line.split_once(' ')?;
    let member = Member { peer: peer.trim_end_matches('\r').to_owned(), clients: String::new() };
    Some((node.parse().ok()?, member))
}

fn invalid_file_error(path: &Path, reason: String) -> StartError {
    let source = io::Error::other(format!("{}: {reason}", path.display()));
    StartError::System { resource: "data directory", source }
}

#[cfg(test)]
mod tests {
    use tollkeeper_engine::time::UtcTime;

    use super::*;

    fn temp_directory(name: &str) -> std::path::PathBuf {
        std::env::temp_dir().join(format!("tollkeeper-node-file-{name}-{}", std::process::id()))
    }

    fn write_file(data: &Path, name: &str) -> NodeFile {
        let identity =
            InstanceIdentity { id: [1; 16], seed: [2; 16], created_at: UtcTime::default() };
        let members = parse_member("3 a.example:7442").into_iter().collect();
        let file = NodeFile { identity, node: 3, name: name.to_owned(), members };
        file.write(data).unwrap();
        file
    }

    /// Regression: with a line break in the cluster's name, the node could never start again.
    #[test]
    fn every_cluster_name_is_read_as_it_was_written() {
        let data = temp_directory("names");
        let [breaks, digits] = ["\n", "ab"].map(|part| part.repeat(64 / part.len()));
        for name in ["prod", "prod\n", "prod\r\n", "prod\r", "\na\n1 b\0 é ", &breaks, &digits] {
            let written = write_file(&data, name);
            let read = NodeFile::read(&data).unwrap().unwrap();
            assert_eq!((read.node, &*read.name, read.identity.id), (3, name, [1; 16]));
            assert_eq!(read.members, written.members);
        }
        std::fs::remove_dir_all(data).unwrap();
    }

    #[test]
    fn converted_line_endings_are_read_and_a_damaged_identity_is_not() {
        let data = temp_directory("edits");
        let path = data.join(NODE_FILE);
        let written = write_file(&data, "prod");
        let text = std::fs::read_to_string(&path).unwrap();

        std::fs::write(&path, text.replace('\n', "\r\n")).unwrap();
        let read = NodeFile::read(&data).unwrap().unwrap();
        assert_eq!((&*read.name, read.members), ("prod", written.members));

        std::fs::write(&path, text.replacen("0101", "0100", 1)).unwrap();
        let error = NodeFile::read(&data).err().unwrap().to_string();
        assert!(error.contains("checksum"), "{error}");
        std::fs::remove_dir_all(data).unwrap();
    }
}
