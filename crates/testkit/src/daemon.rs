//! Starts servers on free ports and runs commands against them.

use std::ffi::OsStr;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use serde_json::Value;
use tollkeeper_protocol::client::Options;

use crate::{http, machine};

/// The program under test. `TOLLKEEPER_TEST_BINARY` names another build of it, such as `--release`.
pub(crate) const BINARY: &str = match option_env!("TOLLKEEPER_TEST_BINARY") {
    Some(path) => path,
    None => env!("CARGO_BIN_EXE_tollkeeper"),
};

/// Longer than anything in these tests takes. A test that waits this long has failed.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// A running server. It is killed when this is dropped.
pub(crate) struct Daemon {
    child: Child,
    /// Kept open, because the server may write to it until it ends.
    _stdout: BufReader<ChildStdout>,
    log: Option<Log>,
    /// Receives each line of the log.
    logged: mpsc::Receiver<String>,
    /// The line that the server printed when it was ready.
    pub(crate) ready: String,
    /// Address of the binary protocol.
    pub(crate) address: SocketAddr,
    /// The admin address.
    pub(crate) admin: SocketAddr,
}

/// Waits until `holds` returns true.
#[track_caller]
pub(crate) fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < PATIENCE, "this never happened: {what}");
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// Options for a client that does not give up because the machine is slow.
pub(crate) fn patient() -> Options {
    Options { deadline: PATIENCE, connect_within: PATIENCE, ..Options::default() }
}

/// The log of a server. If the test fails, its end is printed.
struct Log {
    text: Arc<Mutex<String>>,
    reader: JoinHandle<()>,
}

impl Log {
    fn so_far(&self) -> String {
        self.text.lock().unwrap().clone()
    }

    /// The log of a server that has ended.
    fn whole(self) -> String {
        until("the log ends", || self.reader.is_finished());
        self.so_far()
    }
}

impl Drop for Log {
    #[allow(clippy::print_stdout, reason = "it explains a failure")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            let text = self.so_far();
            let lines: Vec<&str> = text.lines().collect();
            println!(
                "a server's log ends with:\n{}",
                lines[lines.len().saturating_sub(12)..].join("\n")
            );
        }
    }
}

/// Prints that a test, or a part of one, is skipped, and why.
pub(crate) fn skipped(why: &str) {
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("a test");
    // `eprintln!` would not do, because the test harness hides its text when a test passes.
    let _ = writeln!(std::io::stderr(), "SKIPPED {test}: {why}");
}

/// The binary with these arguments, and without the `TOLLKEEPER_*` variables of the environment.
pub(crate) fn command<S: AsRef<OsStr>>(arguments: impl IntoIterator<Item = S>) -> Command {
    command_of(BINARY, arguments)
}

/// Like [`command`], for another build.
pub(crate) fn command_of<S: AsRef<OsStr>>(
    binary: &str,
    arguments: impl IntoIterator<Item = S>,
) -> Command {
    let mut command = Command::new(binary);
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("TOLLKEEPER_") {
            command.env_remove(name);
        }
    }
    command.args(arguments).stdin(Stdio::null());
    command
}

impl Daemon {
    /// Starts a server with the built-in example policy and waits until it is ready.
    pub(crate) fn start() -> Self {
        Self::start_with(&[])
    }

    pub(crate) fn start_with(arguments: &[&str]) -> Self {
        Starting::new(&[&["--listen", "127.0.0.1:0"], arguments].concat()).ready()
    }

    /// Runs `tollkeeper ARGUMENTS --server` with the address of this server.
    pub(crate) fn ask(&self, arguments: &[&str]) -> Output {
        run(command(arguments).args(["--server", &self.address.to_string()]))
    }

    /// Runs `tollkeeper ARGUMENTS --admin` with the admin address of this server.
    pub(crate) fn admin_command(&self, arguments: &[&str]) -> Output {
        run(command(arguments).args(["--admin", &self.admin.to_string()]))
    }

    /// The address of a protocol, by its name in the ready line.
    pub(crate) fn serves(&self, protocol: &str) -> SocketAddr {
        address_after(&self.ready, &format!(" · {protocol} "))
            .unwrap_or_else(|| panic!("no {protocol}: {}", self.ready))
    }

    /// The id of its process.
    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    /// Resident memory, in bytes.
    pub(crate) fn resident(&self) -> u64 {
        let path = format!("/proc/{}/status", self.child.id());
        let status = std::fs::read_to_string(path).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
        line.split_whitespace().next().unwrap().parse::<u64>().unwrap() * 1024
    }

    /// The value of a metric, by its name and labels.
    pub(crate) fn metric(&self, name: &str) -> u64 {
        let page = http::get(self.admin, "/metrics").body;
        let value = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        value.unwrap_or_else(|| panic!("no {name}: {page}")).parse::<f64>().unwrap() as u64
    }

