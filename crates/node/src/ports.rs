//! Binds the node's TCP ports and Unix sockets, and starts and drains their frontends.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::sync::watch;
use tokio::task::JoinHandle;
use tollkeeper_admin as admin;
use tollkeeper_engine::time::Nanos;
use tollkeeper_frontends::http::{AllowedHosts, api};
use tollkeeper_frontends::{Endpoints, Listener, SocketFile, binary, envoy, redis};
use tollkeeper_service::Service;

use crate::config::{Config, ListenAddress};
use crate::ready::BoundPort;
use crate::setup::Setup;
use crate::{StartError, log, redis_nodes};

/// A set of listeners that shut down together.
pub(crate) struct RunningFrontends {
    stop: watch::Sender<bool>,
    tasks: Vec<JoinHandle<()>>,
}

impl RunningFrontends {
    pub(crate) fn start(listeners: Vec<Listener>) -> Self {
        let stop = watch::Sender::new(false);
        let mut tasks = Vec::new();
        for listener in listeners {
            let mut stopped = stop.subscribe();
            tasks.push(tokio::spawn(listener.serve(async move {
                let _ = stopped.wait_for(|stop| *stop).await;
            })));
        }
        Self { stop, tasks }
    }

    /// Starts a graceful shutdown of the listeners. `drained` waits for it to finish.
    pub(crate) fn begin_drain(&self) {
        let _ = self.stop.send(true);
    }

    pub(crate) async fn drained(&mut self) {
        for task in self.tasks.drain(..) {
            let _ = task.await;
        }
    }
}

/// The admin frontend. It starts first, so that probes get a response while the node replays its
/// log.
pub(crate) struct AdminPort {
    pub(crate) frontend: RunningFrontends,
    pub(crate) monitor: Arc<admin::NodeMonitor>,
    pub(crate) port: BoundPort,
}

impl AdminPort {
    pub(crate) fn start(setup: &Setup<'_>, service: &Arc<Service>) -> Result<Self, StartError> {
        let config = setup.config;
        let hosts = allowed_hosts(config)?;
        let port_access = setup.port_access("admin")?;
        let needs_tls = !port_access.is_trusted;
        let monitor = Arc::new(admin::NodeMonitor::start(service, Arc::clone(&port_access)));
        monitor.is_replaying.store(config.cluster.is_some(), Ordering::Release);

        let (listener, address) =
            open_port(config, "admin", &config.settings.admin.into(), |endpoints| {
                admin::open(
                    endpoints,
                    port_access,
                    Arc::clone(service),
                    Arc::clone(&monitor),
                    hosts,
                )
            })?;
        let frontend = RunningFrontends::start(vec![listener]);
        Ok(Self { frontend, monitor, port: BoundPort { address, needs_tls } })
    }
}

/// The client frontends, bound but not yet serving.
pub(crate) struct OpenFrontends {
    pub(crate) listeners: Vec<Listener>,
    pub(crate) binary: BoundPort,
    /// The addresses of all ports, formatted for the ready line.
    pub(crate) addresses: String,
}

pub(crate) fn open_frontends(
    setup: &Setup<'_>,
    service: &Arc<Service>,
    admin: &BoundPort,
) -> Result<OpenFrontends, StartError> {
    let config = setup.config;
    let port_access = setup.port_access("binary")?;
    let needs_tls = !port_access.is_trusted;
    let (binary, binary_address) =
        open_port(config, "the binary protocol", &config.settings.listen, |endpoints| {
            binary::open(
                endpoints,
                port_access,
                config.capacity.workers,
                config.drain_grace,
                service,
            )
        })?;
    let optional_frontends = [
        ("resp", open_redis(setup, service)?),
        ("http", open_http(setup, service)?),
        ("rls", open_envoy(setup, service)?),
    ];

    let mut listeners = vec![binary];
    let mut addresses =
        format!("binary {binary_address} · admin {}://{}", admin.scheme(), admin.address);
    for (name, frontend) in optional_frontends {
        if let Some((listener, address)) = frontend {
            listeners.push(listener);
            addresses.push_str(&format!(" · {name} {address}"));
        }
    }

    let binary = BoundPort { address: binary_address, needs_tls };
    Ok(OpenFrontends { listeners, binary, addresses })
}

