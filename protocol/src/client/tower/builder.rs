//! Configuration of the middleware, and its validation.

use alloc::borrow::Cow;
use alloc::boxed::Box;
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::convert::Infallible;
use core::error::Error;
use core::fmt;
use core::time::Duration;
use std::io::{self, Write};
use std::path::PathBuf;

use bytes::Bytes;
use http::Response;
use http::request::Parts;

use super::Decided;
use super::health::PROBE_INTERVAL;
use crate::client::{OnUnavailable, Options, SecretFiles};
use crate::limits::{CREDENTIAL_BYTES_MAX, NAME_BYTES_MAX};
use crate::status::WhenUnavailable;

const TIMEOUT_DEFAULT: Duration = Duration::from_secs(2);
const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 60 * 60);

pub(super) type BoxError = Box<dyn Error + Send + Sync>;
/// Attributes or costs by name. If a name occurs twice, the last entry wins.
pub(super) type NamedValues<T> = Vec<(Cow<'static, str>, T)>;
type Extract<T> = Box<dyn Fn(&Parts) -> Result<NamedValues<T>, BoxError> + Send + Sync>;
type OnDenied = Box<dyn Fn(&Parts, &Decided) -> Option<Response<Bytes>> + Send + Sync>;

/// A builder for a [`Limiter`](crate::client::tower::Limiter), created by
/// [`Limiter::builder`](crate::client::tower::Limiter::builder).
#[must_use]
pub struct Builder {
    pub(super) api: String,
    pub(super) servers: Vec<String>,
    pub(super) prefers_leader: bool,
    pub(super) options: Options,
    pub(super) when_unavailable: WhenUnavailable,
    pub(super) attributes: Extract<Vec<u8>>,
    pub(super) costs: Extract<u64>,
    pub(super) log: Arc<dyn Fn(&str) + Send + Sync>,
    pub(super) on_denied: OnDenied,
    token_file: Option<PathBuf>,
    #[cfg(feature = "tls")]
    certs: Option<PathBuf>,
}

#[derive(Debug)]
pub(super) enum SettingsError {
    Api(String),
    NoServers,
    Server(String),
    Timeout(Duration),
    Token { bytes: usize },
    OffVariable,
}

impl fmt::Display for SettingsError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Api(api) => write!(
                out,
                "the API must be API or API/CLASS, with names of 1 to {NAME_BYTES_MAX} bytes, but \
                 is {api:?}"
            ),
            Self::NoServers => out.write_str("the list of servers is empty"),
            Self::Server(server) => {
                write!(out, "a server must be HOST:PORT or unix:/PATH, but is {server:?}")
            }
            Self::Timeout(timeout) => {
                write!(out, "the timeout must be above 0 and at most a day, but is {timeout:?}")
            }
            Self::Token { bytes } => write!(
                out,
                "the token must have 1 to {CREDENTIAL_BYTES_MAX} bytes, but has {bytes}"
            ),
            Self::OffVariable => out.write_str("TOLLKEEPER_OFF must be 1, true, 0 or false"),
        }
    }
}

impl SettingsError {
    pub(super) fn into_io(self) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidInput, format!("tollkeeper: {self}"))
    }
}

impl Builder {
    pub(super) fn new(api: String) -> Self {
        Self {
            api,
            servers: alloc::vec!["127.0.0.1:7440".into()],
            prefers_leader: true,
            options: Options {
                deadline: TIMEOUT_DEFAULT,
                backoff_max: PROBE_INTERVAL,
                on_unavailable: OnUnavailable::Report,
                ..Options::default()
            },
            when_unavailable: WhenUnavailable::Allow,
            attributes: Box::new(|_| Ok(Vec::new())),
            costs: Box::new(|_| Ok(Vec::new())),
            // Unlike `eprintln!`, this does not panic if stderr is closed.
            log: Arc::new(|line| _ = io::stderr().write_all(format!("{line}\n").as_bytes())),
            on_denied: Box::new(|_, _| None),
            token_file: None,
            #[cfg(feature = "tls")]
            certs: None,
        }
    }

