//! Configures and starts the gateways, the upstream server and limitador for the gateway benchmark.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use tollkeeper_testkit::{Directory, run};

use crate::common::{Server, Transport, free_addresses, socket_directory};
use crate::valkey::TOKEN_BUCKET;

const NGINX: &str = include_str!("../../../examples/gateways/nginx/nginx.conf");
const NGINX_LUA: &str = include_str!("../../../examples/gateways/nginx-lua/nginx.conf");
const ENVOY: &str = include_str!("../../../examples/gateways/envoy/envoy.yaml");
const LUA_CLIENT: &str = include_str!("../../../clients/lua/tollkeeper.lua");

const EXAMPLE_SOCKETS: &str = "/run/tollkeeper";
const PROXY_PASS: &str = "proxy_pass http://127.0.0.1:9000;";

/// A limiter as people write it with lua-resty-redis.
const VALKEY_LIMITER: &str = r#"access_by_lua_block {
    local valkey = require("nginx.redis"):new()
    valkey:set_timeout(1000)
    assert(valkey:connect(VALKEY_ADDRESS))
    sha = sha or assert(valkey:script("LOAD", [[SCRIPT]]))
    local allowed, left = unpack(assert(valkey:evalsha(sha, 1, ngx.var.http_x_team, 1000000, 10000)))
    valkey:set_keepalive(60000, 64)
    ngx.header["X-RateLimit-Limit"] = 1000000
    ngx.header["X-RateLimit-Remaining"] = left
    ngx.header["X-RateLimit-Reset"] = ngx.time() + math.ceil((1000000 - left) / 10000)
    if allowed == 0 then return ngx.exit(429) end
}"#;

/// A quota for each team that allows all requests, as limitador writes it.
const LIMITADOR_LIMITS: &str = "[{ namespace: media, max_value: 1000000, seconds: 60, \
                                conditions: [], variables: ['descriptors[0].team'] }]";

/// All that limitador needs from Envoy.
const ONLY_TEAM: &str = "rate_limits: [{ actions: [{ request_headers: \
                         { header_name: x-team, descriptor_key: team } }] }]";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Gateway {
    Nginx,
    NginxLua,
    NginxRedis,
    Envoy,
    EnvoyLimitador,
}

pub(crate) struct Ports {
    pub(crate) front: SocketAddr,
    upstream: SocketAddr,
    /// Those of the three nodes. With Valkey, `binary` has its address.
    pub(crate) binary: [SocketAddr; 3],
    pub(crate) http: [SocketAddr; 3],
    pub(crate) rls: [SocketAddr; 3],
    /// The location of the Unix sockets of the first node or of the primary, if the gateway uses
    /// them.
    sockets: Option<Directory>,
}

impl Ports {
    pub(crate) fn free(transport: Transport) -> Self {
        let [front, upstream] = free_addresses();
        let [binary, http, rls] = [(); 3].map(|()| free_addresses());
        let sockets = (transport == Transport::Unix).then(socket_directory);
        Self { front, upstream, binary, http, rls, sockets }
    }

    /// The path of a port's socket, with the name that it has in the examples.
    pub(crate) fn socket(&self, port: &str) -> Option<String> {
        Some(format!("{}/{port}.sock", self.sockets.as_ref()?.0.display()))
    }

    /// An example as modified by its `unix.sed`, if the gateway uses a Unix socket.
    fn on_socket(&self, example: &str, file: &str) -> Option<String> {
        let sockets = self.sockets.as_ref()?.0.display().to_string();
        let example_dir =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("examples/gateways").join(example);
        let config =
            run(Command::new("sed").args(["-f", "unix.sed", file]).current_dir(example_dir))
                .assert_success()
                .stdout;
        assert!(config.contains(EXAMPLE_SOCKETS), "{example} has no socket in {EXAMPLE_SOCKETS}");
        Some(without(&config, &["user "]).replace(EXAMPLE_SOCKETS, &sockets))
    }

    /// The arguments of `connect` in lua-resty-redis.
    fn valkey_address(&self) -> String {
        match self.socket("valkey") {
            Some(socket) => format!("'unix:{socket}'"),
            None => format!("'127.0.0.1', {}", self.binary[0].port()),
        }
    }

    /// Puts them in place of those of an example.
    fn put_into(&self, example: &str) -> String {
        let mut text = example.to_owned();
        for node in 0..3 {
            let host = format!("127.0.0.{}", node + 1);
            let (binary, rls) = (self.binary[node].port(), self.rls[node].port());
            text = text
                .replace(&format!("{host}:7443"), &self.http[node].to_string())
                .replace(
                    &format!("{host}\", port = 7440"),
                    &format!("127.0.0.1\", port = {binary}"),
                )
                .replace(
                    &format!("{host}, port_value: 8081"),
                    &format!("127.0.0.1, port_value: {rls}"),
                );
        }
        text.replace("127.0.0.1:8080", &self.front.to_string())
            .replace("port_value: 8080", &format!("port_value: {}", self.front.port()))
            .replace("port_value: 9000", &format!("port_value: {}", self.upstream.port()))
    }
}

