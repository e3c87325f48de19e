//! `tollkeeper backup` saves the state of a running server or cluster to a file, and
//! `tollkeeper restore` creates a data directory from that file.

use std::fs::{self, File, OpenOptions};
use std::io::{self, IsTerminal, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::num::NonZeroUsize;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};

use crate::clock::wall_now;
use crate::config::host_and_port;
use crate::disk::{Format, VerifiedSnapshot, map_file};
use crate::engine::cold_sort::ColdSort;
use crate::node::{self, NewInstance, RestoreTarget};
use crate::policy::format_time;

use super::http::AdminClient;
use super::members::parse_member;
use super::shell::quote;
use super::{CommandResult, fail, fail_with, print_note, snapshot, succeed};

/// How long the server may send nothing before the download fails.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The name of a backup in a directory, with 0 for each digit of the UTC time. Such names sort
/// chronologically.
const FILE_NAME_PATTERN: &str = "0000-00-00T000000Z.backup";

/// Save the complete state of a running server or cluster to a file
///
/// The backup contains the policy, overrides, identities, principals, counters, permits,
/// reservations, sessions and Redis keys, and includes every charge that was acknowledged before it
/// started. Any node of a cluster can serve it, and keeps deciding requests meanwhile.
///
/// The backup also contains the secret from which all keys are derived, so protect it like the data
/// directory. It is written to FILE.tmp, verified, and then renamed to FILE. Use `tollkeeper
/// restore` to restore it, and `tollkeeper snapshot inspect` to view its contents.
///
/// Requires the `admin` permission and a server that runs with --data. Exits 0 on success and 2 on
/// an error.
#[derive(Args)]
#[command(after_help = "Examples:
  tollkeeper backup shop.backup
  tollkeeper backup /backups --keep 14
  kubectl exec tollkeeper-0 -- tollkeeper backup - > shop.backup
  tollkeeper backup shop.backup --admin 10.0.0.1:7442 --tls client --json")]
pub(super) struct Backup {
    /// File to write, or a directory in which to create a timestamped file. `-` writes to standard
    /// output, without verifying the backup
    #[arg(value_name = "FILE")]
    backup: PathBuf,
    /// After backing up to a directory, delete all but the newest N backups [default: delete none]
    #[arg(long, value_name = "N")]
    keep: Option<NonZeroUsize>,
    #[command(flatten)]
    node: AdminClient,
}

/// Restore a backup into an empty data directory
///
/// By default, the directory is for a standalone node: start it with `--policy DIR/policy`. With
/// --cluster, it is for the first node of a new cluster, which needs no `cluster init`. Start that
/// node, then add the others with `tollkeeper cluster add`. You can use this to migrate from a
/// standalone node to a cluster, or the reverse.
///
/// Clients detect that the server is a new instance. Permits and request ids (idempotency keys)
/// from before the backup stay valid, and new ones never collide with them. Exits 0 on success and
/// 2 on an error.
#[derive(Args)]
#[command(after_help = "Examples:
  tollkeeper restore shop.backup --data data
  tollkeeper restore shop.backup --data data --cluster shop --member 1=10.0.0.1:7441")]
pub(super) struct RestoreArgs {
    /// Backup file, directory of backups (the newest is used), or any snapshot in a data directory
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Data directory to restore into; must be empty or not exist
    #[arg(long, value_name = "DIR", env = "TOLLKEEPER_DATA")]
    data: PathBuf,
    /// Name of the new cluster
    #[arg(long, value_name = "NAME", requires = "member")]
    cluster: Option<String>,
    /// This node's id in the new cluster, and the address at which its peers will reach it
    #[arg(long, value_name = "N=HOST:PORT", requires = "cluster", value_parser = parse_member)]
    member: Option<(u64, String)>,
    /// Print one JSON object instead of text
    #[arg(long)]
    json: bool,
}