    /// Sets the binary protocol address of a single server, or of every node in a cluster. Each is
    /// `host:port` or `unix:/path`. Defaults to `127.0.0.1:7440`.
    pub fn servers(mut self, servers: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.servers = servers.into_iter().map(Into::into).collect();
        self
    }

    /// Keeps requests on one node for as long as it responds. By default, requests move to the
    /// leader while decisions go through the Raft log.
    pub fn ignore_leader(mut self) -> Self {
        self.prefers_leader = false;
        self
    }

    /// Sets the function that extracts a request's attributes.
    ///
    /// Attributes whose value is `None` are omitted. The others override `method`, `path` and `ip`,
    /// which the layer sends automatically.
    pub fn attributes<I, K, V>(self, extract: impl Fn(&Parts) -> I + Send + Sync + 'static) -> Self
    where
        I: IntoIterator<Item = (K, Option<V>)>,
        K: Into<Cow<'static, str>>,
        V: AsRef<[u8]>,
    {
        self.try_attributes(move |request| Ok::<_, Infallible>(extract(request)))
    }

    /// Like [`attributes`](Self::attributes), but `extract` can fail. The request then gets status
    /// 500, and the error is logged.
    pub fn try_attributes<I, K, V, E>(
        mut self,
        extract: impl Fn(&Parts) -> Result<I, E> + Send + Sync + 'static,
    ) -> Self
    where
        I: IntoIterator<Item = (K, Option<V>)>,
        K: Into<Cow<'static, str>>,
        V: AsRef<[u8]>,
        E: Into<BoxError>,
    {
        self.attributes = Box::new(move |request| {
            let to_owned =
                |(name, value): (K, Option<V>)| Some((name.into(), value?.as_ref().to_vec()));
            Ok(extract(request).map_err(Into::into)?.into_iter().filter_map(to_owned).collect())
        });
        self
    }

    /// Sets the function that returns a request's cost on each meter. Omitted meters cost 0, except
    /// for `requests`, which costs 1.
    pub fn costs<I, K>(self, extract: impl Fn(&Parts) -> I + Send + Sync + 'static) -> Self
    where
        I: IntoIterator<Item = (K, u64)>,
        K: Into<Cow<'static, str>>,
    {
        self.try_costs(move |request| Ok::<_, Infallible>(extract(request)))
    }

    /// Like [`costs`](Self::costs), but `extract` can fail. The request then gets status 500, and
    /// the error is logged.
    pub fn try_costs<I, K, E>(
        mut self,
        extract: impl Fn(&Parts) -> Result<I, E> + Send + Sync + 'static,
    ) -> Self
    where
        I: IntoIterator<Item = (K, u64)>,
        K: Into<Cow<'static, str>>,
        E: Into<BoxError>,
    {
        self.costs = Box::new(move |request| {
            let to_owned = |(meter, units): (K, u64)| (meter.into(), units);
            Ok(extract(request).map_err(Into::into)?.into_iter().map(to_owned).collect())
        });
        self
    }

    /// Sets a function to call for each request that a limit or rule denies.
    ///
    /// If the function returns a response, that response is sent with the policy's headers added.
    /// `None` keeps the policy's response.
    pub fn on_denied(
        mut self,
        answer: impl Fn(&Parts, &Decided) -> Option<Response<Bytes>> + Send + Sync + 'static,
    ) -> Self {
        self.on_denied = Box::new(answer);
        self
    }

    /// Sets the timeout for a decision, including retries. Defaults to 2 seconds.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.options.deadline = timeout;
        self
    }

    /// Sets the token to authenticate with.
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.options.token = Some(token.into());
        self.token_file = None;
        self
    }

    /// Reads the token from `file` for every new connection.
    pub fn token_file(mut self, file: impl Into<PathBuf>) -> Self {
        self.token_file = Some(file.into());
        self
    }

