//! Cleans up after a demo that could not do so itself, such as one that got SIGKILL.
//!
//! Each node's standard input is a pipe from the demo, which the system closes when the demo dies.
//! The node then replaces itself with a command that removes the demo's directory. That ends all
//! its threads, so nothing writes there any more when the last node removes it.

use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use crate::cli::{EXIT_FAILED, fail};

/// How the name of a demo's directory begins. No other directory is ever removed.
pub(super) const DIRECTORY_PREFIX: &str = "tollkeeper-demo-";

/// Makes this process, which is a node, end when its demo does.
pub(in crate::cli) fn exit_with_demo(directory: PathBuf) {
    std::thread::spawn(move || {
        let _ = io::copy(&mut io::stdin(), &mut io::sink());

        if let Ok(binary) = std::env::current_exe() {
            let _ = Command::new(binary).args(["demo", "--remove"]).arg(&directory).exec();
        }

        // The program's file is gone, so this is the best that is left.
        remove(&directory);
        std::process::exit(EXIT_FAILED.into());
    });
}

/// Removes a demo's directory, unless another node has done so.
pub(super) fn remove(directory: &Path) -> ExitCode {
    let name = directory.file_name().unwrap_or_default().to_string_lossy();
    if !name.starts_with(DIRECTORY_PREFIX) {
        return fail(&format!("{} is not the directory of a demo", directory.display()));
    }

    match std::fs::remove_dir_all(directory) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            fail(&format!("cannot remove {}: {error}", directory.display()))
        }
        _ => ExitCode::SUCCESS,
    }
}