    /// The sum of a metric over all its labels.
    pub(crate) fn metric_sum(&self, name: &str) -> u64 {
        let page = http::get(self.admin, "/metrics").body;
        let series = page.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix('{'));
        series.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
    }

    /// All that the server has logged so far.
    pub(crate) fn log(&self) -> String {
        self.log.as_ref().unwrap().so_far()
    }

    /// Waits for a line of the log and returns it. The next call begins after that line.
    pub(crate) fn wait_for_log(&self, words: &str) -> String {
        while let Ok(line) = self.logged.recv_timeout(PATIENCE) {
            if line.contains(words) {
                return line;
            }
        }
        panic!("{words:?} never appeared in the log");
    }

    /// Sends SIGTERM.
    pub(crate) fn terminate(&self) {
        self.signal("TERM");
    }

    /// Sends SIGKILL.
    pub(crate) fn kill(&self) {
        self.signal("KILL");
    }

    /// Sends SIGSTOP, and waits until all threads stand still. They may run on for a while after the
    /// signal was sent.
    pub(crate) fn pause(&self) {
        self.signal("STOP");
        until("all threads stand still", || {
            let threads = std::fs::read_dir(format!("/proc/{}/task", self.child.id())).unwrap();
            threads.flatten().all(|thread| {
                let status = std::fs::read_to_string(thread.path().join("status"));
                status.is_ok_and(|status| status.contains("State:\tT"))
            })
        });
    }

    /// Sends a signal.
    pub(crate) fn signal(&self, name: &str) {
        signal(&self.child, name);
    }

    /// Whether the server has ended.
    pub(crate) fn has_ended(&mut self) -> bool {
        self.child.try_wait().unwrap().is_some()
    }

    /// Waits until the server ends. Returns its exit status and its log.
    pub(crate) fn wait(mut self) -> (ExitStatus, String) {
        let status = self.child.wait().unwrap();
        (status, self.log.take().unwrap().whole())
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        // The server may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn signal(child: &Child, name: &str) {
    let id = child.id().to_string();
    // This uses the shell's own `kill`, because there may be no program of that name.
    let kill = Command::new("sh").args(["-c", "kill -$1 \"$0\"", &id, name]).status().unwrap();
    assert!(kill.success());
}

fn address_after(ready: &str, word: &str) -> Option<SocketAddr> {
    ready.split_once(word)?.1.split_whitespace().next()?.parse().ok()
}

/// A server that is starting. It is killed when this is dropped.
pub(crate) struct Starting {
    child: Option<Child>,
    stdout: Option<BufReader<ChildStdout>>,
    log: Option<Log>,
    logged: Option<mpsc::Receiver<String>>,
}

impl Starting {
    pub(crate) fn new(arguments: &[&str]) -> Self {
        Self::of(command(["serve"]).args(arguments))
    }

    /// Starts a command that runs a server.
    pub(crate) fn of(command: &mut Command) -> Self {
        machine::share();
        let mut child = command
            // As a variable, because a test can then still override it with `--admin`.
            .env("TOLLKEEPER_ADMIN", "127.0.0.1:0")
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let stdout = BufReader::new(child.stdout.take().unwrap());
        let stderr = BufReader::new(child.stderr.take().unwrap());
        let (log, logged) = mpsc::channel();
        let text: Arc<Mutex<String>> = Arc::default();
        let all = Arc::clone(&text);
        let reader = std::thread::spawn(move || {
            for line in stderr.lines().map_while(Result::ok) {
                all.lock().unwrap().extend([&line, "\n"]);
                // Most tests have dropped the receiver.
                let _ = log.send(line);
            }
        });
        let (child, stdout) = (Some(child), Some(stdout));
        Self { child, stdout, log: Some(Log { text, reader }), logged: Some(logged) }
    }

    /// Sends SIGTERM, and waits until the server ends.
    pub(crate) fn terminate(mut self) -> ExitStatus {
        signal(self.child.as_ref().unwrap(), "TERM");
        until("the server ends after SIGTERM", || self.has_ended());
        self.child.as_mut().unwrap().wait().unwrap()
    }

    /// Whether the server has ended.
    pub(crate) fn has_ended(&mut self) -> bool {
        self.child.as_mut().unwrap().try_wait().unwrap().is_some()
    }

    /// All that the server has logged so far.
    pub(crate) fn log(&self) -> String {
        self.log.as_ref().unwrap().so_far()
    }

    /// Waits until the server is ready.
    pub(crate) fn ready(self) -> Daemon {
        self.or_ended().unwrap_or_else(|log| panic!("no ready line\n{log}"))
    }