    /// Enables TLS with the certificates in `directory`, as created by `tollkeeper cert client`.
    /// They are read again for every new connection.
    #[cfg(feature = "tls")]
    pub fn certs(mut self, directory: impl Into<PathBuf>) -> Self {
        self.certs = Some(directory.into());
        self
    }

    /// Enables TLS with a custom configuration.
    #[cfg(feature = "tls")]
    pub fn tls(mut self, config: Arc<crate::client::tls::ClientConfig>) -> Self {
        self.options.tls = Some(config);
        self.certs = None;
        self
    }

    /// Sets whether to fail open (the default) or closed until a server has responded for the first
    /// time. After that, the policy's `when_unavailable` applies.
    pub fn when_unavailable(mut self, when_unavailable: WhenUnavailable) -> Self {
        self.when_unavailable = when_unavailable;
        self
    }

    /// Sends warnings to `log` instead of stderr. The function must return quickly.
    pub fn log(mut self, log: impl Fn(&str) + Send + Sync + 'static) -> Self {
        self.log = Arc::new(log);
        self
    }

    /// Reads the token and certificates, and returns the files to read again for each connection.
    ///
    /// If `TOLLKEEPER_TEST_SERVER` is set, that server replaces all others and no credentials are
    /// used.
    pub(super) fn load_secrets(&mut self) -> io::Result<SecretFiles> {
        let test_server = std::env::var("TOLLKEEPER_TEST_SERVER").unwrap_or_default();
        if !test_server.is_empty() {
            self.servers = alloc::vec![test_server];
            self.options.token = None;
            #[cfg(feature = "tls")]
            drop(self.options.tls.take());
            return Ok(SecretFiles::default());
        }

        let files = self.token_file.iter().fold(SecretFiles::default(), SecretFiles::token);
        #[cfg(feature = "tls")]
        let files = self.certs.iter().fold(files, SecretFiles::certs);
        files.read_into(&mut self.options)?;
        Ok(files)
    }

    pub(super) fn api_and_class(&self) -> (&str, Option<&str>) {
        self.api.split_once('/').map_or((&self.api, None), |(api, class)| (api, Some(class)))
    }

    pub(super) fn validate(&self) -> Result<(), SettingsError> {
        let (api, class) = self.api_and_class();
        let is_name = |name: &str| (1..=NAME_BYTES_MAX).contains(&name.len());
        if !is_name(api) || !class.is_none_or(is_name) {
            return Err(SettingsError::Api(self.api.clone()));
        }

        if self.servers.is_empty() {
            return Err(SettingsError::NoServers);
        }
        if let Some(server) = self.servers.iter().find(|server| !is_address(server)) {
            return Err(SettingsError::Server(server.clone()));
        }

        let timeout = self.options.deadline;
        if timeout.is_zero() || timeout > TIMEOUT_MAX {
            return Err(SettingsError::Timeout(timeout));
        }
        match self.options.token.as_ref().map(String::len) {
            Some(bytes) if !(1..=CREDENTIAL_BYTES_MAX).contains(&bytes) => {
                Err(SettingsError::Token { bytes })
            }
            _ => Ok(()),
        }
    }
}

impl fmt::Debug for Builder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Builder")
            .field("api", &self.api)
            .field("servers", &self.servers)
            .finish_non_exhaustive()
    }
}

/// Returns whether `TOLLKEEPER_OFF` is set to let every request through unchecked.
pub(super) fn is_disabled() -> Result<bool, SettingsError> {
    match std::env::var_os("TOLLKEEPER_OFF").unwrap_or_default().to_str() {
        Some("1" | "true") => Ok(true),
        Some("" | "0" | "false") => Ok(false),
        _ => Err(SettingsError::OffVariable),
    }
}

fn is_address(server: &str) -> bool {
    if let Ok(Some(_)) = crate::client::socket_path(server) {
        return !server.contains(',');
    }
    server.rsplit_once(':').is_some_and(|(host, port)| {
        !host.is_empty()
            && !host.contains(|c: char| c.is_whitespace() || "/,".contains(c))
            && port.parse::<u16>().is_ok_and(|port| port > 0)
    })
}