fn open_redis(
    setup: &Setup<'_>,
    service: &Arc<Service>,
) -> Result<Option<(Listener, ListenAddress)>, StartError> {
    let config = setup.config;
    let Some(address) = &config.settings.resp else { return Ok(None) };
    let threads = config.capacity.workers;
    let grace = config.drain_grace;
    let port_access = setup.port_access("resp")?;
    let open = |endpoints| redis::open(endpoints, port_access, threads, grace, service);
    let (listener, address) = open_port(config, "Redis clients", address, open)?;
    redis_nodes::start(config, address.tcp, Arc::clone(service));
    Ok(Some((listener, address)))
}

fn open_http(
    setup: &Setup<'_>,
    service: &Arc<Service>,
) -> Result<Option<(Listener, ListenAddress)>, StartError> {
    let config = setup.config;
    let forwarded =
        api::ForwardedConfig::parse(&config.settings.http_trusted, &config.settings.http_headers);
    let forwarded = forwarded.map_err(|error| StartError::Http(error.to_string()))?;
    let Some(address) = &config.settings.http else { return Ok(None) };

    if !config.settings.http_trusted.is_empty() || address.socket.is_some() {
        service.sampler().watch_forward_auth(forwarded.diagnostics());
        log::log_forward_auth_warnings(service);
    }
    if let Some(longest) = config.http.parking_max {
        service.set_http_park_max(Nanos::from_millis(longest.as_millis() as u64));
    }

    let threads = config.capacity.workers;
    let grace = config.drain_grace;
    let port_access = setup.port_access("http")?;
    let hosts = allowed_hosts(config)?;
    let open =
        |endpoints| api::open(endpoints, port_access, threads, grace, forwarded, hosts, service);
    open_port(config, "HTTP", address, open).map(Some)
}

fn open_envoy(
    setup: &Setup<'_>,
    service: &Arc<Service>,
) -> Result<Option<(Listener, ListenAddress)>, StartError> {
    let config = setup.config;
    let Some(address) = &config.settings.rls else { return Ok(None) };
    let threads = config.capacity.workers;
    let grace = config.drain_grace;
    let port_access = setup.port_access("rls")?;
    let open = |endpoints| envoy::open(endpoints, port_access, threads, grace, service);
    open_port(config, "Envoy", address, open).map(Some)
}

/// Binds `address` and passes the sockets to `open`. Also returns the bound address, in which port
/// 0 is replaced by the actual port.
pub(crate) fn open_port(
    config: &Config,
    frontend: &'static str,
    address: &ListenAddress,
    open: impl FnOnce(Endpoints) -> io::Result<Listener>,
) -> Result<(Listener, ListenAddress), StartError> {
    let mut endpoints = Endpoints::default();
    let mut bound_address = address.clone();
    if let Some(address) = address.tcp {
        let bound = endpoints.bind(address);
        bound_address.tcp =
            Some(bound.map_err(|source| StartError::Listen { frontend, address, source })?);
    }
    if let Some(path) = &address.socket {
        endpoints.attach(open_socket(config, path)?);
    }

    let listener = open(endpoints)
        .map_err(|source| StartError::System { resource: "worker threads", source })?;
    Ok((listener, bound_address))
}

pub(crate) fn open_socket(config: &Config, path: &Path) -> Result<SocketFile, StartError> {
    SocketFile::open(path, config.sockets.mode, config.settings.socket_group.as_deref())
        .map_err(|source| StartError::Socket { path: path.to_owned(), source })
}

/// Parses the host names that clients may use to address the HTTP frontends.
pub(crate) fn allowed_hosts(config: &Config) -> Result<AllowedHosts, StartError> {
    AllowedHosts::parse(&config.settings.allowed_hosts)
        .map_err(|error| StartError::Http(error.to_string()))
}