    /// Waits until the server is ready. If it ends instead, returns its log.
    pub(crate) fn or_ended(mut self) -> Result<Daemon, String> {
        let mut ready = String::new();
        let mut stdout = self.stdout.take().unwrap();
        stdout.read_line(&mut ready).unwrap();
        let addresses = (address_after(&ready, " binary "), address_after(&ready, "://"));
        let mut child = self.child.take().unwrap();
        let (Some(address), Some(admin)) = addresses else {
            let _ = child.kill();
            let _ = child.wait();
            return Err(self.log.take().unwrap().whole());
        };
        let (log, logged) = (self.log.take(), self.logged.take().unwrap());
        Ok(Daemon { child, _stdout: stdout, log, logged, ready, address, admin })
    }
}

impl Drop for Starting {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// A mount namespace, in which a test can replace files. It ends when this is dropped.
pub(crate) struct MountNamespace(Child);

impl MountNamespace {
    /// Creates a namespace and runs this script in it. If namespaces are not permitted, prints that
    /// the test is skipped and returns `None`.
    pub(crate) fn new(script: &str) -> Option<Self> {
        let script = format!("{script} && echo ready && exec sleep 3600");
        let holder = Command::new("unshare")
            .args(["--mount", "sh", "-c", &script])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn();
        let ready = holder.ok().and_then(|mut holder| {
            let (mut line, out) = (String::new(), holder.stdout.take()?);
            let read = BufReader::new(out).read_line(&mut line);
            let namespace = Self(holder);
            (read.is_ok() && line == "ready\n").then_some(namespace)
        });
        if ready.is_none() {
            skipped("mount namespaces are not permitted here");
        }
        ready
    }

    /// The same command, but inside this namespace.
    pub(crate) fn inside(&self, command: &Command) -> Command {
        let mut inside = Command::new("nsenter");
        inside.arg(format!("--mount=/proc/{}/ns/mnt", self.0.id()));
        inside.arg("--").arg(command.get_program()).args(command.get_args());
        for (name, value) in command.get_envs() {
            match value {
                Some(value) => inside.env(name, value),
                None => inside.env_remove(name),
            };
        }
        inside.stdin(Stdio::null());
        inside
    }

    /// Runs a script in the namespace.
    pub(crate) fn run(&self, script: &str) {
        let mut shell = Command::new("sh");
        shell.args(["-c", script]);
        assert!(self.inside(&shell).status().unwrap().success(), "{script}");
    }
}

impl Drop for MountNamespace {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The output of a command.
#[derive(Debug)]
pub(crate) struct Output {
    pub(crate) code: i32,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl Output {
    /// Checks that the command has succeeded.
    #[track_caller]
    pub(crate) fn ok(self) -> Self {
        assert_eq!(self.code, 0, "{self:?}");
        self
    }

    /// Parses each line of stdout as JSON.
    pub(crate) fn json(&self) -> Vec<Value> {
        let parsed = self.stdout.lines().map(serde_json::from_str).collect::<Result<_, _>>();
        parsed.unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// The decision in each line of JSON on stdout.
    pub(crate) fn decisions(&self) -> Vec<String> {
        let decision = |report: Value| report["decision"].as_str().unwrap().to_owned();
        self.json().into_iter().map(decision).collect()
    }
}

/// Runs a command and waits for its end.
pub(crate) fn run(command: &mut Command) -> Output {
    let output = command.output().unwrap();
    Output {
        code: output.status.code().unwrap(),
        stdout: String::from_utf8(output.stdout).unwrap(),
        stderr: String::from_utf8(output.stderr).unwrap(),
    }
}

/// A directory for one test. It is removed when this is dropped.
pub(crate) struct Directory(pub(crate) PathBuf);

impl Directory {
    pub(crate) fn new(name: &str) -> Self {
        let path = PathBuf::from(env!("CARGO_TARGET_TMPDIR"))
            .join(format!("{name}-{}", std::process::id()));
        std::fs::create_dir_all(&path).unwrap();
        Self(path)
    }

    /// Writes a file and returns its path.
    pub(crate) fn write(&self, name: &str, text: &str) -> String {
        let path = self.0.join(name);
        std::fs::write(&path, text).unwrap();
        path.to_str().unwrap().to_owned()
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// Reads from a socket until the end of the connection.
pub(crate) fn read_to_end(stream: &mut impl Read) -> Vec<u8> {
    let mut bytes = Vec::new();
    // A reset also ends the connection.
    let _ = stream.read_to_end(&mut bytes);
    bytes
}

/// Tries until an attempt succeeds. Fails with the last error if that takes too long.
#[track_caller]
pub(crate) fn eventually<T, E: std::fmt::Debug>(mut attempt: impl FnMut() -> Result<T, E>) -> T {
    let began = std::time::Instant::now();
    loop {
        match attempt() {
            Ok(value) => return value,
            Err(error) => assert!(began.elapsed() < PATIENCE, "{error:?}"),
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}
