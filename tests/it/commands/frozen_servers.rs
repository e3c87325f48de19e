//! Tests that every command ends if its server accepts connections and then stops responding, as a
//! frozen process or virtual machine does.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use tollkeeper_testkit::{Daemon, Directory, Output, command, run};

/// Several times the longest timeout of a command, which is 30 seconds.
const END_TIMEOUT: Duration = Duration::from_secs(150);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Each command that calls the admin API, and its arguments. `$n` is unique to the process.
const ADMIN_COMMANDS: &[(&str, &str)] = &[
    ("backup", "backup-$n"),
    ("cluster add", "4=$frozen"),
    ("cluster clock", "--repair"),
    ("cluster emergency", "shop off"),
    ("cluster forgive", "shop.calls"),
    ("cluster init", "--member 1=$frozen"),
    ("cluster remove", "3"),
    ("cluster replace", "3 4"),
    ("cluster resume-priorities", ""),
    ("cluster snapshot", ""),
    ("cluster status", "--check"),
    ("cluster transfer", ""),
    ("credits export", "credits-$n.csv"),
    ("credits give-up", "shop.credits --yes"),
    ("credits grant", "shop.credits account=a 5 --id g"),
    ("credits import", "grants.csv"),
    ("credits list", "shop"),
    ("credits revoke", "shop.credits --id g"),
    ("credits show", "shop.credits account=a"),
    ("explain", "shop / user=a"),
    ("history denials", "shop"),
    ("history erase", "shop user=a"),
    ("history shadow", "shop"),
    ("history totals", "shop"),
    ("identity export", "identities-$n.csv"),
    ("identity get", "shop key=k"),
    ("identity import", "identities.csv"),
    ("identity list", "shop"),
    ("identity put", "shop key=k account=a"),
    ("identity remove", "shop key=k"),
    ("override export", "overrides-$n.csv"),
    ("override import", "overrides.csv"),
    ("override list", ""),
    ("override remove", "shop.calls *"),
    ("override set", "shop.* * allow"),
    ("policy apply", "policy.toml --watch 1min"),
    ("policy diff", "running policy.toml"),
    ("policy history", ""),
    ("policy rollback", ""),
    ("policy show", "--running"),
    ("principal add", "ops"),
    ("principal list", ""),
    ("principal remove", "ops"),
    ("snapshot now", ""),
    ("status", ""),
    ("tail", ""),
    ("top", ""),
    ("usage", "shop user=a"),
];

/// Each command that uses the binary protocol, and its arguments.
const BINARY_COMMANDS: &[(&str, &str)] = &[
    ("adjust", "shop / user=a --by 1"),
    ("bench", "--connections 1 --requests 1"),
    ("cancel", "$id"),
    ("check", "shop / user=a --count 3"),
    ("peek", "shop / user=a"),
    ("prolong", "$id"),
    ("release", "$id"),
    ("renew", "$id"),
    ("report", "shop / user=a"),
    ("reserve", "shop / user=a"),
    ("reset", "shop / user=a"),
    ("set", "shop / user=a --used 1"),
    ("settle", "$id"),
];

const REDIS_COMMANDS: &[(&str, &str)] = &[("redis import", "$frozen")];

/// The commands that call no server, or only the servers that they start themselves.
const OTHER_COMMANDS: &[&str] = &[
    "cert ca",
    "cert client",
    "cert node",
    "cluster recover",
    "completions",
    "demo",
    "init",
    "log inspect",
    "man",
    "policy check",
    "policy import envoy",
    "policy test",
    "replay",
    "restore",
    "serve",
    "snapshot inspect",
];

const FILES: [(&str, &str); 4] = [
    ("policy.toml", "schema = 1\n[api.shop.limit]\ncalls = { per = ['user'], fixed = '9/day' }"),
    ("grants.csv", "limit,account,amount,id\nshop.credits,a,5,g\n"),
    ("identities.csv", "key,account\nk,a\n"),
    ("overrides.csv", "limit,key,quota\nshop.calls,*,block\n"),
];

/// The words with which commands report that a server has not responded.
const TIMEOUT_WORDS: [&str; 6] =
    ["no response", "no reply", "no answer", "timeout", "timed out", "cannot reach"];

