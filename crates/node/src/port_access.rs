//! Derives each port's access rules from the settings: its address, the certificates, and the
//! principals from the token and password files. Operators add all other principals at run time.

use std::path::Path;
use std::sync::Arc;

use tollkeeper_frontends::PortAccess;
use tollkeeper_platform::tls::sha256;
use tollkeeper_policy::{Permissions, Principal, Principals, parse_token};

use super::setup::Setup;
use super::{StartError, text_file};

/// What an admitted client without a token may do while no principals are defined. Applies to every
/// port except the admin and Redis ports.
const DEFAULT_PERMISSIONS: Permissions =
    Permissions::ALL.difference(Permissions::ADMIN).difference(Permissions::CREDITS);

impl Setup<'_> {
    /// Returns who may use `port`, and with which permissions.
    ///
    /// # Errors
    ///
    /// Fails if the token file or the password file is unusable.
    pub(super) fn port_access(&self, port: &str) -> Result<Arc<PortAccess>, StartError> {
        let config = self.config;
        let is_trusted = config.is_trusted(port);

        let mut local_principals = Principals::default();
        if let Some(path) = &config.settings.admin_token_file {
            let to_error = |reason: String| StartError::Token { path: path.clone(), reason };
            let text = text_file::read(path).map_err(|error| to_error(error.to_string()))?;
            let token = parse_token(&text).map_err(|error| to_error(error.to_string()))?;
            local_principals.put(principal("admin", token, Permissions::ALL));
        }

        let is_admin_exposed = is_trusted && !config.settings.admin.ip().is_loopback();
        let permissions = match (port, &config.settings.resp_password_file) {
            // Anonymous clients are read-only if there is an admin token, or if anyone on the
            // network can connect.
            ("admin", _) if local_principals.have_tokens() || is_admin_exposed => Permissions::PEEK,
            ("admin", _) => Permissions::ALL,
            // On this port, the admin permission only allows listing Redis clients' keys, which
            // limiters do in order to reset them.
            ("resp", Some(path)) => {
                local_principals.put(principal("default", &read_password(path)?, Permissions::ALL));
                Permissions::NONE
            }
            ("resp", None) => Permissions::ALL,
            _ => DEFAULT_PERMISSIONS,
        };

        let mut port_access =
            PortAccess::new(self.tls.clone(), is_trusted, permissions, local_principals);
        port_access.file_descriptors = self.open_files.for_port(port);
        Ok(Arc::new(port_access))
    }
}

fn principal(name: &str, token: &str, permissions: Permissions) -> Principal {
    let token = Some(sha256(token.as_bytes()));
    Principal { name: name.into(), token, permissions, apis: Box::default() }
}

/// Reads the password for Redis clients. It may be shorter than a token, so that clients can keep
/// the password that they used with Redis.
fn read_password(path: &Path) -> Result<String, StartError> {
    let to_error = |reason: String| StartError::Password { path: path.to_owned(), reason };
    let text = text_file::read(path).map_err(|error| to_error(error.to_string()))?;
    match text.trim_end() {
        "" => Err(to_error("the file is empty".to_owned())),
        password => Ok(password.to_owned()),
    }
}
