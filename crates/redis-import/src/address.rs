//! Parses the source's address, in the URL dialects of common Redis clients.
//!
//! Each part of an address is either interpreted, known to be harmless, or rejected. Errors never
//! echo the address, because any part of a mistyped one may be a password.

mod options;
#[cfg(test)]
mod tests;

use std::fmt;
use std::net::Ipv6Addr;
use std::path::{Path, PathBuf};

use percent_encoding::percent_decode_str;

use options::OptionKind;

pub const REDIS_PORT: u16 = 6379;
const SENTINEL_PORT: u16 = 26379;

/// Also bounds the number of hosts and options.
const ADDRESS_BYTES_MAX: usize = 32 << 10;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    #[error("the address must be 1 to {ADDRESS_BYTES_MAX} bytes long")]
    TooLong,
    #[error(
        "the address has the scheme `{0}`; supported schemes are redis, rediss, valkey, valkeys, \
         unix and sentinel, and combinations such as redis+sentinel"
    )]
    Scheme(String),
    #[error("the address must be HOST[:PORT], or redis://[USER:PASSWORD@]HOST[:PORT][/DATABASE]")]
    Host,
    #[error(
        "the address is a .NET connection string; write it as redis://HOST:PORT/DATABASE, or \
         rediss:// for TLS, and put the password in the environment variable REDISCLI_AUTH"
    )]
    ConnectionString,
    #[error("the port in the address must be a number between 1 and 65535")]
    Port,
    #[error("the address of a Unix socket needs an absolute path, and cannot have TLS")]
    Socket,
    #[error("the database in the address must be one number, as in redis://HOST/2")]
    Database,
    #[error("the address gives different values for {0}")]
    Conflict(&'static str),
    #[error(
        "the address has the option `{0}`, which is unknown and may affect which keys are copied; \
         remove it. Put a password before the host, and select keys with --pattern"
    )]
    UnknownOption(String),
    #[error("each option in the address must be NAME=VALUE; in a password, write & as %26")]
    MalformedOption,
    #[error("the option `{0}` in the address must be true or false")]
    NotBoolean(String),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Endpoint {
    Tcp { host: String, port: u16 },
    Unix(PathBuf),
}

impl Endpoint {
    /// Parses `HOST[:PORT]`. An empty host means `localhost`, and an IPv6 address may omit its
    /// brackets.
    pub fn parse(text: &str, default_port: u16) -> Result<Self, AddressError> {
        let is_ipv6 = |host: &str| {
            let without_zone = host.split('%').next().unwrap_or(host);
            without_zone.parse::<Ipv6Addr>().is_ok()
        };
        let (host, port) = match text.rsplit_once(':') {
            Some(_) if text.ends_with(']') => (text, ""),
            Some((host, _)) if is_ipv6(text) && !is_ipv6(host) => (text, ""),
            Some(parts) => parts,
            None => (text, ""),
        };

        let in_brackets = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
        let host = in_brackets.unwrap_or(host).replace("%25", "%");
        if !is_ipv6(&host) && !is_hostname_like(&host) {
            return Err(AddressError::Host);
        }
        let host = if host.is_empty() { "localhost".to_owned() } else { host };

        let port = match port.parse() {
            _ if port.is_empty() => default_port,
            Ok(0) | Err(_) => return Err(AddressError::Port),
            Ok(port) => port,
        };
        Ok(Self::Tcp { host, port })
    }

    pub(crate) fn host(&self) -> &str {
        match self {
            Self::Tcp { host, .. } => host,
            Self::Unix(_) => "localhost",
        }
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp { host, port } if host.contains(':') => write!(out, "[{host}]:{port}"),
            Self::Tcp { host, port } => write!(out, "{host}:{port}"),
            Self::Unix(path) => write!(out, "{}", path.display()),
        }
    }
}

#[derive(Clone, Default, PartialEq, Eq)]
#[cfg_attr(test, derive(Debug))]
pub struct Login {
    pub(crate) user: Option<Vec<u8>>,
    pub password: Option<Vec<u8>>,
}

#[derive(Clone, Default, PartialEq, Eq)]
#[cfg_attr(test, derive(Debug))]
pub struct Address {
    /// One server, or several Sentinels or cluster nodes to try in order.
    pub(crate) endpoints: Vec<Endpoint>,
    pub has_tls: bool,
    /// The name of the first option that specifies a certificate or key. Such options are not read.
    pub tls_file_option: Option<String>,
    /// `None` selects all databases.
    pub database: Option<u32>,
    /// The credentials before the `@`. A single word is stored as the user, but may be a password.
    pub(crate) login: Login,
    /// The credentials in the query string.
    pub(crate) option_login: Login,
    pub sentinel_login: Login,
    pub(crate) has_sentinel_scheme: bool,
    /// The master's name at the Sentinels.
    pub(crate) master: Option<String>,
}

