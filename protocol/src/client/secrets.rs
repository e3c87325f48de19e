//! Loads tokens and certificates from files, so that they can be rotated without a restart.

use alloc::format;
use alloc::string::{String, ToString};
use std::io::{Error, Result};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use super::{Event, Options, text_file};
use crate::limits::CREDENTIAL_BYTES_MAX;

/// Files that replace the token and certificates in [`Options`]. They are read again for every new
/// connection.
#[derive(Clone, Debug, Default)]
pub struct SecretFiles {
    token: Option<PathBuf>,
    #[cfg(feature = "tls")]
    certs: Option<PathBuf>,
}

impl SecretFiles {
    /// Reads the token from `file`, ignoring surrounding whitespace.
    #[must_use]
    pub fn token(mut self, file: impl Into<PathBuf>) -> Self {
        self.token = Some(absolute(file.into()));
        self
    }

    /// Enables TLS with the certificates in `directory`, as created by `tollkeeper cert client`.
    #[cfg(feature = "tls")]
    #[must_use]
    pub fn certs(mut self, directory: impl Into<PathBuf>) -> Self {
        self.certs = Some(absolute(directory.into()));
        self
    }

    /// Updates the token and certificates in `options`. If one cannot be read, it keeps its old
    /// value, and the other is still updated.
    pub(super) fn read_into(&self, options: &mut Options) -> Result<()> {
        let token = match &self.token {
            Some(file) => read_token(file).map(|token| options.token = Some(token)),
            None => Ok(()),
        };

        #[cfg(feature = "tls")]
        if let Some(directory) = &self.certs {
            options.tls = Some(super::tls::Credentials::read(directory)?.client_config()?.into());
        }
        token
    }
}

fn read_token(file: &Path) -> Result<String> {
    let file_error =
        |reason: &str| Error::other(format!("cannot use {}: {reason}", file.display()));
    let text = text_file::read(file).map_err(|reason| file_error(&reason.to_string()))?;
    if !(1..=CREDENTIAL_BYTES_MAX).contains(&text.trim().len()) {
        return Err(file_error(&format!("a token has 1 to {CREDENTIAL_BYTES_MAX} bytes")));
    }
    Ok(String::from(text.trim()))
}

/// Makes `path` absolute, so that it stays valid if the working directory changes.
fn absolute(path: PathBuf) -> PathBuf {
    std::path::absolute(&path).unwrap_or(path)
}

#[derive(Debug)]
pub(super) struct Secrets {
    files: SecretFiles,
    cached: Mutex<CachedSecrets>,
}

#[derive(Debug)]
struct CachedSecrets {
    options: Options,
    /// Whether the files have ever been read successfully.
    is_loaded: bool,
}

impl Secrets {
    pub(super) fn new(files: SecretFiles, mut options: Options) -> Self {
        let is_loaded = files.read_into(&mut options).is_ok();
        Self { files, cached: Mutex::new(CachedSecrets { options, is_loaded }) }
    }

    /// Reads the files again. A read can fail in the middle of a rotation, so this keeps the
    /// previous secrets, and fails only if there are none.
    pub(super) fn reload(&self) -> Result<Options> {
        let mut cached = self.cached.lock().unwrap_or_else(PoisonError::into_inner);
        let CachedSecrets { options, is_loaded } = &mut *cached;
        match (self.files.read_into(options), &options.on_event) {
            (Ok(()), _) => *is_loaded = true,
            (Err(reason), _) if !*is_loaded => return Err(reason),
            (Err(reason), Some(on_event)) => {
                on_event(&Event::SecretsNotRead { reason: reason.to_string() })
            }
            (Err(_), None) => {}
        }
        Ok(options.clone())
    }
}
