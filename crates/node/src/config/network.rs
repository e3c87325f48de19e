//! Which ports the network can reach, and what their clients need. A port on a loopback address
//! needs nothing. On any other address, clients need TLS and must show who they are, unless the
//! operator names the port as `insecure`.

use std::net::{Ipv4Addr, SocketAddr};

use super::{ClusterConfig, Config, ConfigError, raw};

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

const NAMES: [&str; 5] = ["binary", "admin", "resp", "http", "rls"];

impl Config {
    /// The ports for clients that are opened.
    pub fn ports(&self) -> impl Iterator<Item = ClientPort> {
        let settings = ["listen", "admin", "resp", "http", "rls"];
        let addresses = [Some(self.listen), Some(self.admin), self.resp, self.http, self.rls];
        let ports = NAMES.into_iter().zip(settings).zip(addresses);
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
        if let Some(found) = self.insecure.iter().find(|name| !NAMES.contains(&name.as_str())) {
            let names = NAMES.join(", ");
            return Err(raw::error(&format!("`insecure` must name {names}, but has `{found}`")));
        }
        if self.tls.is_some() {
            return Ok(());
        }
        let exposed: Vec<ClientPort> =
            self.ports().filter(|port| !self.is_open(port.name)).collect();
        if let Some(ClientPort { setting, address, .. }) = exposed.first() {
            let names: Vec<&str> = exposed.iter().map(|port| port.name).collect();
            let found = format!("`{setting}` is {address}, where others can connect");
            let instead = format!(
                "\n\nIf you trust everybody in that network, start with `--insecure {}` instead",
                names.join(",")
            );
            return Err(self.without_tls(&found, &instead));
        }
        match &self.cluster {
            Some(cluster) if !cluster.peer_listen.ip().is_loopback() => {
                let address = cluster.peer_listen;
                let found = format!("`peer-listen` is {address}, where others can connect");
                let moving = "\n\nIf the cluster runs already, restart one node after the other with \
                              `--peer-tls accept` too, and then once more without it";
                Err(self.without_tls(&found, moving))
            }
            _ => Ok(()),
        }
    }

    fn without_tls(&self, found: &str, instead: &str) -> ConfigError {
        let (node, directory) = match &self.cluster {
            None => ("HOST".to_owned(), "node".to_owned()),
            Some(ClusterConfig { name, node_id, .. }) => {
                (format!("--cluster {name} {node_id}=HOST"), format!("node-{node_id}"))
            }
        };
        raw::error(&format!(
            "{found}, so it needs certificates. Make them, where HOST is the name or address of \
             this server:\n\n    tollkeeper cert ca\n    tollkeeper cert node {node}\n    \
             tollkeeper serve --tls {directory} ...{instead}"
        ))
    }
}
