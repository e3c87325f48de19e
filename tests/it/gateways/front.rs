//! Finds a gateway's binary, and starts it with its example configuration.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use tollkeeper_testkit::http::{self, Response};
use tollkeeper_testkit::{Daemon, Directory, eventually, report_skipped, reserve};

use super::nodes::certificates;
use super::{Gateway, ROOT};

/// Where the examples expect the modules of nginx, below /usr.
const MODULES: &str = "lib/nginx/modules";

/// The default directories for nginx's temporary files may be missing, or writable only by root.
const TEMPORARY: &str = "\nhttp { client_body_temp_path body; proxy_temp_path proxy; \
                         fastcgi_temp_path fastcgi; uwsgi_temp_path uwsgi; scgi_temp_path scgi;";

/// One node stands in for all three. On a slow machine, a timeout would make a gateway fail open or
/// retry.
pub(super) const PATIENT: [(&str, &str); 7] = [
    ("127.0.0.2", "127.0.0.1"),
    ("127.0.0.3", "127.0.0.1"),
    ("timeout = 1000", "timeout = 20000"),
    ("timeout 1s", "timeout 20s"),
    ("timeout 3s", "timeout 20s"),
    ("timeout connect 1s", "timeout connect 20s"),
    ("timeout: 0.5s", "timeout: 20s"),
];

/// The texts of a gateway's files, by their names.
pub(super) type Files = BTreeMap<String, String>;

/// A running gateway. It is killed when this is dropped. If the test fails, its log is printed.
pub(super) struct Front {
    pub(super) address: SocketAddr,
    process: Child,
    directory: Directory,
}

impl Front {
    /// A file that the gateway has written.
    pub(super) fn file(&self, name: &str) -> String {
        std::fs::read_to_string(self.directory.0.join(name)).unwrap_or_default()
    }
}

impl Drop for Front {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        for name in ["log", "error.log"].iter().filter(|_| std::thread::panicking()) {
            let log = std::fs::read(self.directory.0.join(name)).unwrap_or_default();
            let log = String::from_utf8_lossy(&log);
            let lines: Vec<&str> = log.lines().collect();
            for line in &lines[lines.len().saturating_sub(12)..] {
                println!("the gateway's {name}: {line:.500}");
            }
        }
    }
}

/// Uploads an image, which `media.toml` limits.
pub(super) fn request(address: SocketAddr, team: &str) -> std::io::Result<Response> {
    send_request(address, "/v1/images?size=1", &["host: api.example", &format!("x-team: {team}")])
}

pub(super) fn send_request(
    address: SocketAddr,
    path: &str,
    headers: &[&str],
) -> std::io::Result<Response> {
    http::send_request(address, "POST", path, headers, "")
}

/// Finds a gateway's binary. If it is not installed, reports the test as skipped.
pub(super) fn installed(gateway: &Gateway) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    // Debian installs servers in a directory that is only on root's `PATH`.
    let directories = std::env::split_paths(&path).chain([PathBuf::from("/usr/sbin")]);
    let mut programs =
        directories.flat_map(|directory| directory.join(gateway.binary).canonicalize());
    let binary = programs.find(|binary| {
        gateway.modules.iter().all(|module| usr(binary).join(MODULES).join(module).exists())
    });
    if binary.is_none() {
        let why =
            format!("there is no {}", [&[gateway.binary], gateway.modules].concat().join(" with "));
        let all = std::env::var("TOLLKEEPER_GATEWAYS").is_ok_and(|which| which == "all");
        assert!(!all, "{why}");
        report_skipped(&why);
    }
    binary
}

/// The /usr directory of a binary. It is elsewhere if the binary's package was only unpacked.
fn usr(binary: &Path) -> &Path {
    binary.ancestors().nth(2).unwrap_or(binary)
}

/// Starts a gateway with its example config, and waits until it serves. `first` is the node at
/// 127.0.0.1.
pub(super) fn front(
    gateway: &Gateway,
    binary: &Path,
    first: &Daemon,
    upstream: SocketAddr,
) -> Front {
    front_with(gateway, binary, first, upstream, &[])
}