impl Backup {
    pub(super) fn run(mut self) -> ExitCode {
        let is_stdout = self.backup.as_os_str() == "-";
        let directory = (!is_stdout && self.backup.is_dir()).then(|| self.backup.clone());
        if self.keep.is_some() && directory.is_none() {
            return fail(&format!(
                "--keep requires a directory, but {} is not a directory",
                self.backup.display()
            ));
        }
        if is_stdout {
            return self.write_to_stdout();
        }

        if directory.is_some() {
            let time = format_time(wall_now()).replace(':', "");
            let time: String = time.chars().take("0000-00-00T000000".len()).collect();
            self.backup.push(format!("{time}Z.backup"));
        }

        let mut temp_path = self.backup.clone().into_os_string();
        temp_path.push(".tmp");
        let temp_path = PathBuf::from(temp_path);
        let text = match self.save(&temp_path) {
            Ok(text) => text,
            Err(code) => {
                let _ = fs::remove_file(&temp_path);
                return code;
            }
        };

        if let Some(directory) = directory
            && let Some(keep) = self.keep
            && let Err(error) = self.delete_old(&directory, keep)
        {
            return fail(&format!("saved {text}, but cannot delete older backups: {error}"));
        }
        succeed(&text)
    }

    /// Streams the backup without verifying it, which would require buffering all of it.
    fn write_to_stdout(&self) -> ExitCode {
        if self.node.json || io::stdout().is_terminal() {
            return fail(
                "a backup is binary: send it to a file or a pipe, without --json, and without \
                 `kubectl exec -t`",
            );
        }
        let sent =
            self.node.download("/v1/backup", io::stdout().lock(), Write::flush, IDLE_TIMEOUT);
        sent.map_or_else(|error| error.print(&self.node), |()| ExitCode::SUCCESS)
    }

    /// Deletes all but `keep` backups, and the temporary files of earlier attempts. The backup just
    /// written is kept even if the clock has moved backwards.
    fn delete_old(&self, directory: &Path, keep: NonZeroUsize) -> io::Result<()> {
        let others = list_backups(directory, "")?.into_iter().filter(|path| *path != self.backup);
        let temp_path =
            list_backups(directory, ".tmp")?.into_iter().filter(|path| *path < self.backup);
        for path in others.rev().skip(keep.get() - 1).chain(temp_path) {
            fs::remove_file(path)?;
        }
        Ok(())
    }

    /// Downloads the backup to `temp_path`, moves it into place, and returns the summary. On
    /// failure, the error has already been printed.
    fn save(&self, temp_path: &Path) -> Result<String, ExitCode> {
        let failed =
            |error: io::Error| fail(&format!("cannot write {}: {error}", self.backup.display()));
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(true).mode(0o600);
        let file = options.open(temp_path).map_err(failed)?;

        let downloaded =
            self.node.download("/v1/backup", &file, |file| file.sync_data(), IDLE_TIMEOUT);
        downloaded.map_err(|error| error.print(&self.node))?;
        self.finish(&file, temp_path).map_err(failed)
    }

    /// Verifies the download, renames it durably, and returns the summary.
    fn finish(&self, file: &File, temp_path: &Path) -> io::Result<String> {
        file.sync_all()?;
        let verified = VerifiedSnapshot::verify(map_file(temp_path)?);
        let damaged = |damage| io::Error::other(format!("the download is corrupt: {damage}"));
        let verified = verified.map_err(damaged)?;
        let limits = verified.limits().map_err(damaged)?;
        let counts = verified.outline().counts;

        fs::rename(temp_path, &self.backup)?;
        let parent = self.backup.parent().filter(|parent| !parent.as_os_str().is_empty());
        File::open(parent.unwrap_or(Path::new(".")))?.sync_all()?;

        let name = self.backup.display();
        Ok(if self.node.json {
            snapshot::report(&verified, &limits).to_string()
        } else {
            let format = Format::parse_trailer(verified.cluster_section());
            let format = format.map_or(String::new(), |number| format!(" · data format {number}"));
            format!("{name} · {} counters · {} bytes{format}", counts.counters(), counts.bytes)
        })
    }
}

/// Returns the files named by a timestamp followed by `suffix`, oldest first.
fn list_backups(directory: &Path, suffix: &str) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(directory)? {
        let name = entry?.file_name();
        let form = name.to_string_lossy().replace(|digit: char| digit.is_ascii_digit(), "0");
        if form.strip_suffix(suffix) == Some(FILE_NAME_PATTERN) {
            paths.push(directory.join(name));
        }
    }
    paths.cold_sort();
    Ok(paths)
}

