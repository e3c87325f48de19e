//! Detects whether the source is a single server, a Sentinel or a cluster, and copies it
//! accordingly.

use crate::address::{Address, Endpoint};
use crate::copy::Copier;
use crate::error::Error;
use crate::server::{Dialer, Server};
use crate::topology::Topology;
use crate::{sentinel, shards};

/// Connects to the first usable endpoint. For a Sentinel, returns its master.
pub fn open(address: &Address, dialer: &mut Dialer) -> Result<Server, Error> {
    let mut errors = Vec::new();
    for endpoint in &address.endpoints {
        match open_endpoint(address, endpoint, dialer) {
            Ok(server) => return Ok(server),
            Err(error) => errors.push(error),
        }
    }
    Err(Error::Multiple(errors))
}

fn open_endpoint(
    address: &Address,
    endpoint: &Endpoint,
    dialer: &mut Dialer,
) -> Result<Server, Error> {
    let mut server = dialer.open_seed(endpoint)?;
    if server.info.is_sentinel() {
        return sentinel::open_master(&mut server.client, address.master.as_deref(), dialer);
    }
    if address.needs_sentinel() {
        let reason = "this server is not a Sentinel, but the address or a flag is meant for one";
        return Err(server.client.unsuitable_error(reason));
    }
    if address.endpoints.len() > 1 && !server.info.is_sharded() {
        return Err(server.client.unsuitable_error(
            "the address has several hosts, but this is neither a Sentinel nor a node of a \
             cluster; import each server separately",
        ));
    }
    Ok(server)
}

/// Copies the keys of `server`, or of all shards if it belongs to a cluster.
pub fn copy_all(copier: &mut Copier, mut server: Server) -> Result<(), Error> {
    let endpoint = server.client.route.endpoint.clone();
    if !server.info.is_sharded() {
        if server.info.is_master_link_down() {
            copier.tally.unscanned.insert(format!(
                "{endpoint} is a replica without a link to its master, so its keys may be stale \
                 or missing; import the master, or accept that with --only-this-node"
            ));
        }
        return copier.copy_server(&mut server, None);
    }

    match Topology::discover(&mut server.client, &mut copier.dialer) {
        Ok(topology) => shards::copy_cluster(copier, topology),
        Err(error) => {
            copier.tally.unscanned.insert(format!(
                "the other shards of the cluster cannot be found: {error}; import each master with \
                 --only-this-node"
            ));
            copy_local_keys(copier, server)
        }
    }
}

/// Copies only the keys that `server` itself stores.
pub fn copy_local_keys(copier: &mut Copier, mut server: Server) -> Result<(), Error> {
    if server.info.is_sharded() && server.info.is_replica() {
        server.client.call(&[b"READONLY"])?;
    }
    copier.copy_server(&mut server, None)
}
