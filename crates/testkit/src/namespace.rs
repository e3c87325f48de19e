//! Private mount namespaces, in which a test can mount a small disk or replace files.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use crate::machine::report_skipped;

/// A mount namespace, kept alive by a sleeping process that is killed on drop.
pub struct MountNamespace(Child);

impl MountNamespace {
    /// Creates a namespace and runs the shell `script` in it. Returns `None`, and reports the test
    /// as skipped, if either step fails.
    pub fn new(script: &str) -> Option<Self> {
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
            report_skipped("mount namespaces are not permitted here");
        }
        ready
    }

    /// Returns a command that runs inside the namespace, with the program, arguments and
    /// environment of `command`.
    pub fn wrap_command(&self, command: &Command) -> Command {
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

    /// Runs the shell `script` inside the namespace, and asserts that it succeeds.
    pub fn run(&self, script: &str) {
        let mut shell = Command::new("sh");
        shell.args(["-c", script]);
        assert!(self.wrap_command(&shell).status().unwrap().success(), "{script}");
    }
}

impl Drop for MountNamespace {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