/// Returns the newest backup in `path` if `path` is a directory, and otherwise `path` itself.
pub(super) fn newest_backup(path: &Path) -> io::Result<PathBuf> {
    if !path.is_dir() {
        return Ok(path.into());
    }
    let none = || io::Error::other("the directory contains no timestamped backup");
    list_backups(path, "")?.pop().ok_or_else(none)
}

const MISSING_POLICY: &str = "tollkeeper: a standalone node's snapshot in data format 2 has no \
    policy, overrides or identities. Serve it with your --policy. To keep overrides and \
    identities too, serve the old data directory instead: the server upgrades it";

impl RestoreArgs {
    pub(super) fn run(self) -> CommandResult {
        let Self { file, data, cluster, member, json } = self;
        let restore_target = match (cluster, member) {
            (Some(name), Some((node, peer))) => RestoreTarget::Cluster { name, node, peer },
            _ => RestoreTarget::Standalone,
        };

        let file =
            newest_backup(&file).map_err(|error| fail(&format!("{}: {error}", file.display())))?;
        let new = node::restore_backup(&file, &data, &restore_target).map_err(fail_with)?;

        if restore_target == RestoreTarget::Standalone && new.policy.is_none() {
            print_note(MISSING_POLICY);
        }
        if json {
            return Ok(succeed(&report(&new).to_string()));
        }

        Ok(succeed(&format!(
            "restored {} counters as of {}; now run\n  {}",
            new.counters,
            format_time(new.state_at),
            serve_instructions(&data, &restore_target, new.policy.as_deref())
        )))
    }
}

/// Returns the command that serves the restored directory, followed by what the operator must add.
fn serve_instructions(data: &Path, target: &RestoreTarget, policy: Option<&Path>) -> String {
    let quote_path = |path: &Path| quote(&path.to_string_lossy());
    let mut line = format!("tollkeeper serve --data {}", quote_path(data));
    if let Some(policy) = policy {
        line += &format!(" --policy {}", quote_path(policy));
    }

    let mut certificate_note = String::new();
    if let RestoreTarget::Cluster { name, node, peer } = target {
        let (host, port) = host_and_port(peer).unwrap_or_default();
        let listen = SocketAddr::new(listen_ip(&host), port);
        let [name, address] = [name, &listen.to_string()].map(|word| quote(word));
        line += &format!(" --cluster {name} --node-id {node} --peer-listen {address}");
        if !listen.ip().is_loopback() {
            line += &format!(" --tls node-{node}");
            certificate_note = format!(
                "\n--tls is the directory of this node's certificate, which `tollkeeper cert node \
                 --cluster {name} {node}={host}` creates"
            );
        }
    }
    format!(
        "{line}{certificate_note}\na backup has no server settings, so add your own, such as \
         --listen, --admin, --http or --config"
    )
}

/// Returns the address on which a node must listen so that its peers reach it at `host`.
fn listen_ip(host: &str) -> IpAddr {
    match host.parse() {
        Ok(ip) => ip,
        Err(_) if host == "localhost" => Ipv4Addr::LOCALHOST.into(),
        Err(_) => Ipv6Addr::UNSPECIFIED.into(),
    }
}

/// Returns the `--json` output of `restore` and `cluster recover`.
pub(super) fn report(new: &NewInstance) -> Value {
    json!({
        "instance": new.id,
        "counters": new.counters,
        "state_at": format_time(new.state_at),
        "policy": new.policy,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_serve_line_listens_where_the_peers_will_connect() {
        for (peer, flags) in [
            ("127.0.0.1:7541", "127.0.0.1:7541"),
            ("localhost:7541", "127.0.0.1:7541"),
            ("10.0.0.2:7441", "10.0.0.2:7441 --tls node-2"),
            ("[fd00::2]:7441", "'[fd00::2]:7441' --tls node-2"),
            ("b.example:7000", "'[::]:7000' --tls node-2"),
        ] {
            let target = RestoreTarget::Cluster { name: "shop".into(), node: 2, peer: peer.into() };
            let text = serve_instructions(Path::new("my data"), &target, None);
            let start =
                "tollkeeper serve --data 'my data' --cluster shop --node-id 2 --peer-listen";
            assert_eq!(text.lines().next(), Some(&*format!("{start} {flags}")));
        }
    }
}