impl Address {
    /// Parses a URL, several URLs separated by `;`, `HOST[:PORT]`, a port or a socket path.
    pub fn parse(text: &str) -> Result<Self, AddressError> {
        if text.is_empty() || text.len() > ADDRESS_BYTES_MAX {
            return Err(AddressError::TooLong);
        }
        let Some((scheme, rest)) = split_scheme(text) else {
            return Self::parse_without_scheme(text);
        };

        // Celery separates whole URLs with semicolons.
        let separator = format!(";{scheme}://");
        let mut urls = rest.trim_end_matches(';').split(&separator);
        let mut address = Self::parse_url(scheme, urls.next().unwrap_or_default())?;
        for url in urls {
            address.merge(Self::parse_url(scheme, url)?)?;
        }
        Ok(address)
    }

    /// Returns whether the address has settings that only make sense for a Sentinel.
    pub(crate) fn needs_sentinel(&self) -> bool {
        self.has_sentinel_scheme || self.master.is_some() || self.sentinel_login != Login::default()
    }

    pub fn set_master(&mut self, name: String) -> Result<(), AddressError> {
        set_once(&mut self.master, name, "the name of the master")
    }

    fn parse_without_scheme(text: &str) -> Result<Self, AddressError> {
        if let Some(rest) = text.strip_prefix("//") {
            return Self::parse_url("redis", rest);
        }
        let path = text.strip_prefix("unix:").unwrap_or(text);
        if path.starts_with('/') {
            // As a path, the URL's password would appear in errors.
            if is_mistyped_url(path) {
                return Err(AddressError::Host);
            }
            return Self::parse_url("unix", path);
        }
        // In a .NET connection string, the end of a password that contains `@` would be parsed as a
        // host.
        if text.to_ascii_lowercase().contains(",password=") {
            return Err(AddressError::ConnectionString);
        }
        if text.parse::<u16>().is_ok() {
            return Self::parse_url("redis", &format!(":{text}"));
        }
        Self::parse_url("redis", text)
    }

    /// Parses `text`, the part of a URL after `SCHEME://`.
    fn parse_url(scheme: &str, text: &str) -> Result<Self, AddressError> {
        let mut address = Self::default();
        let mut is_socket = false;
        for word in scheme.to_ascii_lowercase().split(['+', '-']) {
            match word {
                "redis" | "valkey" | "tcp" | "cluster" | "async" => {}
                "rediss" | "valkeys" | "ssl" | "tls" => address.has_tls = true,
                "sentinel" => address.has_sentinel_scheme = true,
                "unix" | "socket" => is_socket = true,
                _ => return Err(AddressError::Scheme(scheme.to_owned())),
            }
        }

        let (login, text) = split_login(text, is_socket);
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        address.login.user = Some(decode(user)).filter(|user| !user.is_empty());
        address.login.password = Some(decode(password)).filter(|password| !password.is_empty());

        let (text, fragment) = text.split_once('#').unwrap_or((text, ""));
        let (location, query) = text.split_once('?').unwrap_or((text, ""));
        if is_socket {
            address.endpoints.push(Endpoint::Unix(decode_text(location).into()));
        } else {
            address.read_location(location)?;
        }
        for option in query.split('&').filter(|option| !option.is_empty()) {
            address.read_option(option)?;
        }
        if !fragment.is_empty() {
            address.set_master(decode_text(fragment))?;
        }

        if is_socket && (address.has_tls || !location.starts_with('/')) {
            return Err(AddressError::Socket);
        }
        Ok(address)
    }

    /// Parses `HOST[,HOST…][/PATH]`. With a Sentinel scheme, the path may also name the master.
    fn read_location(&mut self, location: &str) -> Result<(), AddressError> {
        let (hosts, path) = location.split_once('/').unwrap_or((location, ""));
        for host in hosts.trim_end_matches(',').split(',') {
            self.add_host(host)?;
        }
        for segment in path.split('/').filter(|segment| !segment.is_empty()) {
            let segment = decode_text(segment);
            if self.has_sentinel_scheme && segment.parse::<i64>().is_err() {
                self.set_master(segment)?;
            } else {
                self.set_database(&segment)?;
            }
        }
        Ok(())
    }

