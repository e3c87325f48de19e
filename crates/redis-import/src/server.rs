//! Connects and authenticates to source servers, and identifies them with `INFO`.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use tollkeeper_protocol::client::tls::ClientConfig;

use crate::address::{Address, Endpoint, Login};
use crate::client::{Client, Route};
use crate::error::Error;

/// The timeout for a server that a Sentinel or a cluster node announces. Equals Redis Cluster's
/// default node timeout.
const ANNOUNCED_TIMEOUT: Duration = Duration::from_secs(15);

/// A server's reply to `INFO`.
pub(crate) struct Info {
    text: String,
    /// Whether any hash has per-field TTLs.
    pub(crate) has_expiring_fields: bool,
}

impl Info {
    pub(crate) fn read(client: &mut Client) -> Result<Self, Error> {
        let text = client.call(&[b"INFO"])?.into_strings().concat();
        let databases = text.lines().filter(|line| line.starts_with("db"));
        let mut counts = databases.flat_map(|line| line.split(','));
        let has_expiring_fields = counts.any(|count| match count.split_once('=') {
            Some(("subexpiry" | "keys_with_volatile_items", hashes)) => hashes != "0",
            _ => false,
        });
        Ok(Self { text, has_expiring_fields })
    }

    pub(crate) fn is_tollkeeper(&self) -> bool {
        self.field("server_name") == Some("tollkeeper")
    }

    pub(crate) fn is_sentinel(&self) -> bool {
        self.mode() == Some("sentinel")
    }

    /// Returns whether other nodes may hold other keys. In a Tollkeeper cluster, every node has all
    /// keys.
    pub(crate) fn is_sharded(&self) -> bool {
        let is_cluster =
            self.mode() == Some("cluster") || self.field("cluster_enabled") == Some("1");
        is_cluster && !self.is_tollkeeper()
    }

    pub(crate) fn is_replica(&self) -> bool {
        matches!(self.field("role"), Some("slave" | "replica"))
    }

    pub(crate) fn is_master_link_down(&self) -> bool {
        self.is_replica() && self.field("master_link_status") == Some("down")
    }

    /// Returns the number of keys in each database, or `None` if the server does not report it, as
    /// with some proxies.
    pub(crate) fn databases(&self) -> Option<BTreeMap<u32, u64>> {
        let databases = self.text.lines().filter_map(|line| {
            let (number, rest) = line.strip_prefix("db")?.split_once(":keys=")?;
            Some((number.parse().ok()?, rest.split(',').next()?.parse().ok()?))
        });
        let databases: BTreeMap<u32, u64> = databases.collect();
        (!databases.is_empty() || self.text.contains("# Keyspace")).then_some(databases)
    }

    /// Returns `redis_mode`, which Valkey calls `server_mode`.
    fn mode(&self) -> Option<&str> {
        self.field("redis_mode").or_else(|| self.field("server_mode"))
    }

    fn field(&self, name: &str) -> Option<&str> {
        self.text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
    }
}

/// An authenticated connection to a source server.
pub struct Server {
    pub(crate) client: Client,
    pub(crate) info: Info,
}

/// The arguments of one `AUTH` command.
type Credentials = Vec<Vec<u8>>;

/// A factory for connections to source servers, which all share TLS settings and credentials.
pub struct Dialer {
    tls: Option<Arc<ClientConfig>>,
    credentials: Vec<Credentials>,
    sentinel_credentials: Vec<Credentials>,
    /// Whether a Sentinel named the master. A password may then apply to only one of the two, so a
    /// rejected `AUTH` is tolerated.
    pub(crate) is_behind_sentinel: bool,
    /// The host that responded, out of those in the user's address.
    seed_host: String,
    /// Endpoints that have timed out, and are not tried again.
    unresponsive: HashSet<Endpoint>,
}

impl Dialer {
    pub fn new(
        address: &Address,
        tls: Option<Arc<ClientConfig>>,
        password_variable: Option<Vec<u8>>,
    ) -> Self {
        Self {
            tls,
            credentials: credentials(address, password_variable),
            sentinel_credentials: auth_arguments(&address.sentinel_login).into_iter().collect(),
            is_behind_sentinel: false,
            seed_host: String::new(),
            unresponsive: HashSet::new(),
        }
    }

    /// Connects to an endpoint from the user's address, which may be a Sentinel.
    pub(crate) fn open_seed(&mut self, endpoint: &Endpoint) -> Result<Server, Error> {
        endpoint.host().clone_into(&mut self.seed_host);
        let credentials = [&self.sentinel_credentials[..], &self.credentials].concat();
        self.log_in(&Route::new(endpoint), &credentials).map_err(|mut error| {
            if let Error::Refused { reply, .. } = &mut error
                && (reply.starts_with("NOAUTH") || reply.starts_with("WRONGPASS"))
            {
                reply.push_str(
                    " (give the password in the address or in REDISCLI_AUTH, and a Sentinel's own \
                     with --sentinel-password-file)",
                );
            }
            error
        })
    }

