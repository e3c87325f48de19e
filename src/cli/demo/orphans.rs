//! Cleans up after a demo that was killed.
//!
//! After SIGKILL the demo cannot stop its nodes or remove its files. Each node's standard input is
//! therefore a pipe from the demo. When the pipe closes, the node execs `tollkeeper demo --remove`.
//! The exec ends all of the node's threads, so nothing writes to the directory when the last node
//! removes it.

use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use crate::cli::{EXIT_FAILED, fail};

pub(super) const DIRECTORY_PREFIX: &str = "tollkeeper-demo-";

/// Spawns a thread that, once standard input closes, ends this node and removes `directory`.
pub(in crate::cli) fn exit_with_demo(directory: PathBuf) {
    std::thread::spawn(move || {
        let _ = io::copy(&mut io::stdin(), &mut io::sink());

        if let Ok(binary) = std::env::current_exe() {
            let _ = Command::new(binary).args(["demo", "--remove"]).arg(&directory).exec();
        }

        // The exec failed, as it does if the binary was deleted. Clean up on a best-effort basis.
        let _ = remove(&directory);
        std::process::exit(EXIT_FAILED.into());
    });
}

/// Removes `directory`, provided that its name starts with `DIRECTORY_PREFIX`. Succeeds if another
/// node has already removed it.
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
