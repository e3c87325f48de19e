//! Runs `tollkeeper serve` as a child process.

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::process::{Child, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex, mpsc};
use std::thread::JoinHandle;

use crate::binary::{Output, command, run};
use crate::wait::{WAIT_TIMEOUT, until};
use crate::{http, machine};

/// A server process that has printed its ready line. Killed on drop.
pub struct Daemon {
    child: Child,
    /// Kept open, because the server may write to it until it exits.
    _stdout: BufReader<ChildStdout>,
    log: Option<Log>,
    log_lines: mpsc::Receiver<String>,
    pub ready_line: String,
    /// The address of the binary protocol.
    pub address: SocketAddr,
    pub admin: SocketAddr,
}

/// The server's stderr, collected by a thread. The last lines are printed if the test panics.
struct Log {
    text: Arc<Mutex<String>>,
    reader: JoinHandle<()>,
}

impl Log {
    fn text_so_far(&self) -> String {
        self.text.lock().unwrap().clone()
    }

    /// Waits for stderr to close, and returns the whole log.
    fn into_text(self) -> String {
        until("the log ends", || self.reader.is_finished());
        self.text_so_far()
    }
}

impl Drop for Log {
    #[allow(clippy::print_stdout, reason = "it explains a failure")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            let text = self.text_so_far();
            let lines: Vec<&str> = text.lines().collect();
            println!(
                "a server's log ends with:\n{}",
                lines[lines.len().saturating_sub(12)..].join("\n")
            );
        }
    }
}

impl Daemon {
    /// Starts a standalone server with the built-in policy on ephemeral ports, and waits until it
    /// is ready.
    pub fn start() -> Self {
        Self::start_with(&[])
    }

    pub fn start_with(arguments: &[&str]) -> Self {
        StartingDaemon::new(&[&["--listen", "127.0.0.1:0"], arguments].concat()).wait_ready()
    }

    /// Runs a CLI command with `--server` set to this server.
    pub fn client_command(&self, arguments: &[&str]) -> Output {
        run(command(arguments).args(["--server", &self.address.to_string()]))
    }

    /// Runs a CLI command with `--admin` set to this server.
    pub fn admin_command(&self, arguments: &[&str]) -> Output {
        run(command(arguments).args(["--admin", &self.admin.to_string()]))
    }

    /// Returns the address that the ready line gives for `protocol`.
    pub fn address_for(&self, protocol: &str) -> SocketAddr {
        address_after(&self.ready_line, &format!(" · {protocol} "))
            .unwrap_or_else(|| panic!("no {protocol}: {}", self.ready_line))
    }

    /// Sends a request to the HTTP frontend.
    pub fn request(
        &self,
        method: &str,
        path: &str,
        headers: &[&str],
        body: &str,
    ) -> http::Response {
        http::send_request(self.address_for("http"), method, path, headers, body).unwrap()
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns the resident anonymous memory. This excludes the binary's code, which is paged in
    /// when it first runs.
    pub fn resident_bytes(&self) -> u64 {
        let path = format!("/proc/{}/status", self.child.id());
        let status = std::fs::read_to_string(path).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
        line.split_whitespace().next().unwrap().parse::<u64>().unwrap() * 1024
    }

    /// Returns the value of one series, truncated to an integer. `name` includes any labels.
    pub fn metric(&self, name: &str) -> u64 {
        let page = http::get(self.admin, "/metrics").body;
        let value = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        value.unwrap_or_else(|| panic!("no {name}: {page}")).parse::<f64>().unwrap() as u64
    }

    /// Returns the sum of all labelled series of the metric `name`.
    pub fn metric_sum(&self, name: &str) -> u64 {
        let page = http::get(self.admin, "/metrics").body;
        let series = page.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix('{'));
        series.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
    }

    pub fn log(&self) -> String {
        self.log.as_ref().unwrap().text_so_far()
    }

    /// Returns the next log line that contains `needle`. Later calls do not see that line or
    /// earlier lines.
    pub fn wait_for_log(&self, needle: &str) -> String {
        while let Ok(line) = self.log_lines.recv_timeout(WAIT_TIMEOUT) {
            if line.contains(needle) {
                return line;
            }
        }
        panic!("{needle:?} never appeared in the log");
    }

    pub fn terminate(&self) {
        self.signal("TERM");
    }

    pub fn kill(&self) {
        self.signal("KILL");
    }

