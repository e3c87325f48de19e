//! Starts one server, collects its log, and runs commands against it.

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::process::{Child, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex, mpsc};
use std::thread::JoinHandle;

use crate::binary::{Output, command, run};
use crate::wait::{WAIT_TIMEOUT, until};
use crate::{http, machine};

/// A running server. It is killed when this is dropped.
pub struct Daemon {
    child: Child,
    /// Kept open, because the server may write to it until it ends.
    _stdout: BufReader<ChildStdout>,
    log: Option<Log>,
    /// Receives each line of the log.
    log_lines: mpsc::Receiver<String>,
    /// The line that the server printed when it was ready.
    pub ready_line: String,
    /// Address of the binary protocol.
    pub address: SocketAddr,
    /// The admin address.
    pub admin: SocketAddr,
}

/// The log of a server. If the test fails, its end is printed.
struct Log {
    text: Arc<Mutex<String>>,
    reader: JoinHandle<()>,
}

impl Log {
    fn text_so_far(&self) -> String {
        self.text.lock().unwrap().clone()
    }

    /// The log of a server that has ended.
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
    /// Starts a server with the built-in example policy and waits until it is ready.
    pub fn start() -> Self {
        Self::start_with(&[])
    }

    /// The same with more arguments.
    pub fn start_with(arguments: &[&str]) -> Self {
        StartingDaemon::new(&[&["--listen", "127.0.0.1:0"], arguments].concat()).wait_ready()
    }

    /// Runs `tollkeeper ARGUMENTS --server` with the address of this server.
    pub fn client_command(&self, arguments: &[&str]) -> Output {
        run(command(arguments).args(["--server", &self.address.to_string()]))
    }

    /// Runs `tollkeeper ARGUMENTS --admin` with the admin address of this server.
    pub fn admin_command(&self, arguments: &[&str]) -> Output {
        run(command(arguments).args(["--admin", &self.admin.to_string()]))
    }

    /// The address of a protocol, by its name in the ready line.
    pub fn address_for(&self, protocol: &str) -> SocketAddr {
        address_after(&self.ready_line, &format!(" · {protocol} "))
            .unwrap_or_else(|| panic!("no {protocol}: {}", self.ready_line))
    }

    /// Sends a request to the port for HTTP.
    pub fn request(
        &self,
        method: &str,
        path: &str,
        headers: &[&str],
        body: &str,
    ) -> http::Response {
        http::send_request(self.address_for("http"), method, path, headers, body).unwrap()
    }

    /// The id of its process.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Resident memory, in bytes. The code of the program does not count: it is paged in when it first runs.
    pub fn resident_bytes(&self) -> u64 {
        let path = format!("/proc/{}/status", self.child.id());
        let status = std::fs::read_to_string(path).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
        line.split_whitespace().next().unwrap().parse::<u64>().unwrap() * 1024
    }

    /// The value of a metric, by its name and labels.
    pub fn metric(&self, name: &str) -> u64 {
        let page = http::get(self.admin, "/metrics").body;
        let value = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        value.unwrap_or_else(|| panic!("no {name}: {page}")).parse::<f64>().unwrap() as u64
    }

    /// The sum of a metric over all its labels.
    pub fn metric_sum(&self, name: &str) -> u64 {
        let page = http::get(self.admin, "/metrics").body;
        let series = page.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix('{'));
        series.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
    }

    /// All that the server has logged so far.
    pub fn log(&self) -> String {
        self.log.as_ref().unwrap().text_so_far()
    }

    /// Waits for a line of the log and returns it. The next call begins after that line.
    pub fn wait_for_log(&self, words: &str) -> String {
        while let Ok(line) = self.log_lines.recv_timeout(WAIT_TIMEOUT) {
            if line.contains(words) {
                return line;
            }
        }
        panic!("{words:?} never appeared in the log");
    }

    /// Sends SIGTERM.
    pub fn terminate(&self) {
        self.signal("TERM");
    }

    /// Sends SIGKILL.
    pub fn kill(&self) {
        self.signal("KILL");
    }

    /// Sends SIGSTOP, and waits until all threads stand still. They may run on for a while after the
    /// signal was sent.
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

    /// Sends a signal.
    pub fn signal(&self, name: &str) {
        signal(&self.child, name);
    }

    /// Whether the server has ended.
    pub fn has_exited(&mut self) -> bool {
        self.child.try_wait().unwrap().is_some()
    }

    /// Waits until the server ends. Returns its exit status and its log.
    pub fn wait(mut self) -> (ExitStatus, String) {
        let status = self.child.wait().unwrap();
        (status, self.log.take().unwrap().into_text())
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
pub struct StartingDaemon {
    child: Option<Child>,
    stdout: Option<BufReader<ChildStdout>>,
    log: Option<Log>,
    log_lines: Option<mpsc::Receiver<String>>,
}

impl StartingDaemon {
    /// Starts `tollkeeper serve` with these arguments.
    pub fn new(arguments: &[&str]) -> Self {
        Self::spawn(command(["serve"]).args(arguments))
    }

    /// Starts a command that runs a server.
    pub fn spawn(command: &mut Command) -> Self {
        machine::lock_shared();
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
        Self { child, stdout, log: Some(Log { text, reader }), log_lines: Some(logged) }
    }

    /// Sends SIGTERM, and waits until the server ends.
    pub fn terminate(mut self) -> ExitStatus {
        signal(self.child.as_ref().unwrap(), "TERM");
        until("the server ends after SIGTERM", || self.has_exited());
        self.child.as_mut().unwrap().wait().unwrap()
    }

    /// Whether the server has ended.
    pub fn has_exited(&mut self) -> bool {
        self.child.as_mut().unwrap().try_wait().unwrap().is_some()
    }

    /// All that the server has logged so far.
    pub fn log(&self) -> String {
        self.log.as_ref().unwrap().text_so_far()
    }

    /// Waits until the server is ready.
    pub fn wait_ready(self) -> Daemon {
        self.try_wait_ready().unwrap_or_else(|log| panic!("no ready line\n{log}"))
    }

    /// Waits until the server is ready. If it ends instead, returns its log.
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