impl Gateway {
    pub(crate) fn start(self, is_limited: bool, directory: &Path, ports: &Ports) -> Server {
        let plain = |directives: &str| {
            let modules = NGINX_LUA.lines().filter(|line| line.starts_with("load_module"));
            let server =
                format!("listen 127.0.0.1:8080; location / {{ {directives} {PROXY_PASS} }}");
            modules.collect::<String>() + &with_one_server(&server)
        };
        let config = match self {
            Self::Envoy | Self::EnvoyLimitador => {
                let config = ports.on_socket("envoy", "envoy.yaml");
                let config = config.unwrap_or_else(|| self.envoy_config(is_limited));
                return start_envoy(&config, directory, ports);
            }
            Self::Nginx if !is_limited => plain(""),
            Self::Nginx if let Some(config) = ports.on_socket("nginx", "nginx.conf") => config,
            Self::Nginx => without(NGINX, &["proxy_ssl_"]).replace("https://", "http://"),
            Self::NginxLua if let Some(config) = ports.on_socket("nginx-lua", "nginx.conf") => {
                config
            }
            Self::NginxLua => without(NGINX_LUA, &["lua_ssl_", "tls = "]),
            Self::NginxRedis => plain(
                &VALKEY_LIMITER
                    .replace("VALKEY_ADDRESS", &ports.valkey_address())
                    .replace("SCRIPT", TOKEN_BUCKET),
            ),
        };
        let kept = "proxy_pass http://app; proxy_http_version 1.1; proxy_set_header Connection '';";
        let upstream =
            format!("\nhttp {{ upstream app {{ server {}; keepalive 64; }}", ports.upstream);
        let config =
            ports.put_into(&config).replace(PROXY_PASS, kept).replace("\nhttp {", &upstream);
        start_nginx(&directory.join("front"), &config, ports.front)
    }

    fn envoy_config(self, is_limited: bool) -> String {
        let limiting = [
            "typed_per_filter_config:",
            "- name: envoy.filters.http.ratelimit",
            "- name: envoy.filters.http.lua",
            "- name: tollkeeper",
            "- name: ready_nodes",
            "- name: live_nodes",
            "- name: leader",
        ];
        let config = without(ENVOY, if is_limited { &["transport_socket:"] } else { &limiting });
        match self {
            // It has no health checks over gRPC.
            Self::EnvoyLimitador => without(&config, &["health_checks:", "- grpc_health_check:"])
                .replace("rate_limits: *rate_limits", ONLY_TEAM),
            _ => config,
        }
    }
}

pub(crate) fn start_limitador(
    executable: &str,
    valkey: SocketAddr,
    directory: &Path,
    ports: &Ports,
) -> Server {
    let (rls, http) = (ports.rls[0].port(), ports.http[0].port());
    let flags = format!("-b 127.0.0.1 -p {rls} -B 127.0.0.1 -P {http} -H DRAFT_VERSION_03");
    // limitador watches this file's directory, so nothing else may be written there.
    let limits = write(&directory.join("limitador"), "limits.yaml", LIMITADOR_LIMITS);
    let storage = format!("redis://{valkey}");
    let command = [executable].into_iter().chain(flags.split(' '));
    Server::start(command.chain([limits.as_str(), "redis", &storage]), ports.rls[0])
}

pub(crate) fn start_upstream(directory: &Path, ports: &Ports) -> Server {
    let config = with_one_server(&format!("listen {}; return 200 ok;", ports.upstream));
    start_nginx(&directory.join("upstream"), &config, ports.upstream)
}

fn with_one_server(directives: &str) -> String {
    format!("pid nginx.pid; events {{}}\nhttp {{ access_log off; server {{ {directives} }} }}")
}

/// The text without the lines that begin with one of these, and without those indented below them.
fn without(text: &str, beginnings: &[&str]) -> String {
    let mut removed_at = usize::MAX;
    let kept = text.split_inclusive('\n').filter(|line| {
        let indent = line.len() - line.trim_start().len();
        if indent <= removed_at {
            let is_removed =
                beginnings.iter().any(|beginning| line[indent..].starts_with(beginning));
            removed_at = if is_removed { indent } else { usize::MAX };
        }
        removed_at == usize::MAX
    });
    kept.collect()
}

fn start_nginx(directory: &Path, config: &str, address: SocketAddr) -> Server {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut directories = std::env::split_paths(&path).chain([PathBuf::from("/usr/sbin")]);
    let executable = directories.find_map(|directory| directory.join("nginx").canonicalize().ok());
    let executable = executable.expect("there is no nginx");
    let usr = executable.ancestors().nth(2).expect("nginx is in /usr/sbin").display();
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
    let temporary = temporary.map(|kind| format!("{kind}_temp_path {kind};")).concat();
    let config = config
        .replace("/usr/lib/nginx", &format!("{usr}/lib/nginx"))
        .replace("\nhttp {", &format!("\nhttp {{ {temporary} keepalive_requests 1000000000;"));
    write(directory, "tollkeeper.lua", LUA_CLIENT);
    let file = write(directory, "nginx.conf", &config);
    let libraries = format!("lib/{}-linux-gnu", std::env::consts::ARCH);
    let command = [
        format!("LD_LIBRARY_PATH={usr}/{libraries}:{usr}/../{libraries}"),
        format!("LUA_PATH={usr}/share/lua/5.1/?.lua;;"),
        executable.display().to_string(),
        format!("-p{}", directory.display()),
    ];
    let flags = ["-c", &file, "-e", "stderr", "-g", "daemon off; master_process off;"];
    Server::start(
        ["env"].into_iter().chain(command.iter().map(String::as_str)).chain(flags),
        address,
    )
}

fn start_envoy(config: &str, directory: &Path, ports: &Ports) -> Server {
    let file = write(directory, "envoy.yaml", &ports.put_into(config));
    let flags = ["--use-dynamic-base-id", "--log-level", "error", "--concurrency", "1"];
    Server::start([&["envoy", "-c", &file][..], &flags].concat(), ports.front)
}

fn write(directory: &Path, name: &str, text: &str) -> String {
    let path = directory.join(name);
    fs::create_dir_all(directory).and_then(|()| fs::write(&path, text)).expect("a directory");
    path.display().to_string()
}