#[test]
fn the_tables_list_every_command() {
    let directory = Directory::new("frozen-commands");
    run(command(["man"]).arg(&directory.0)).assert_success();
    let pages = std::fs::read_dir(&directory.0).unwrap();
    let pages = pages.map(|page| page.unwrap().path().file_stem().unwrap().display().to_string());
    let pages: BTreeSet<String> = pages.collect();
    let is_group = |page: &str| pages.iter().any(|other| other.starts_with(&format!("{page}-")));
    let commands: BTreeSet<String> = pages.iter().filter(|page| !is_group(page)).cloned().collect();

    let calling = [ADMIN_COMMANDS, BINARY_COMMANDS, REDIS_COMMANDS].concat();
    let listed = calling.iter().map(|(name, _)| name).chain(OTHER_COMMANDS);
    let listed = listed.map(|name| format!("tollkeeper-{}", name.replace(' ', "-"))).collect();
    let differences: Vec<_> = commands.symmetric_difference(&listed).collect();
    assert!(differences.is_empty(), "add these to a table, or remove them: {differences:?}");
}

#[test]
#[ignore = "waits for timeouts of 30 seconds; .ci/run runs it"]
fn every_command_fails_with_a_timeout() {
    let directory = Directory::new("frozen-servers");
    for (name, text) in FILES {
        directory.write(name, text);
    }
    for words in [&["cert", "ca"][..], &["cert", "client", "client"]] {
        run(command(words).current_dir(&directory.0)).assert_success();
    }

    let daemon = Daemon::start();
    let real = daemon.address;
    let silent = frozen_server(|_| Ok(()));
    let half_http = frozen_server(|stream| {
        respond_with(stream, b"HTTP/1.1 200 OK\r\ncontent-length: 100\r\n\r\n{")
    });
    let half_redis = frozen_server(|stream| respond_with(stream, b"$100\r\nhalf"));
    let half_binary = frozen_server(move |stream| {
        let mut server = TcpStream::connect(real)?;
        relay_once(stream, &mut server)?;
        relay_once(&mut server, stream)?;
        stream.write_all(&[32, 0])
    });

    let mut running = Vec::new();
    for (commands, flags, tls_flags, half) in [
        (ADMIN_COMMANDS, "--admin $frozen", "--tls client", half_http),
        (BINARY_COMMANDS, "--server $frozen", "--tls client", half_binary),
        (REDIS_COMMANDS, "--to $frozen", "--from-tls client", half_redis),
    ] {
        for (name, arguments) in commands {
            for (frozen, more) in [(silent, ""), (silent, tls_flags), (half, "")] {
                let line = format!("{name} {arguments} {flags} {more}")
                    .replace("$frozen", &frozen.to_string())
                    .replace("$id", "2a000000000000005d1c07e9b3f8a641")
                    .replace("$n", &running.len().to_string());
                let child = spawn(command(line.split_whitespace()).current_dir(&directory.0));
                running.push((line, child));
            }
        }
    }

    let deadline = Instant::now() + END_TIMEOUT;
    let mut failures = Vec::new();
    for (line, child) in running {
        let output = wait_until(child, deadline);
        let has_timed_out = output.as_ref().is_some_and(|Output { code, stderr, .. }| {
            *code == 2 && TIMEOUT_WORDS.iter().any(|words| stderr.contains(words))
        });
        if !has_timed_out {
            failures.push(format!("{line}: {output:?}"));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// Runs `command` to completion, and panics if it hangs.
pub(super) fn run_to_end(command: &mut Command) -> Output {
    wait_until(spawn(command), Instant::now() + END_TIMEOUT).expect("the command hangs")
}

fn spawn(command: &mut Command) -> Child {
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

/// Returns the output of `child`, or kills `child` at `deadline` and returns `None`.
fn wait_until(mut child: Child, deadline: Instant) -> Option<Output> {
    while child.try_wait().unwrap().is_none() && Instant::now() < deadline {
        std::thread::sleep(POLL_INTERVAL);
    }
    child.kill().unwrap();
    let output = child.wait_with_output().unwrap();
    let [stdout, stderr] = [output.stdout, output.stderr].map(String::from_utf8);
    Some(Output { code: output.status.code()?, stdout: stdout.unwrap(), stderr: stderr.unwrap() })
}

/// Starts a server that calls `begin` on each connection, and then sends nothing more until the
/// client closes the connection.
fn frozen_server(
    begin: impl Fn(&mut TcpStream) -> std::io::Result<()> + Copy + Send + 'static,
) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            std::thread::spawn(move || {
                begin(&mut stream)?;
                std::io::copy(&mut stream, &mut std::io::sink())
            });
        }
    });
    address
}

fn respond_with(stream: &mut TcpStream, bytes: &[u8]) -> std::io::Result<()> {
    stream.read_exact(&mut [0])?;
    stream.write_all(bytes)
}

/// Relays one short message, such as a handshake.
fn relay_once(from: &mut TcpStream, to: &mut TcpStream) -> std::io::Result<()> {
    let mut buffer = [0; 4096];
    let length = from.read(&mut buffer)?;
    to.write_all(&buffer[..length])
}