    /// Connects by the first route that works.
    pub(crate) fn open(&mut self, routes: &[Route]) -> Result<Server, Error> {
        let mut errors: Vec<Error> = Vec::new();
        for route in routes {
            let opened = if self.unresponsive.contains(&route.endpoint) {
                let reason = format!("no reply within {} s", route.timeout.as_secs());
                Err(Error::Unsuitable { server: route.endpoint.clone(), why: reason })
            } else {
                self.log_in(route, &self.credentials)
            };
            let error = match opened {
                Ok(server) => return Ok(server),
                Err(error) => error,
            };

            if error.is_timeout() {
                self.unresponsive.insert(route.endpoint.clone());
            }
            if errors.iter().all(|earlier| earlier.to_string() != error.to_string()) {
                errors.push(error);
            }
        }
        Err(Error::Multiple(errors))
    }

    /// Returns the routes to try for a server that is announced under `hosts`.
    ///
    /// Its certificate may name any of `hosts`, or the seed host: managed services announce IP
    /// addresses, but use one certificate for all nodes.
    pub(crate) fn routes(&self, hosts: &[&str], port: u16) -> Vec<Route> {
        let mut hosts: Vec<&str> = hosts.iter().copied().filter(|host| !host.is_empty()).collect();
        if hosts.is_empty() {
            hosts.push(&self.seed_host);
        }

        let mut routes = Vec::new();
        for host in &hosts {
            let mut tls_names = vec![*host];
            if self.tls.is_some() {
                tls_names.extend(&hosts);
                tls_names.push(&self.seed_host);
            }
            for tls_name in tls_names {
                let route = Route {
                    endpoint: Endpoint::Tcp { host: (*host).to_owned(), port },
                    tls_name: tls_name.to_owned(),
                    timeout: ANNOUNCED_TIMEOUT,
                };
                if !routes.contains(&route) {
                    routes.push(route);
                }
            }
        }
        routes
    }

    /// Connects, and tries each of `credentials` until the server accepts one.
    fn log_in(&self, route: &Route, credentials: &[Credentials]) -> Result<Server, Error> {
        let mut client = Client::connect(route, self.tls.clone())?;

        let mut refusal = None;
        for words in credentials {
            let mut command = vec![&b"AUTH"[..]];
            command.extend(words.iter().map(Vec::as_slice));
            match client.call(&command) {
                Ok(_) => {
                    refusal = None;
                    break;
                }
                Err(error @ Error::Refused { .. }) => refusal = refusal.or(Some(error)),
                Err(error) => return Err(refusal.unwrap_or(error)),
            }
        }

        match (Info::read(&mut client), refusal) {
            (Ok(info), None) => Ok(Server { client, info }),
            (Ok(info), Some(_)) if info.is_sentinel() || self.is_behind_sentinel => {
                Ok(Server { client, info })
            }
            (_, Some(error)) | (Err(error), None) => Err(error),
        }
    }
}

/// Returns the credentials to try, in order. Clients interpret URLs differently, so there may be
/// several.
fn credentials(address: &Address, password_variable: Option<Vec<u8>>) -> Vec<Credentials> {
    let Address { login, option_login, .. } = address;
    let user = option_login.user.clone().or_else(|| login.user.clone());
    let with = |password: Vec<u8>| Login { user: user.clone(), password: Some(password) };

    let mut logins = Vec::new();
    logins.extend(option_login.password.clone().map(with));
    // In go-redis, the login before the `@` is the Sentinel's, and the options hold the master's.
    logins.push(option_login.clone());
    logins.extend(login.password.clone().map(with));
    logins.push(login.clone());
    // Lettuce and redis-cli treat a single word before the `@` as a password. Other clients treat
    // it as a user.
    if login.password.is_none() {
        logins.push(Login { user: None, password: login.user.clone() });
    }
    logins.extend(password_variable.map(with));
    // The user may not need a password.
    if user.is_some() && login.password.is_none() && option_login.password.is_none() {
        logins.push(with(Vec::new()));
    }

    let mut all = Vec::new();
    for words in logins.iter().filter_map(auth_arguments) {
        if !all.contains(&words) {
            all.push(words);
        }
    }
    all
}

fn auth_arguments(login: &Login) -> Option<Credentials> {
    let password = login.password.clone()?;
    Some(login.user.iter().cloned().chain([password]).collect())
}
