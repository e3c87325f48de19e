//! The replies to `INFO` and `HELLO`, which describe the node as a Redis server.

use std::fmt::Write;

use tollkeeper_engine::store::DATABASES;
use tollkeeper_engine::time::SECOND;
use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_service::Service;

use super::reply::{self, Version};
use super::topology;

/// The Redis version to report. Clients select features by it.
const REDIS_VERSION: &str = "7.2.0";

/// Returns the text of `INFO`, always with all sections.
pub(super) fn info(service: &Service) -> String {
    let uptime = service.uptime().get() / SECOND;
    let connections = service.connections(Protocol::Resp);
    let usage = service.state().table().usage();

    let mut keyspace = String::new();
    for database in 0..DATABASES {
        let size = service.state().store().size_of(database);
        let keys = size.keys.iter().sum::<u64>() + if database == 0 { usage.keys } else { 0 };
        if keys > 0 || database == 0 {
            let expires = keys - size.persistent_keys;
            let _ = write!(keyspace, "db{database}:keys={keys},expires={expires},avg_ttl=0\r\n");
        }
    }

    let replicas = topology::replicas(service);
    let is_cluster = u8::from(service.is_in_cluster());
    let used = service.state().store().size().bytes;
    let commands = service.cells().sum_for_protocol(Protocol::Resp, |worker| &worker.requests);
    let max_bytes = service.memory().redis_bytes_max();

    let received = super::session::count();
    format!(
        "# Server\r\nredis_version:{REDIS_VERSION}\r\nserver_name:tollkeeper\r\n\
         tollkeeper_version:{}\r\nredis_mode:standalone\r\nprocess_id:{}\r\n\
         uptime_in_seconds:{uptime}\r\n\r\n\
         # Clients\r\nconnected_clients:{}\r\nmaxclients:{}\r\n\r\n\
         # Memory\r\nused_memory:{used}\r\nmaxmemory:{max_bytes}\r\nmaxmemory_policy:noeviction\r\n\r\n\
         # Persistence\r\nloading:0\r\n\r\n\
         # Stats\r\ntotal_connections_received:{received}\r\ntotal_commands_processed:{commands}\r\n\
         evicted_keys:0\r\n\r\n\
         # Replication\r\nrole:master\r\n{replicas}master_repl_offset:0\r\n\r\n\
         # Cluster\r\ncluster_enabled:{is_cluster}\r\n\r\n\
         # Keyspace\r\n{keyspace}",
        env!("CARGO_PKG_VERSION"),
        std::process::id(),
        connections.open(),
        connections.max(),
    )
}

pub(super) fn write_hello(out: &mut Vec<u8>, version: Version, id: i64) {
    reply::map(out, version, 7);
    for (name, value) in [
        ("server", "redis"),
        ("version", REDIS_VERSION),
        ("mode", "standalone"),
        ("role", "master"),
    ] {
        reply::bulk(out, name.as_bytes());
        reply::bulk(out, value.as_bytes());
    }

    reply::bulk(out, b"proto");
    reply::integer(out, if version == Version::Resp3 { 3 } else { 2 });
    reply::bulk(out, b"id");
    reply::integer(out, id);
    reply::bulk(out, b"modules");
    reply::array(out, 0);
}
