//! Parses the addresses that a node listens on.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, de};

/// A TCP address, a Unix socket, or both, written as `IP:PORT,unix:/PATH`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListenAddress {
    pub tcp: Option<SocketAddr>,
    pub socket: Option<PathBuf>,
}

/// An invalid address. The flag or file parser adds the name of the setting.
#[derive(Debug, thiserror::Error)]
pub enum AddressError {
    #[error("invalid socket address `{0}`: write IP:PORT, such as 127.0.0.1:7440 or [::1]:7440")]
    Tcp(String),
    #[error("`{0}` is a path: write a Unix socket as `unix:{0}`")]
    BarePath(String),
    #[error(
        "a Unix socket needs the absolute path of a file, such as unix:/run/tollkeeper/x.sock, but \
         is `{0}`"
    )]
    Path(String),
    #[error("a port accepts at most one TCP address and one Unix socket, but also has `{0}`")]
    TooMany(String),
    // `rls` is the port of Envoy's rate limit service.
    #[error("this port needs IP:PORT: only `listen`, `resp`, `http` and `rls` take a Unix socket")]
    OnlyTcp,
}

impl ListenAddress {
    /// Returns whether only this machine can connect.
    pub fn is_local(&self) -> bool {
        self.tcp.is_none_or(|address| address.ip().is_loopback())
    }
}

impl From<SocketAddr> for ListenAddress {
    fn from(address: SocketAddr) -> Self {
        Self { tcp: Some(address), socket: None }
    }
}

impl FromStr for ListenAddress {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        let mut address = Self { tcp: None, socket: None };
        for part in text.split(',').map(str::trim) {
            let is_duplicate = if looks_like_socket(part) {
                address.socket.replace(parse_socket_path(part)?).is_some()
            } else {
                address.tcp.replace(parse_tcp_address(part)?).is_some()
            };
            if is_duplicate {
                return Err(AddressError::TooMany(part.to_owned()));
            }
        }
        Ok(address)
    }
}

impl<'de> Deserialize<'de> for ListenAddress {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(de::Error::custom)
    }
}

/// Formats as `127.0.0.1:6379 and unix:/run/resp.sock`. Scripts extract the TCP address from the
/// line that a ready server prints, so no comma may be adjacent to the address.
impl fmt::Display for ListenAddress {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let tcp = self.tcp.iter().map(SocketAddr::to_string);
        let socket = self.socket.iter().map(|path| format!("unix:{}", path.display()));
        out.write_str(&tcp.chain(socket).collect::<Vec<_>>().join(" and "))
    }
}

/// Parses the address of a port that does not support Unix sockets.
///
/// # Errors
///
/// Fails unless `text` is `IP:PORT`.
pub fn parse_tcp_address(text: &str) -> Result<SocketAddr, AddressError> {
    if text.split(',').map(str::trim).any(looks_like_socket) {
        return Err(AddressError::OnlyTcp);
    }
    text.parse().map_err(|_| AddressError::Tcp(text.to_owned()))
}

pub(super) fn deserialize_tcp_address<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<SocketAddr>, D::Error> {
    parse_tcp_address(&String::deserialize(deserializer)?).map(Some).map_err(de::Error::custom)
}

/// Returns whether `text` was probably meant as a Unix socket, even if it is malformed. This
/// selects the more helpful error.
fn looks_like_socket(text: &str) -> bool {
    let is_path = text.starts_with(['/', '.', '~', '@']) || text.ends_with(".sock");
    is_path || text.starts_with("unix:")
}

fn parse_socket_path(text: &str) -> Result<PathBuf, AddressError> {
    if text.starts_with('/') {
        return Err(AddressError::BarePath(text.to_owned()));
    }
    let path = text.strip_prefix("unix://").or_else(|| text.strip_prefix("unix:"));
    let path = path.filter(|path| path.starts_with('/') && !path.ends_with('/'));
    path.map(PathBuf::from).ok_or_else(|| AddressError::Path(text.to_owned()))
}
