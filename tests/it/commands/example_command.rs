//! Tests the example command that `serve` prints when it runs in a terminal with the built-in
//! policy.

use std::fs;
use std::path::PathBuf;
use std::process::Child;

use tollkeeper_testkit::{
    Directory, binary, command, command_for, eventually, http, lock_shared, report_skipped, run,
};

/// A server in a terminal of `script`. It is stopped when this is dropped.
struct InTerminal {
    script: Child,
    directory: PathBuf,
}

impl InTerminal {
    /// `rest` is the end of the shell's command.
    fn start(directory: &Directory, rest: &str) -> Self {
        let serve =
            format!("echo $$ >pid; exec \"$PROGRAM\" serve --admin 127.0.0.1:0 2>log {rest}");
        let mut script = command_for("script", ["-qfc", &serve, "/dev/null"]);
        script.envs([("PROGRAM", binary()), ("SHELL", "/bin/sh")]).current_dir(&directory.0);
        script.stdout(fs::File::create(directory.0.join("screen")).unwrap());

        lock_shared();
        Self { script: script.spawn().unwrap(), directory: directory.0.clone() }
    }

    /// Waits for a whole line with these words.
    fn line_with(&self, words: &str) -> String {
        eventually(|| {
            let screen = fs::read_to_string(self.directory.join("screen")).unwrap_or_default();
            let mut lines = screen.split_inclusive('\n');
            let found = lines.find(|line| line.contains(words) && line.ends_with('\n'));
            found.map(|line| line.trim().to_owned()).ok_or_else(|| screen.clone())
        })
    }

    fn assert_one_line(self) {
        self.line_with(" ready ");
        let screen = self.directory.join("screen");
        drop(self);

        let screen = fs::read_to_string(screen).unwrap();
        assert_eq!(screen.lines().count(), 1, "{screen}");
    }
}

impl Drop for InTerminal {
    fn drop(&mut self) {
        run(command_for("sh", ["-c", "kill $(cat pid)"]).current_dir(&self.directory));
        let _ = self.script.wait();
    }
}

#[test]
fn only_a_terminal_with_the_built_in_policy_gets_an_example_command_and_it_works() {
    if !command_for("script", ["--version"]).output().is_ok_and(|output| output.status.success()) {
        return report_skipped("`script` of util-linux is not installed");
    }
    let directory = Directory::new("next-steps");
    let policy = directory.write("own.toml", "schema = 1\napi.a.limit.b = { bucket = '1/s' }\n");

    for flags in ["--listen \"unix:$PWD/it's\"", "--listen 127.0.0.1:0 --data data"] {
        let server = InTerminal::start(&directory, flags);
        let pasted = run(&mut command_for("sh", ["-c", &server.line_with(" check ")]));
        assert!(pasted.stdout.contains("deny images_post"), "{pasted:?}");

        let console = server.line_with("The console");
        let (_, admin) = console.split_once("http://").unwrap();
        assert_eq!(http::get(admin.parse().unwrap(), "/").status, 200);
        run(&mut command(["policy", "apply", &policy, "--admin", admin])).assert_success();
    }

    for rest in ["--data data", "--policy own.toml", ">screen"] {
        InTerminal::start(&directory, &format!("--listen 127.0.0.1:0 {rest}")).assert_one_line();
    }
}
