//! `tollkeeper cert`: creates a private CA, and issues certificates for servers and clients. Each
//! certificate gets a new directory, and existing files are never modified.

use std::fs::{DirBuilder, OpenOptions};
use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::str::FromStr;
use std::time::Duration;

use clap::{Args, Subcommand};
use tollkeeper_protocol::client::text_file;

use crate::clock::wall_now;
use crate::config::{LISTEN, PEER_LISTEN};
use crate::tls::issue::{self, CertificateSubject, IssuedCertificate, Validity};
use crate::tls::{CA, CERTIFICATE, Credentials, KEY, peer_dns_name};

use super::{fail, succeed};

const CA_KEY: &str = "ca.key";

/// Names that every server certificate includes. The loopback names let local commands use TLS.
/// `tollkeeper` is for gateways such as nginx, which expect all nodes to share one name.
const DEFAULT_NAMES: [&str; 4] = ["localhost", "127.0.0.1", "::1", "tollkeeper"];

#[derive(Debug, thiserror::Error)]
enum CertError {
    #[error("a node id must be 1 or more, but is `{0}`")]
    NodeId(String),
    #[error("`{0}` is not a DNS name or IP address; leave out the port")]
    Host(String),
    #[error("must have 1 to 63 letters, digits and hyphens")]
    ClientName,
    #[error("the nodes of a cluster need both --cluster NAME and their node ids, as in 1=10.0.0.1")]
    IncompleteCluster,
    #[error("node {0} is listed twice")]
    DuplicateNode(u64),
    #[error(
        "several servers, but no --cluster; separate the names of one server with commas, or \
         create one certificate at a time"
    )]
    MultipleServers,
    #[error("{0} already exists and was not overwritten; move it away")]
    Exists(PathBuf),
    #[error("cannot read {0}: {1}; `tollkeeper cert ca` creates a CA")]
    Read(PathBuf, io::Error),
    #[error(transparent)]
    Credentials(io::Error),
    #[error(transparent)]
    Ca(issue::Error),
    #[error("cannot create the certificate: {0}")]
    Issue(issue::Error),
    #[error("cannot write {0}: {1}")]
    Write(PathBuf, io::Error),
}

/// Create a private CA, and issue TLS certificates for servers and clients
///
/// Each certificate is written to a new subdirectory of the current directory. Existing files are
/// never overwritten.
#[derive(Subcommand)]
pub(super) enum CertCommand {
    /// Create a certificate authority (CA) for your servers and clients to trust
    ///
    /// Anyone with the CA's key can issue certificates for any server or client. Do not store the
    /// key on your servers.
    Ca(Ca),
    /// Issue server certificates, each in its own directory
    #[command(after_help = "Examples:
  tollkeeper cert node limits.example.internal,10.0.0.1      for one server
  tollkeeper cert node --cluster shop 1=10.0.0.1 2=10.0.0.2 3=10.0.0.3")]
    Node(NodeArgs),
    /// Issue a client certificate
    Client(ClientArgs),
}

#[derive(Args)]
pub(super) struct Ca {
    #[command(flatten)]
    authority: Authority,
    /// Days until the CA expires, which invalidates all of its certificates
    #[arg(long, value_name = "N", default_value_t = 3650, value_parser = days_parser())]
    days: u32,
}

#[derive(Args)]
pub(super) struct NodeArgs {
    /// DNS names and IP addresses at which clients and peers reach the server. For a cluster node,
    /// prefix them with the node id
    #[arg(required = true, value_name = "[N=]HOST[,HOST]")]
    servers: Vec<ServerHosts>,
    /// Name of the cluster, if the servers are cluster nodes
    #[arg(long, value_name = "NAME")]
    cluster: Option<String>,
    #[command(flatten)]
    authority: Authority,
    #[command(flatten)]
    expiry: Expiry,
}

#[derive(Args)]
pub(super) struct ClientArgs {
    /// Name of the client: letters, digits and hyphens
    #[arg(value_parser = parse_client_name)]
    name: String,
    #[command(flatten)]
    authority: Authority,
    #[command(flatten)]
    expiry: Expiry,
}

