//! Determines which ports the network can reach, and what their clients must present.
//!
//! Clients of a loopback address or a Unix socket are trusted. On any other address, clients must
//! use TLS and authenticate, unless `--insecure` lists the port.

use std::net::Ipv4Addr;

use super::defaults::PORT_NAMES;
use super::{Config, ConfigError, ListenAddress};

/// A port for clients or operators, as opposed to peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientPort {
    /// The port's name in `--insecure`, and in the line that a ready server prints.
    pub name: &'static str,
    /// The setting that holds the address.
    pub setting: &'static str,
    pub address: ListenAddress,
}

impl Config {
    /// Returns the enabled client ports, including the admin port.
    pub fn ports(&self) -> impl Iterator<Item = ClientPort> {
        // Both arrays are in the order of `PORT_NAMES`.
        let settings = ["listen", "admin", "resp", "http", "rls"];
        let addresses = [
            Some(self.settings.listen.clone()),
            Some(self.settings.admin.into()),
            self.settings.resp.clone(),
            self.settings.http.clone(),
            self.settings.rls.clone(),
        ];

        let ports = PORT_NAMES.into_iter().zip(settings).zip(addresses);
        ports.filter_map(|((name, setting), address)| {
            address.map(|address| ClientPort { name, setting, address })
        })
    }

    /// Replaces `[::]` with `0.0.0.0` in every listen address, for a machine without IPv6.
    #[must_use]
    pub fn without_ipv6(mut self) -> Self {
        let peers = self.cluster.as_mut().map(|cluster| &mut cluster.peer_listen);
        let ports = [
            Some(&mut self.settings.listen),
            self.settings.resp.as_mut(),
            self.settings.http.as_mut(),
            self.settings.rls.as_mut(),
        ];
        let clients = ports.into_iter().filter_map(|port| port?.tcp.as_mut());
        let all =
            clients.chain([&mut self.settings.admin, &mut self.settings.peer_listen]).chain(peers);
        for address in all.filter(|address| address.ip().is_unspecified()) {
            address.set_ip(Ipv4Addr::UNSPECIFIED.into());
        }
        self
    }

    /// Returns whether clients of the port `name` need neither TLS nor a certificate.
    pub fn is_trusted(&self, name: &str) -> bool {
        let is_local = |port: ClientPort| port.name == name && port.address.is_local();
        self.settings.insecure.iter().any(|insecure| insecure == name) || self.ports().any(is_local)
    }

    /// Returns whether a token or password is configured for the port `name`, so that its clients
    /// need no certificate.
    pub fn accepts_secrets(&self, name: &str) -> bool {
        self.settings.admin_token_file.is_some()
            || (name == "resp" && self.settings.resp_password_file.is_some())
    }

    /// Fails if two ports have the same Unix socket.
    pub(super) fn check_sockets(&self) -> Result<(), ConfigError> {
        for (index, port) in self.ports().enumerate() {
            let Some(path) = port.address.socket else { continue };
            let mut earlier = self.ports().take(index);
            if let Some(other) = earlier.find(|other| other.address.socket.as_ref() == Some(&path))
            {
                return Err(ConfigError::SharedSocket {
                    first: other.setting,
                    second: port.setting,
                    path,
                });
            }
        }
        Ok(())
    }

    /// Fails if `--insecure` names an unknown port, or if a node without TLS has an untrusted
    /// client port or a non-loopback peer port.
    pub(super) fn check_ports(&self) -> Result<(), ConfigError> {
        if let Some(found) =
            self.settings.insecure.iter().find(|name| !PORT_NAMES.contains(&name.as_str()))
        {
            return Err(ConfigError::UnknownPort(found.clone()));
        }
        if self.settings.tls.is_some() {
            return Ok(());
        }

        let exposed: Vec<ClientPort> =
            self.ports().filter(|port| !self.is_trusted(port.name)).collect();
        if let Some(first) = exposed.first()
            && let Some(address) = first.address.tcp
        {
            let setting = first.setting;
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
