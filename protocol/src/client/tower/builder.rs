//! The settings of a [`Limiter`](super::Limiter), which are checked when it is built.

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
/// Attributes or costs by name. If a name comes twice, the last one counts.
pub(super) type NamedValues<T> = Vec<(Cow<'static, str>, T)>;
type Extract<T> = Box<dyn Fn(&Parts) -> Result<NamedValues<T>, BoxError> + Send + Sync>;
type OnDenied = Box<dyn Fn(&Parts, &Decided) -> Option<Response<Bytes>> + Send + Sync>;

/// The settings of a [`Limiter`](super::Limiter). [`Limiter::builder`](super::Limiter::builder)
/// makes them.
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

/// What is wrong with the settings of a [`Builder`].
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
            // Unlike `eprintln!`, this does not panic if standard error is closed.
            log: Arc::new(|line| _ = io::stderr().write_all(format!("{line}\n").as_bytes())),
            on_denied: Box::new(|_, _| None),
            token_file: None,
            #[cfg(feature = "tls")]
            certs: None,
        }
    }

    /// Sets the binary port (`host:port` or `unix:/path`) of one server, or of each node of a
    /// cluster. The default is `127.0.0.1:7440`.
    pub fn servers(mut self, servers: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.servers = servers.into_iter().map(Into::into).collect();
        self
    }

    /// Stays with one node as long as it answers. By default, requests move to the leader while
    /// their answers come from the log.
    pub fn ignore_leader(mut self) -> Self {
        self.prefers_leader = false;
        self
    }

    /// Sets the function from a request to its attributes. One without a value is left out. The
    /// others win over `method`, `path` and `ip`, which the layer sends by itself.
    pub fn attributes<I, K, V>(self, extract: impl Fn(&Parts) -> I + Send + Sync + 'static) -> Self
    where
        I: IntoIterator<Item = (K, Option<V>)>,
        K: Into<Cow<'static, str>>,
        V: AsRef<[u8]>,
    {
        self.try_attributes(move |request| Ok::<_, Infallible>(extract(request)))
    }

    /// Like [`attributes`](Self::attributes). If the function fails, the caller gets a 500 and the
    /// log has the error.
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

    /// Sets the function from a request to its cost on each meter. A meter without a cost costs 0,
    /// except that `requests` costs 1.
    pub fn costs<I, K>(self, extract: impl Fn(&Parts) -> I + Send + Sync + 'static) -> Self
    where
        I: IntoIterator<Item = (K, u64)>,
        K: Into<Cow<'static, str>>,
    {
        self.try_costs(move |request| Ok::<_, Infallible>(extract(request)))
    }

    /// Like [`costs`](Self::costs). If the function fails, the caller gets a 500 and the log has
    /// the error.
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

    /// Calls this function for each request that a limit or a rule has denied. If it returns a
    /// response, the caller gets that, with the policy's headers.
    pub fn on_denied(
        mut self,
        answer: impl Fn(&Parts, &Decided) -> Option<Response<Bytes>> + Send + Sync + 'static,
    ) -> Self {
        self.on_denied = Box::new(answer);
        self
    }

    /// Sets the longest wait for a decision, with all tries. The default is 2 seconds.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.options.deadline = timeout;
        self
    }

    /// Sets the token of a principal.
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.options.token = Some(token.into());
        self.token_file = None;
        self
    }

    /// Takes the token from a file, which is read for each connection.
    pub fn token_file(mut self, file: impl Into<PathBuf>) -> Self {
        self.token_file = Some(file.into());
        self
    }

    /// Speaks TLS with the certificates in a directory that `tollkeeper cert client` made. It is
    /// read for each connection.
    #[cfg(feature = "tls")]
    pub fn certs(mut self, directory: impl Into<PathBuf>) -> Self {
        self.certs = Some(directory.into());
        self
    }

    /// Speaks TLS with these settings.
    #[cfg(feature = "tls")]
    pub fn tls(mut self, config: Arc<crate::client::tls::ClientConfig>) -> Self {
        self.options.tls = Some(config);
        self.certs = None;
        self
    }

    /// Says what happens to requests as long as no server has answered, so that the policy is not
    /// known. By default they pass.
    pub fn when_unavailable(mut self, when_unavailable: WhenUnavailable) -> Self {
        self.when_unavailable = when_unavailable;
        self
    }

    /// Sends warnings to this function in place of standard error. It must return quickly.
    pub fn log(mut self, log: impl Fn(&str) + Send + Sync + 'static) -> Self {
        self.log = Arc::new(log);
        self
    }

    /// Takes the test server from the environment, or else reads the token and the certificates.
    /// Returns the files that each connection reads again.
    pub(super) fn load_secrets(&mut self) -> io::Result<SecretFiles> {
        // The server of a test takes the place of all others, and needs no credentials.
        let for_tests = std::env::var("TOLLKEEPER_TEST_SERVER").unwrap_or_default();
        if !for_tests.is_empty() {
            self.servers = alloc::vec![for_tests];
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

/// Whether `TOLLKEEPER_OFF` lets every request pass.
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
