//! Finds the current master through Redis Sentinel. A Sentinel only monitors servers and has no
//! keys, so the import reads from the master.

use tollkeeper_engine::cold_sort::ColdSort;

use crate::client::{Client, Reply};
use crate::error::Error;
use crate::server::{Dialer, Server};

/// Connects to the master called `name`, or to the Sentinel's only master if `name` is `None`.
pub(crate) fn open_master(
    sentinel: &mut Client,
    name: Option<&str>,
    dialer: &mut Dialer,
) -> Result<Server, Error> {
    let name = match name {
        Some(name) => name.to_owned(),
        None => match &master_names(sentinel)?[..] {
            [only] => only.clone(),
            [] => return Err(sentinel.unsuitable_error("this Sentinel monitors no master")),
            names => {
                let names = names.join(", ");
                let reason = format!("this Sentinel monitors {names}; choose one with --master");
                return Err(sentinel.unsuitable_error(&reason));
            }
        },
    };

    let reply = sentinel.call(&[b"SENTINEL", b"GET-MASTER-ADDR-BY-NAME", name.as_bytes()])?;
    let [host, port] = &reply.into_strings()[..] else {
        // Do not echo the name: it may be the end of a password that contains `#`.
        let names = master_names(sentinel)?.join(", ");
        let reason = format!("this Sentinel has no master of that name; it monitors: {names}");
        return Err(sentinel.unsuitable_error(&reason));
    };
    let port = port
        .parse()
        .map_err(|_| sentinel.unsuitable_error("this Sentinel reported an invalid port"))?;

    dialer.is_behind_sentinel = true;
    let routes = dialer.routes(&[host], port);
    let master = dialer.open(&routes).map_err(|error| {
        sentinel.unsuitable_error(&format!(
            "the master {name} of this Sentinel cannot be read: {error}"
        ))
    })?;
    if master.info.is_replica() || master.info.is_sentinel() {
        return Err(master.client.unsuitable_error(
            "a Sentinel reported this server as the master, but it is not a master; try again \
             after the failover",
        ));
    }
    Ok(master)
}

fn master_names(sentinel: &mut Client) -> Result<Vec<String>, Error> {
    let Reply::Array(masters) = sentinel.call(&[b"SENTINEL", b"MASTERS"])? else {
        return Err(sentinel.unsuitable_error("this Sentinel does not list its masters"));
    };
    let mut names = Vec::new();
    for master in masters {
        let fields = master.into_strings();
        let name = fields.as_chunks::<2>().0.iter().find(|field| field[0] == "name");
        let name =
            name.ok_or_else(|| sentinel.unsuitable_error("a master of this Sentinel has no name"))?;
        names.push(name[1].clone());
    }
    names.cold_sort();
    Ok(names)
}