    /// Sends `SIGSTOP`, and waits until every thread has stopped, which is not immediate.
    pub fn pause(&self) {
        self.signal("STOP");
        until("all threads stand still", || {
            let threads = std::fs::read_dir(format!("/proc/{}/task", self.child.id())).unwrap();
            threads.flatten().all(|thread| {
                let status = std::fs::read_to_string(thread.path().join("status"));
                status.is_ok_and(|status| status.contains("State:\tT"))
            })
        });
    }

    /// Sends a signal, named without the `SIG` prefix.
    pub fn signal(&self, name: &str) {
        signal(&self.child, name);
    }

    pub fn has_exited(&mut self) -> bool {
        self.child.try_wait().unwrap().is_some()
    }

    /// Waits for the process to exit, and returns its status and log.
    pub fn wait(mut self) -> (ExitStatus, String) {
        let status = self.child.wait().unwrap();
        (status, self.log.take().unwrap().into_text())
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        // The server may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn signal(child: &Child, name: &str) {
    let id = child.id().to_string();
    // Use the shell's builtin, because a `kill` executable may not be installed.
    let kill = Command::new("sh").args(["-c", "kill -$1 \"$0\"", &id, name]).status().unwrap();
    assert!(kill.success());
}

fn address_after(ready: &str, word: &str) -> Option<SocketAddr> {
    ready.split_once(word)?.1.split_whitespace().next()?.parse().ok()
}

/// A server process that may not be ready yet. Killed on drop.
pub struct StartingDaemon {
    child: Option<Child>,
    stdout: Option<BufReader<ChildStdout>>,
    log: Option<Log>,
    log_lines: Option<mpsc::Receiver<String>>,
}

impl StartingDaemon {
    /// Spawns `tollkeeper serve` with `arguments`.
    pub fn new(arguments: &[&str]) -> Self {
        Self::spawn(command(["serve"]).args(arguments))
    }

    /// Spawns `command`. The admin API uses an ephemeral port unless `--admin` is given.
    pub fn spawn(command: &mut Command) -> Self {
        machine::lock_shared();
        let mut child = command
            .env("TOLLKEEPER_ADMIN", "127.0.0.1:0")
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let stdout = BufReader::new(child.stdout.take().unwrap());
        let stderr = BufReader::new(child.stderr.take().unwrap());
        let (log, log_lines) = mpsc::channel();
        let text: Arc<Mutex<String>> = Arc::default();
        let all = Arc::clone(&text);
        let reader = std::thread::spawn(move || {
            for line in stderr.lines().map_while(Result::ok) {
                all.lock().unwrap().extend([&line, "\n"]);
                // The receiver may have been dropped.
                let _ = log.send(line);
            }
        });
        let (child, stdout) = (Some(child), Some(stdout));
        Self { child, stdout, log: Some(Log { text, reader }), log_lines: Some(log_lines) }
    }

    /// Sends `SIGTERM`, and waits for the process to exit.
    pub fn terminate(mut self) -> ExitStatus {
        signal(self.child.as_ref().unwrap(), "TERM");
        until("the server ends after SIGTERM", || self.has_exited());
        self.child.as_mut().unwrap().wait().unwrap()
    }

    pub fn has_exited(&mut self) -> bool {
        self.child.as_mut().unwrap().try_wait().unwrap().is_some()
    }

    pub fn log(&self) -> String {
        self.log.as_ref().unwrap().text_so_far()
    }

    pub fn wait_ready(self) -> Daemon {
        self.try_wait_ready().unwrap_or_else(|log| panic!("no ready line\n{log}"))
    }

    /// Waits for the ready line. Returns the log as the error if the server exits or prints
    /// something else.
    pub fn try_wait_ready(mut self) -> Result<Daemon, String> {
        let mut ready_line = String::new();
        let mut stdout = self.stdout.take().unwrap();
        stdout.read_line(&mut ready_line).unwrap();
        let addresses = (address_after(&ready_line, " binary "), address_after(&ready_line, "://"));
        let mut child = self.child.take().unwrap();
        let (Some(address), Some(admin)) = addresses else {
            let _ = child.kill();
            let _ = child.wait();
            return Err(self.log.take().unwrap().into_text());
        };
        let (log, log_lines) = (self.log.take(), self.log_lines.take().unwrap());
        Ok(Daemon { child, _stdout: stdout, log, log_lines, ready_line, address, admin })
    }
}

impl Drop for StartingDaemon {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
