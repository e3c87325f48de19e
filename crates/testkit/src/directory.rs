//! Directories for the files of a test.

use std::path::PathBuf;

/// A directory for one test. It is removed when this is dropped.
pub struct Directory(pub PathBuf);

impl Directory {
    /// Creates it on the disk of the build, because `/tmp` may be in memory.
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

/// Where cargo has built this test, such as `target/debug`. The test itself is in its folder `deps`.
pub(crate) fn profile_directory() -> PathBuf {
    let test = std::env::current_exe().unwrap();
    test.ancestors().nth(2).unwrap().to_owned()
}
