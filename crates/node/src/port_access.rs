//! Who may use which port: the addresses, the certificates, and the principals from the token file
//! and the password file. Operators add all other principals while the node runs.

use std::path::Path;
use std::sync::Arc;

use tollkeeper_frontends::PortAccess;
use tollkeeper_platform::tls::digest;
use tollkeeper_policy::{Principal, Principals, Rights, parse_token};

use super::setup::Setup;
use super::{StartError, text_file};

/// The default rights at the ports that have nothing for administrators.
const USUAL: Rights = Rights::ALL.without(Rights::ADMIN).without(Rights::CREDITS);

impl Setup<'_> {
    /// Who may use a port, and what for.
    ///
    /// # Errors
    /// A file with a token or a password cannot be used.
    pub(super) fn port_access(&self, port: &str) -> Result<Arc<PortAccess>, StartError> {
        let config = self.config;
        let is_open = config.is_open(port);

        let mut own = Principals::default();
        if let Some(path) = &config.settings.admin_token_file {
            let wrong = |why: String| StartError::Token { path: path.clone(), why };
            let text = text_file::read(path).map_err(|error| wrong(error.to_string()))?;
            let token = parse_token(&text).map_err(|error| wrong(error.to_string()))?;
            own.put(principal("admin", token, Rights::ALL));
        }

        let is_admin_exposed = is_open && !config.settings.admin.ip().is_loopback();
        let rights = match (port, &config.settings.resp_password_file) {
            // Read-only: there is an admin token, or anybody in the network can connect.
            ("admin", _) if own.have_tokens() || is_admin_exposed => Rights::PEEK,
            ("admin", _) => Rights::ALL,
            // Here `admin` only lists the keys of Redis clients, which limiters do to reset them.
            ("resp", Some(path)) => {
                own.put(principal("default", &read_password(path)?, Rights::ALL));
                Rights::NONE
            }
            ("resp", None) => Rights::ALL,
            _ => USUAL,
        };

        let mut port_access = PortAccess::new(self.tls.clone(), is_open, rights, own);
        port_access.file_descriptors = self.open_files.of_port(port);
        Ok(Arc::new(port_access))
    }
}

fn principal(name: &str, token: &str, rights: Rights) -> Principal {
    let token = Some(digest(token.as_bytes()));
    Principal { name: name.into(), token, rights, apis: Box::default() }
}

/// Reads the password of Redis clients. It may be shorter than a token, so that clients can keep
/// the password that they used with Redis.
fn read_password(path: &Path) -> Result<String, StartError> {
    let wrong = |why: String| StartError::Password { path: path.to_owned(), why };
    let text = text_file::read(path).map_err(|error| wrong(error.to_string()))?;
    match text.trim_end() {
        "" => Err(wrong("the file is empty".to_owned())),
        password => Ok(password.to_owned()),
    }
}