    fn read_option(&mut self, option: &str) -> Result<(), AddressError> {
        let (name, value) = option.split_once('=').ok_or(AddressError::MalformedOption)?;
        let bytes = decode(&value.replace('+', " "));
        let text = String::from_utf8_lossy(&bytes).into_owned();
        let option_kind = match options::option_kind(name) {
            Some(option_kind) => option_kind,
            None if is_hostname_like(name) => {
                return Err(AddressError::UnknownOption(name.to_owned()));
            }
            None => return Err(AddressError::MalformedOption),
        };
        if bytes.is_empty() {
            return Ok(());
        }

        match option_kind {
            OptionKind::Database => self.set_database(&text)?,
            OptionKind::Host => self.add_host(&text)?,
            OptionKind::Master => self.set_master(text)?,
            OptionKind::User => set_once(&mut self.option_login.user, bytes, "the user")?,
            OptionKind::Password => {
                set_once(&mut self.option_login.password, bytes, "the password")?
            }
            OptionKind::SentinelUser => {
                set_once(&mut self.sentinel_login.user, bytes, "the Sentinel's user")?;
            }
            OptionKind::SentinelPassword => {
                set_once(&mut self.sentinel_login.password, bytes, "the Sentinel's password")?;
            }
            OptionKind::Tls => match text.to_ascii_lowercase().as_str() {
                "true" | "yes" | "1" => self.has_tls = true,
                "false" | "no" | "0" if self.has_tls => return Err(AddressError::Conflict("TLS")),
                "false" | "no" | "0" => {}
                _ => return Err(AddressError::NotBoolean(name.to_owned())),
            },
            OptionKind::TlsFile => {
                self.tls_file_option.get_or_insert_with(|| name.to_owned());
            }
            OptionKind::Ignored => {}
        }
        Ok(())
    }

    fn add_host(&mut self, text: &str) -> Result<(), AddressError> {
        let default_port = if self.has_sentinel_scheme { SENTINEL_PORT } else { REDIS_PORT };
        self.endpoints.push(Endpoint::parse(text, default_port)?);
        Ok(())
    }

    /// Sets the database. Clients disagree on whether the path or an option takes precedence, so
    /// different values are an error.
    fn set_database(&mut self, text: &str) -> Result<(), AddressError> {
        let number = text.parse().map_err(|_| AddressError::Database)?;
        set_once(&mut self.database, number, "the database")
    }

    /// Adds the endpoints of another URL in the list. That URL may omit the database and the login,
    /// but its settings must otherwise match.
    fn merge(&mut self, mut other: Self) -> Result<(), AddressError> {
        self.endpoints.append(&mut other.endpoints);
        if let Some(number) = other.database {
            set_once(&mut self.database, number, "the database")?;
        }
        other.database = self.database;
        other.endpoints.clone_from(&self.endpoints);
        if other.login == Login::default() {
            other.login = self.login.clone();
        }
        if other != *self {
            return Err(AddressError::Conflict("the logins or the options of its URLs"));
        }
        Ok(())
    }
}

fn split_scheme(text: &str) -> Option<(&str, &str)> {
    let (scheme, rest) = text.split_once("://")?;
    is_hostname_like(&scheme.replace('+', "-")).then_some((scheme, rest))
}

/// Returns whether `path` is a URL with credentials after a stray `/`, and cannot name a socket.
fn is_mistyped_url(path: &str) -> bool {
    path.strip_prefix('/').and_then(split_scheme).is_some_and(|(scheme, rest)| {
        rest.contains('@') && !Path::new(&format!("/{scheme}:")).is_dir()
    })
}

/// Splits `text` at the `@` that ends the credentials, if any. Passwords are often left unescaped,
/// so they may contain any character. An option's value may also contain `@`.
fn split_login(text: &str, is_socket: bool) -> (&str, &str) {
    let end = if !is_socket {
        text[..options_offset(text)].rfind('@')
    } else if text.starts_with('/') {
        None
    } else {
        text.find("@/")
    };
    end.map_or(("", text), |end| (&text[..end], &text[end + 1..]))
}

/// Returns the offset of the first known option, or the length of `text`. A `?` alone is not
/// enough, because it may be part of a password.
fn options_offset(text: &str) -> usize {
    let Some(first) = text.find('?') else { return text.len() };
    let mut starts = text[first..].match_indices(['?', '&']).map(|(start, _)| first + start);
    let known = starts.find(|start| {
        let option = text[start + 1..].split_once('=');
        option.is_some_and(|(name, _)| options::option_kind(name).is_some())
    });
    known.unwrap_or(text.len())
}

fn is_hostname_like(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
}

fn decode(text: &str) -> Vec<u8> {
    percent_decode_str(text).collect()
}

fn decode_text(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

/// Sets `field`, or fails if it already holds a different value.
fn set_once<T: PartialEq>(
    field: &mut Option<T>,
    value: T,
    setting: &'static str,
) -> Result<(), AddressError> {
    if field.as_ref().is_some_and(|earlier| *earlier != value) {
        return Err(AddressError::Conflict(setting));
    }
    *field = Some(value);
    Ok(())
}
