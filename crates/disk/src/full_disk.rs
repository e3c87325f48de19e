//! Opens a data directory on a full disk, so that a standalone node can still start and serve.

use std::path::Path;

use super::data_directory::{DataDirectory, clean_and_list_files, lock, read_identity};
use super::error::DiskError;
use super::files::{self, Directory};
use super::instance::{self, InstanceIdentity};
use super::legacy::format_2;

impl DataDirectory {
    /// Opens a standalone node's directory, even if the disk has no space for the lock file, a new
    /// instance file or the upgrade from format 2. These steps are deferred until the first write.
    ///
    /// A new directory gets the identity `fresh`.
    pub fn open_even_if_full(data: &Path, fresh: InstanceIdentity) -> Result<Self, DiskError> {
        let directory = match lock(data) {
            Err(error) if error.is_disk_full() => Directory::unlocked(data),
            locked => locked?,
        };
        let path = data.display().to_string();
        let names = clean_and_list_files(&directory, &path)?;

        if let Some(identity) = format_2::read_legacy_identity(data)? {
            let data_directory =
                Self::new(directory.clone(), path, &names, identity).with_format_2();
            let data = data.to_owned();
            data_directory
                .instance_file()
                .defer_init(Box::new(move || format_2::upgrade_while_running(&data, &directory)));
            return Ok(data_directory);
        }
        if let Some(identity) = read_identity(&directory, &path, &names)? {
            return Ok(Self::new(directory, path, &names, identity));
        }

        let data_directory = Self::new(directory.clone(), path, &names, fresh);
        data_directory
            .instance_file()
            .defer_init(Box::new(move || instance::write(&directory, &fresh.encode())));
        match data_directory.instance_file().run_deferred_init() {
            Err(error) if !files::is_disk_full(&error) => Err(DiskError::io(
                "write",
                format!("{}/{}", data.display(), instance::FILE_NAME),
            )(error)),
            _ => Ok(data_directory),
        }
    }
}
