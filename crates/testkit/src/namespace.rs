//! Gives a test mounts of its own, such as a small disk.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use crate::machine::report_skipped;

/// A mount namespace, in which a test can replace files. It ends when this is dropped.
pub struct MountNamespace(Child);

impl MountNamespace {
    /// Creates a namespace and runs this script in it. If namespaces are not permitted, prints that
    /// the test is skipped and returns `None`.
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

    /// The same command, but inside this namespace.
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

    /// Runs a script in the namespace.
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
