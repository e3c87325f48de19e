//! Finds Valkey or Redis, and starts it standalone or with two replicas.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use tollkeeper_testkit::Directory;

use crate::common::{self, Server};
use crate::resp::{self, Check, KEY};

/// The Lua script for Redis. Its arguments are the bucket's capacity and its refill rate in tokens
/// per second.
pub(crate) const TOKEN_BUCKET: &str = "
local capacity, rate = tonumber(ARGV[1]), tonumber(ARGV[2])
local time = redis.call('TIME')
local now = time[1] + time[2] / 1000000
local bucket = redis.call('HMGET', KEYS[1], 'tokens', 'at')
local tokens = tonumber(bucket[1]) or capacity
local at = tonumber(bucket[2]) or now
tokens = math.min(capacity, tokens + (now - at) * rate)
local allowed = tokens >= 1
if allowed then tokens = tokens - 1 end
redis.call('HSET', KEYS[1], 'tokens', tokens, 'at', now)
redis.call('EXPIRE', KEYS[1], math.ceil(capacity / rate))
return {allowed and 1 or 0, math.floor(tokens)}
";

const PROGRAMS: [&str; 2] = ["valkey-server", "redis-server"];

pub(crate) struct Valkey {
    binary: String,
    /// For example `Valkey 9.1.0` or `Redis 7.0.15`.
    pub(crate) name: String,
}

impl Valkey {
    /// The given binary, or else `valkey-server` or `redis-server` on the PATH.
    pub(crate) fn find(custom_binary: Option<&str>) -> Option<Self> {
        let Some(binary) = custom_binary else {
            return PROGRAMS.into_iter().find_map(Self::at);
        };
        Some(Self::at(binary).unwrap_or_else(|| panic!("{binary} is not Valkey or Redis")))
    }

    /// The binary that `REDIS8` names, or else the first on the PATH that has `INCREX`.
    pub(crate) fn find_with_increx() -> Option<Self> {
        if let Some(binary) = std::env::var("REDIS8").ok().filter(|name| !name.is_empty()) {
            let server = Self::find(Some(&binary)).filter(Self::has_increx);
            return Some(server.unwrap_or_else(|| panic!("REDIS8: {binary} has no INCREX")));
        }
        let path = std::env::var_os("PATH")?;
        let programs = std::env::split_paths(&path)
            .flat_map(|directory| PROGRAMS.map(|name| directory.join(name)));
        programs.filter_map(|binary| Self::at(binary.to_str()?)).find(Self::has_increx)
    }

    fn has_increx(&self) -> bool {
        let directory = Directory::new("bench");
        let servers = self.start(0, &[], &directory.0, None);
        resp::has_increx(servers[0].address)
    }

    fn at(binary: &str) -> Option<Self> {
        let output = Command::new(binary).arg("--version").output().ok()?;
        let text = String::from_utf8_lossy(&output.stdout);
        let version = text.split_whitespace().find_map(|word| word.strip_prefix("v="))?;
        let name = if text.starts_with("Redis") { "Redis" } else { "Valkey" };
        Some(Self { binary: binary.into(), name: format!("{name} {version}") })
    }

    /// Starts a primary, which comes first, and up to two replicas. Waits until these follow it.
    /// The primary also listens on the Unix `socket`, but replicas use TCP.
    pub(crate) fn start(
        &self,
        replicas: usize,
        flags: &[&str],
        directory: &Path,
        socket: Option<&str>,
    ) -> Vec<Server> {
        let addresses: [SocketAddr; 3] = common::free_addresses();
        let ports = addresses.map(|address| address.port().to_string());
        let start = |node: usize| {
            let directory = directory.join(node.to_string());
            std::fs::create_dir_all(&directory).expect("a directory");
            let mut command = vec![self.binary.as_str(), "--bind", "127.0.0.1"];
            command.extend(["--port", &ports[node], "--dir", directory.to_str().expect("UTF-8")]);
            // Snapshots and rewrites run in a child process, whose CPU time would not be counted.
            command.extend(["--save", "", "--auto-aof-rewrite-percentage", "0"]);
            command.extend(["--repl-diskless-sync-delay", "0"].iter().chain(flags));
            if node > 0 {
                command.extend(["--replicaof", "127.0.0.1", &ports[0]]);
            } else if let Some(socket) = socket {
                command.extend(["--unixsocket", socket]);
            }
            Server::start(command, addresses[node])
        };
        let servers = (0..=replicas).map(start).collect();
        let count = replicas.to_string();
        tollkeeper_testkit::until("the replicas follow", || {
            let commands = [&["SET", "ready", "1"][..], &["WAIT", &count, "100"]];
            resp::send_commands(addresses[0], &commands, 2) == ["+OK", &format!(":{count}")]
        });
        servers
    }
}

/// Loads the script. Returns a check that calls it, with the quota of [`Check::throttle`].
pub(crate) fn token_bucket(primary: SocketAddr) -> Check {
    let reply = resp::send_commands(primary, &[&["SCRIPT", "LOAD", TOKEN_BUCKET]], 2);
    Check::new(&["EVALSHA", &reply[1], "1", KEY, "1000000", "10000"], "*2\r\n:1\r\n")
}