#[derive(Args)]
struct Authority {
    /// Directory of the CA
    #[arg(long = "ca", value_name = "DIR", default_value = "ca")]
    directory: PathBuf,
}

#[derive(Args)]
struct Expiry {
    /// Days until the certificate expires
    #[arg(long, value_name = "N", default_value_t = 825, value_parser = days_parser())]
    days: u32,
}

/// One `[N=]HOST[,HOST]` argument.
#[derive(Clone, Debug)]
struct ServerHosts {
    /// The stable node id, or `None` for a standalone server.
    node: Option<u64>,
    hosts: Vec<String>,
}

fn days_parser() -> clap::builder::RangedI64ValueParser<u32> {
    clap::value_parser!(u32).range(1..=36_500)
}

impl FromStr for ServerHosts {
    type Err = CertError;

    fn from_str(text: &str) -> Result<Self, CertError> {
        let (node, hosts) = match text.split_once('=') {
            None => (None, text),
            Some((node, hosts)) => {
                let wrong = || CertError::NodeId(node.to_owned());
                let node = node.parse().ok().filter(|node| *node > 0).ok_or_else(wrong)?;
                (Some(node), hosts)
            }
        };

        let hosts: Vec<String> = hosts.split(',').map(str::to_owned).collect();
        if let Some(wrong) = hosts.iter().find(|host| !issue::is_valid_host(host)) {
            return Err(CertError::Host(wrong.clone()));
        }
        Ok(Self { node, hosts })
    }
}

fn parse_client_name(text: &str) -> Result<String, CertError> {
    let is_name = |character: char| character.is_ascii_alphanumeric() || character == '-';
    if (1..=63).contains(&text.len()) && text.chars().all(is_name) && issue::is_valid_host(text) {
        return Ok(text.to_owned());
    }
    Err(CertError::ClientName)
}

impl CertCommand {
    pub(super) fn run(self) -> ExitCode {
        let result = match self {
            Self::Ca(ca) => ca.create(),
            Self::Node(node) => node.create(),
            Self::Client(client) => client.create(),
        };
        match result {
            Ok(text) => succeed(&text),
            Err(error) => fail(&error.to_string()),
        }
    }
}

impl Ca {
    fn create(&self) -> Result<String, CertError> {
        let IssuedCertificate { certificate, key } =
            issue::generate_ca(validity(self.days)).map_err(CertError::Ca)?;
        let directory = &self.authority.directory;
        write_directory(directory, &[(CA, &certificate), (CA_KEY, &key)])?;
        Ok(format!(
            "created {0}/{CA} and {0}/{CA_KEY}; keep {CA_KEY} secret, and away from servers\n\
             next, create certificates for your servers:\n  \
             tollkeeper cert node HOST                                  one server\n  \
             tollkeeper cert node --cluster NAME 1=HOST 2=HOST 3=HOST   a cluster",
            directory.display()
        ))
    }
}

impl ServerHosts {
    fn directory(&self) -> String {
        self.node.map_or("node".to_owned(), |node| format!("node-{node}"))
    }
}

impl NodeArgs {
    /// Checks all servers up front, so that a bad argument leaves no partial output.
    fn validate(&self) -> Result<(), CertError> {
        for (index, server) in self.servers.iter().enumerate() {
            let is_duplicate = self.servers[..index].iter().any(|other| other.node == server.node);
            let reason = match server.node {
                node if node.is_some() != self.cluster.is_some() => CertError::IncompleteCluster,
                Some(node) if is_duplicate => CertError::DuplicateNode(node),
                None if is_duplicate => CertError::MultipleServers,
                _ if Path::new(&server.directory()).exists() => {
                    CertError::Exists(server.directory().into())
                }
                _ => continue,
            };
            return Err(reason);
        }
        Ok(())
    }