/// Like [`front`], with changes to the config.
pub(super) fn front_with(
    gateway: &Gateway,
    binary: &Path,
    first: &Daemon,
    upstream: SocketAddr,
    changes: &[(&str, &str)],
) -> Front {
    let own = reserve(2);
    let ports = [
        ("8080", own[0]),
        ("8079", own[1]),
        ("9000", upstream),
        ("7440", first.address),
        ("7443", first.address_for("http")),
        ("8081", first.address_for("rls")),
    ];
    let directory = Directory::new(&format!("gateway-{}-{}", gateway.directory, own[0].port()));
    std::os::unix::fs::symlink(certificates("gateway"), directory.0.join("gateway")).unwrap();
    let usr = usr(binary).display();
    for (name, text) in files(gateway) {
        let text = with_ports(&text, &ports)
            .replace(&format!("/usr/{MODULES}"), &format!("{usr}/{MODULES}"))
            .replace("\nhttp {", TEMPORARY)
            // On a slow machine, Envoy would let requests pass that the server denies too late.
            .replace("timeout: 0.25s", "timeout: 20s")
            // It would also take healthy nodes for sick ones.
            .replace("timeout: 0.1s", "timeout: 0.5s")
            .replace("timeout: 0.2s", "timeout: 0.5s");
        let text = changes.iter().fold(text, |text, (old, new)| text.replace(old, new));
        directory.write(&name, &text);
    }
    let log = std::fs::File::create(directory.0.join("log")).unwrap();
    let arguments = gateway.arguments.iter();
    let libraries = format!("lib/{}-linux-gnu", std::env::consts::ARCH);
    let process = Command::new(binary)
        .args(arguments.map(|text| text.replace("DIR", directory.0.to_str().unwrap())))
        .current_dir(&directory.0)
        .envs(gateway.environment.iter().copied())
        .env("HOME", &directory.0)
        .env("LD_LIBRARY_PATH", format!("{usr}/{libraries}:{usr}/../{libraries}"))
        .env("LUA_PATH", format!("{usr}/share/lua/5.1/?.lua;;"))
        .stdin(Stdio::null())
        .stdout(log.try_clone().unwrap())
        .stderr(log)
        .spawn()
        .unwrap();
    let mut front = Front { address: own[0], process, directory };
    // These requests are those of another team, so that they use up no quota of a test.
    eventually(|| {
        assert_eq!(front.process.try_wait().unwrap(), None, "{} has ended", gateway.directory);
        match request(front.address, "warm") {
            Ok(response) if response.status == 200 => Ok(()),
            other => Err(other),
        }
    });
    front
}

pub(super) fn files(gateway: &Gateway) -> Files {
    let own = std::fs::read_dir(format!("{ROOT}/examples/gateways/{}", gateway.directory)).unwrap();
    let own = own.map(|entry| entry.unwrap().path()).filter(|file| file.is_file());

    let mut files = Files::new();
    for file in own.chain(gateway.also.iter().map(|also| Path::new(ROOT).join(also))) {
        let name = file.file_name().unwrap().to_str().unwrap();
        files.insert(name.to_owned(), example(gateway, &file));
    }
    (gateway.prepare)(&mut files);
    files
}

/// The text of an example's file, after the gateway's script if the file is its config.
fn example(gateway: &Gateway, file: &Path) -> String {
    let is_config = file.file_stem().is_some_and(|stem| stem == gateway.binary);
    let Some(script) = gateway.sed_script.filter(|_| is_config) else {
        return std::fs::read_to_string(file).unwrap();
    };
    let script = file.with_file_name(script);
    let output = Command::new("sed").arg("-f").arg(script).arg(file).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Replaces the fixed ports of an example by free ones.
fn with_ports(text: &str, ports: &[(&str, SocketAddr)]) -> String {
    let words = text.split_inclusive(|letter: char| !letter.is_ascii_alphanumeric());
    let replaced = words.map(|word| {
        let number = word.trim_end_matches(|letter: char| !letter.is_ascii_alphanumeric());
        match ports.iter().find(|(fixed, _)| *fixed == number) {
            Some((fixed, free)) => word.replace(fixed, &free.port().to_string()),
            None => word.to_owned(),
        }
    });
    replaced.collect()
}
