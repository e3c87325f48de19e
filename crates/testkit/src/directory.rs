//! Temporary directories inside Cargo's target directory. `/tmp` is avoided because it may be in
//! memory.

use std::path::{Path, PathBuf};

/// A temporary directory that is removed on drop.
pub struct Directory(pub PathBuf);

impl Directory {
    /// Creates the directory. `name` must be unique among the tests of this process.
    pub fn new(name: &str) -> Self {
        let path = profile_directory()
            .with_file_name("tmp")
            .join(format!("{name}-{}", std::process::id()));
        std::fs::create_dir_all(&path).unwrap();
        Self(path)
    }

    /// Writes a file and returns its path.
    pub fn write(&self, name: &str, text: &str) -> String {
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

/// Returns Cargo's profile directory, such as `target/debug`. The running test is below its `build`
/// subdirectory.
pub(crate) fn profile_directory() -> PathBuf {
    let test = std::env::current_exe().unwrap();
    let build = test.ancestors().find(|path| path.ends_with("build"));
    build.and_then(Path::parent).expect("a test that Cargo has built").to_owned()
}
