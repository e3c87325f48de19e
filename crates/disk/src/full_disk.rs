//! Opens a data directory on a disk that may be full, so that a single node can still start.

use std::path::Path;

use super::data_directory::{DataDirectory, lock, own_names, read_identity};
use super::error::DiskError;
use super::files::{self, Directory};
use super::instance::{self, InstanceIdentity};
use super::legacy::format_2;

impl DataDirectory {
    /// Opens the directory of a single node, even if the disk has no space for the lock, for a new
    /// instance, or for the upgrade from format 2. Those steps are then done before the first
    /// write. `fresh` becomes the identity of a directory that has none yet.
    ///
    /// # Errors
    /// See [`DiskError`].
    pub fn open_even_if_full(data: &Path, fresh: InstanceIdentity) -> Result<Self, DiskError> {
        let directory = match lock(data) {
            Err(error) if error.is_full() => Directory::unlocked(data),
            locked => locked?,
        };
        let path = data.display().to_string();
        let names = own_names(&directory, &path)?;

        if let Some(identity) = format_2::identity_in(data)? {
            let home = Self::new(directory.clone(), path, &names, identity).with_format_2();
            let data = data.to_owned();
            home.instance_file()
                .put_off(Box::new(move || format_2::upgrade_in_use(&data, &directory)));
            return Ok(home);
        }
        if let Some(identity) = read_identity(&directory, &path, &names)? {
            return Ok(Self::new(directory, path, &names, identity));
        }

        let home = Self::new(directory.clone(), path, &names, fresh);
        home.instance_file()
            .put_off(Box::new(move || instance::write(&directory, &fresh.encode())));
        match home.instance_file().finish_put_off_work() {
            Err(error) if !files::is_full(&error) => Err(DiskError::io(
                "write",
                format!("{}/{}", data.display(), instance::FILE_NAME),
            )(error)),
            _ => Ok(home),
        }
    }
}
