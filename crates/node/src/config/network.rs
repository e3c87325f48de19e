//! Which ports the network can reach, and what their clients need. A port on a loopback address
//! needs nothing. On any other address, clients need TLS and must show who they are, unless the
//! operator names the port as `insecure`.

use std::net::{Ipv4Addr, SocketAddr};

use super::defaults::PORT_NAMES;
use super::{Config, ConfigError};

/// A port for clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientPort {
    /// Its name in `insecure`, and in the line that a ready server prints.
    pub name: &'static str,
    /// The setting with its address.
    pub setting: &'static str,
    /// Its address.
    pub address: SocketAddr,
}

impl Config {
    /// The ports for clients that are opened.
    pub fn ports(&self) -> impl Iterator<Item = ClientPort> {
        let settings = ["listen", "admin", "resp", "http", "rls"];
        let addresses = [Some(self.listen), Some(self.admin), self.resp, self.http, self.rls];
        let ports = PORT_NAMES.into_iter().zip(settings).zip(addresses);
        ports.filter_map(|((name, setting), address)| {
            address.map(|address| ClientPort { name, setting, address })
        })
    }

    /// The same with `0.0.0.0` in place of each `[::]`.
    #[must_use]
    pub fn without_ipv6(mut self) -> Self {
        let peers = self.cluster.as_mut().map(|cluster| &mut cluster.peer_listen);
        let others = [self.resp.as_mut(), self.http.as_mut(), self.rls.as_mut(), peers];
        let all =
            [&mut self.listen, &mut self.admin].into_iter().chain(others.into_iter().flatten());
        for address in all.filter(|address| address.ip().is_unspecified()) {
            address.set_ip(Ipv4Addr::UNSPECIFIED.into());
        }
        self
    }

    /// Whether clients of a port need neither TLS nor a certificate.
    pub fn is_open(&self, name: &str) -> bool {
        let is_loopback = |port: ClientPort| port.name == name && port.address.ip().is_loopback();
        self.insecure.iter().any(|insecure| insecure == name) || self.ports().any(is_loopback)
    }

    /// Whether the settings name a token or password for a port, so that its clients need no
    /// certificate.
    pub fn takes_secrets(&self, name: &str) -> bool {
        self.admin_token_file.is_some() || name == "resp" && self.resp_password_file.is_some()
    }

    /// Refuses to open a port to the network without TLS.
    pub(super) fn check_ports(&self) -> Result<(), ConfigError> {
        if let Some(found) = self.insecure.iter().find(|name| !PORT_NAMES.contains(&name.as_str()))
        {
            return Err(ConfigError::UnknownPort(found.clone()));
        }
        if self.tls.is_some() {
            return Ok(());
        }
        let exposed: Vec<ClientPort> =
            self.ports().filter(|port| !self.is_open(port.name)).collect();
        if let Some(&ClientPort { setting, address, .. }) = exposed.first() {
            let ports = exposed.iter().map(|port| port.name).collect();
            let member =
                self.cluster.as_ref().map(|cluster| (cluster.name.clone(), cluster.node_id));
            return Err(ConfigError::ExposedClientPort { setting, address, ports, member });
        }

        match &self.cluster {
            Some(cluster) if !cluster.peer_listen.ip().is_loopback() => {
                let member = (cluster.name.clone(), cluster.node_id);
                Err(ConfigError::ExposedPeerPort { address: cluster.peer_listen, member })
            }
            _ => Ok(()),
        }
    }
}
