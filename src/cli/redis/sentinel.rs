//! Asks a Sentinel for its master.
//!
//! A Sentinel is a Redis process that watches servers, and knows which of them is the master now.
//! It has no keys itself, so an import that is given its address reads from that master.

use crate::engine::cold_sort::ColdSort;

use super::client::{Client, Reply};
use super::error::Error;
use super::server::{Dialer, Server};

/// Connects to the master with this name, or else to the only one.
pub(super) fn open_master(
    sentinel: &mut Client,
    name: Option<&str>,
    dialer: &mut Dialer,
) -> Result<Server, Error> {
    let name = match name {
        Some(name) => name.to_owned(),
        None => match &names_of_masters(sentinel)?[..] {
            [only] => only.clone(),
            [] => return Err(sentinel.unfit("this Sentinel watches no master")),
            names => {
                let names = names.join(", ");
                let why = format!("this Sentinel watches {names}; choose one with --master");
                return Err(sentinel.unfit(&why));
            }
        },
    };

    let reply = sentinel.call(&[b"SENTINEL", b"GET-MASTER-ADDR-BY-NAME", name.as_bytes()])?;
    let [host, port] = &reply.into_strings()[..] else {
        // The name is not repeated: it may be the end of a password with a # in it.
        let names = names_of_masters(sentinel)?.join(", ");
        let why = format!("this Sentinel has no master of that name; it watches: {names}");
        return Err(sentinel.unfit(&why));
    };
    let port = port.parse().map_err(|_| sentinel.unfit("this Sentinel names no valid port"))?;

    dialer.is_behind_sentinel = true;
    let routes = dialer.routes(&[host], port);
    let master = dialer.open(&routes).map_err(|error| {
        sentinel.unfit(&format!("the master {name} of this Sentinel cannot be read: {error}"))
    })?;
    if master.info.is_replica() || master.info.is_sentinel() {
        return Err(master.client.unfit(
            "a Sentinel names this server, but it is no master; try again after the failover",
        ));
    }
    Ok(master)
}

fn names_of_masters(sentinel: &mut Client) -> Result<Vec<String>, Error> {
    let Reply::Array(masters) = sentinel.call(&[b"SENTINEL", b"MASTERS"])? else {
        return Err(sentinel.unfit("this Sentinel does not list its masters"));
    };
    let mut names = Vec::new();
    for master in masters {
        let fields = master.into_strings();
        let name = fields.chunks_exact(2).find(|field| field[0] == "name");
        let name = name.ok_or_else(|| sentinel.unfit("a master of this Sentinel has no name"))?;
        names.push(name[1].clone());
    }
    names.cold_sort();
    Ok(names)
}
