//! Runs the `tollkeeper` binary and captures its output.

use std::ffi::OsStr;
use std::process::{Command, Stdio};
use std::sync::LazyLock;

use serde_json::Value;

use crate::directory::profile_directory;

/// Returns the path of the binary under test. Set `TOLLKEEPER_TEST_BINARY` to test another build,
/// such as a release build.
pub fn binary() -> &'static str {
    static PATH: LazyLock<String> = LazyLock::new(|| {
        let named = std::env::var("TOLLKEEPER_TEST_BINARY");
        let from_env = named.or_else(|_| std::env::var("CARGO_BIN_EXE_tollkeeper"));
        from_env.unwrap_or_else(|_| profile_directory().join("tollkeeper").display().to_string())
    });
    &PATH
}

/// Returns a command for the binary under test, with no stdin and no inherited `TOLLKEEPER_*`
/// variables.
pub fn command<S: AsRef<OsStr>>(arguments: impl IntoIterator<Item = S>) -> Command {
    command_for(binary(), arguments)
}

/// Returns a command like [`command`], but for another binary.
pub fn command_for<S: AsRef<OsStr>>(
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

/// Runs `command` to completion. Panics if a signal kills it.
pub fn run(command: &mut Command) -> Output {
    let output = command.output().unwrap();
    Output {
        code: output.status.code().unwrap(),
        stdout: String::from_utf8(output.stdout).unwrap(),
        stderr: String::from_utf8(output.stderr).unwrap(),
    }
}

#[derive(Debug)]
pub struct Output {
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

impl Output {
    #[track_caller]
    pub fn assert_success(self) -> Self {
        assert_eq!(self.code, 0, "{self:?}");
        self
    }

    /// Parses each line of stdout as JSON.
    pub fn json(&self) -> Vec<Value> {
        let parsed = self.stdout.lines().map(serde_json::from_str).collect::<Result<_, _>>();
        parsed.unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// Returns the `decision` field of each JSON line.
    pub fn decisions(&self) -> Vec<String> {
        let decision = |report: Value| report["decision"].as_str().unwrap().to_owned();
        self.json().into_iter().map(decision).collect()
    }
}