    fn create(&self) -> Result<String, CertError> {
        self.validate()?;

        let mut created = Vec::new();
        let mut text = String::new();
        for server in &self.servers {
            let ServerHosts { node, hosts } = server;
            let authority = self.authority.load()?;
            let mut names = hosts.clone();
            names.extend(
                DEFAULT_NAMES.map(str::to_owned).into_iter().filter(|name| !hosts.contains(name)),
            );
            let directory = server.directory();

            // The listen flags of `serve` accept only IP addresses.
            let address = hosts.iter().find_map(|host| host.parse().ok());
            let address = address.unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
            let mut flags = format!("--listen {}", SocketAddr::new(address, LISTEN.port()));
            if let Some(node) = node
                && let Some(cluster) = &self.cluster
            {
                names.extend(authority.ca.iter().map(|ca| peer_dns_name(ca, cluster, *node)));
                flags = format!(
                    "--cluster {cluster} --node-id {node} --data DIR {flags} --peer-listen {}",
                    SocketAddr::new(address, PEER_LISTEN.port())
                );
            }

            authority.issue(
                &CertificateSubject::Server(&names),
                self.expiry.days,
                directory.as_ref(),
            )?;
            text += &format!("  tollkeeper serve --tls {directory} {flags}\n");
            created.push(directory);
        }

        Ok(format!(
            "created {}, valid for {} days; copy each directory to its server, and run there:\n\
             {text}clients need certificates too: tollkeeper cert client NAME",
            created.join(", "),
            self.expiry.days
        ))
    }
}

impl ClientArgs {
    fn create(&self) -> Result<String, CertError> {
        let Self { name, authority, expiry } = self;
        authority.load()?.issue(&CertificateSubject::Client(name), expiry.days, name.as_ref())?;
        Ok(format!(
            "created {name}, valid for {} days; copy the directory to the client\n\
             `tollkeeper` commands use it with --tls {name}",
            expiry.days
        ))
    }
}

struct LoadedAuthority {
    /// The CA certificates, as DER.
    ca: Vec<Vec<u8>>,
    /// The CA certificate file, as PEM.
    certificate: String,
    key: String,
}

impl Authority {
    fn load(&self) -> Result<LoadedAuthority, CertError> {
        let directory = &self.directory;
        let read = |name: &str| {
            let path = directory.join(name);
            text_file::read(&path).map_err(|error| CertError::Read(path, error))
        };
        let key = read(CA_KEY)?;
        let certificate = read(CA)?;
        let ca = Credentials::read(directory).map_err(CertError::Credentials)?.ca;
        Ok(LoadedAuthority { ca: ca.iter().map(|ca| ca.to_vec()).collect(), certificate, key })
    }
}

impl LoadedAuthority {
    fn issue(
        &self,
        subject: &CertificateSubject<'_>,
        days: u32,
        directory: &Path,
    ) -> Result<(), CertError> {
        let issued = issue::generate_certificate(subject, validity(days), &self.key);
        let IssuedCertificate { certificate, key } = issued.map_err(CertError::Issue)?;
        write_directory(
            directory,
            &[(CERTIFICATE, &certificate), (KEY, &key), (CA, &self.certificate)],
        )
    }
}

fn validity(days: u32) -> Validity {
    Validity { now: Duration::from_nanos(wall_now().as_nanos()), days }
}

fn write_directory(directory: &Path, files: &[(&str, &String)]) -> Result<(), CertError> {
    create_files(directory, files).map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => CertError::Exists(directory.to_owned()),
        _ => CertError::Write(directory.to_owned(), error),
    })
}

/// Creates `directory` with these files, accessible only to its owner. Fails if the directory
/// exists.
fn create_files(directory: &Path, files: &[(&str, &String)]) -> io::Result<()> {
    DirBuilder::new().mode(0o700).create(directory)?;
    for (name, text) in files {
        let mode = if name.ends_with(".key") { 0o600 } else { 0o644 };
        let mut options = OpenOptions::new();
        let file = options.write(true).create_new(true).mode(mode).open(directory.join(name));
        file?.write_all(text.as_bytes())?;
    }
    Ok(())
}
