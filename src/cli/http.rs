//! The commands' blocking client for the admin API.

pub(super) mod addresses;
pub(super) mod discovery;
pub(super) mod retrying;
mod stream;

use std::error::Error;
use std::io;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use tollkeeper_protocol::client::text_file;
use ureq::http::HeaderValue;
use ureq::tls::{Certificate, ClientCert, PrivateKey, RootCerts, TlsConfig};

use crate::config::ADMIN;
use crate::frontends::http::report::ErrorResponse;
use crate::tls::{Credentials, KEY, explain, provider};

use super::connection::{TlsArgs, TokenArgs};
use super::text::duration;
use super::wrong_address::admin_address_hint;
use super::{fail, liveness, print_output};

use addresses::{AdminAddress, AdminAddresses};

/// How long a server may go without responding to either the request or a `liveness` probe.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a query may take even if every probe succeeds. Unlike a change, a query does little
/// work, and health checks wait for it.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);

/// A download is synced in increments of this size, because one long sync would stall a Raft log on
/// the same disk.
const SYNC_BYTES: u64 = 4 << 20;

/// Enough for thousands of limits.
const RESPONSE_BYTES_MAX: u64 = 8 << 20;

pub(super) const EXIT_NOT_FOUND: u8 = 1;

/// A parsed response, and its raw JSON for `--json`.
pub(super) type AdminResult<T> = Result<(T, String), AdminError>;

/// Flags for connecting to a server's admin API, and for the output format.
#[derive(Args, Clone)]
pub(super) struct AdminClient {
    /// Admin address of the server, as HOST:PORT or a URL. Given several nodes, separated by
    /// commas, the command uses the first that is ready, or the leader if it needs the leader
    #[arg(long, value_name = "ADDR", env = "TOLLKEEPER_ADMIN")]
    #[arg(default_value_t = AdminAddresses::single(ADMIN.to_string()))]
    pub(super) admin: AdminAddresses,
    #[command(flatten)]
    pub(super) tls: TlsArgs,
    #[command(flatten)]
    pub(super) token: TokenArgs,
    /// Print one JSON object instead of text
    #[arg(long)]
    pub(super) json: bool,
}

pub(super) enum AdminError {
    Unreachable(io::Error),
    /// Any other failure, such as an error response, a timeout or unreadable credentials.
    Refused(String),
}

impl AdminError {
    /// Prints the error and returns the exit code.
    pub(super) fn print(&self, node: &AdminClient) -> ExitCode {
        match self {
            Self::Unreachable(error) => super::fail_unreachable(&node.admin.to_string(), error),
            Self::Refused(message) => fail(&format!("{}: {message}", node.admin)),
        }
    }
}

impl AdminClient {
    /// Prints the response as formatted by `text`, or the error. With `--json`, prints the raw
    /// response, including any unknown fields.
    pub(super) fn show<T>(
        &self,
        answer: AdminResult<T>,
        text: impl FnOnce(T) -> String,
    ) -> ExitCode {
        self.show_with_exit_code(answer, |answer| (text(answer), 0))
    }

    /// Prints the response as `show` does, and returns the exit code from `text`. Calls `text` even
    /// with `--json`.
    pub(super) fn show_with_exit_code<T>(
        &self,
        answer: AdminResult<T>,
        text: impl FnOnce(T) -> (String, u8),
    ) -> ExitCode {
        match answer.map(|(answer, json)| (text(answer), json)) {
            Ok(((text, code), json)) => {
                print_output(if self.json { &json } else { &text });
                code.into()
            }
            Err(error) => error.print(self),
        }
    }

    pub(super) fn get<T: DeserializeOwned>(&self, path: &str) -> AdminResult<T> {
        parse(self.get_text(path)?)
    }

    pub(super) fn get_text(&self, path: &str) -> Result<String, AdminError> {
        let request = self.connect(IDLE_TIMEOUT)?.get(self.url(path));
        let request = self.authorize(request)?.config().timeout_global(Some(QUERY_TIMEOUT));
        read_body(request.build().call(), IDLE_TIMEOUT)
    }

    /// Streams the response body to `out`, and calls `sync` after every `SYNC_BYTES` and at the
    /// end.
    pub(super) fn download<W: io::Write>(
        &self,
        path: &str,
        mut out: W,
        sync: impl Fn(&mut W) -> io::Result<()>,
        timeout: Duration,
    ) -> Result<(), AdminError> {
        let request = self.connect(timeout)?.get(self.url(path));
        let answer = self.authorize(request)?.call();
        let mut answer = answer.map_err(|error| request_error(error, timeout))?;
        if !answer.status().is_success() {
            return read_body(Ok(answer), timeout).map(drop);
        }

        copy_with_syncs(answer.body_mut().as_reader(), &mut out, sync)
            .map_err(|error| AdminError::Refused(format!("the download stopped: {error}")))
    }

    pub(super) fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> AdminResult<T> {
        self.post_with_timeout(path, body, IDLE_TIMEOUT)
    }

    /// Posts `body` as JSON. `timeout` is an idle timeout, which each successful liveness probe
    /// resets. If only the leader accepts the request, sends it again to the leader.
    pub(super) fn post_with_timeout<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
        timeout: Duration,
    ) -> AdminResult<T> {
        let body = json!(body).to_string();
        let send = || {
            let request = self.connect(timeout)?.post(self.url(path));
            let request = request.header("content-type", "application/json");
            read_body(self.authorize(request)?.send(&body), timeout)
        };
        parse(match send() {
            Err(AdminError::Refused(refusal)) if discovery::is_from_follower(&refusal) => {
                self.select_leader(refusal)?;
                send()?
            }
            answer => answer?,
        })
    }

    /// Selects a node if there are several, and returns an agent for it.
    fn connect(&self, timeout: Duration) -> Result<ureq::Agent, AdminError> {
        self.check_schemes()?;
        self.select_node()?;
        self.agent(timeout)
    }

    /// Fails if a URL contradicts `--tls`, so that no request is sent with less protection than
    /// either asks for.
    fn check_schemes(&self) -> Result<(), AdminError> {
        let mut schemes = self.admin.all().iter().filter_map(|address| address.scheme);
        let advice = match schemes.find(|scheme| *scheme != self.scheme()) {
            None => return Ok(()),
            Some("https") => "an https URL needs `--tls DIR`, with the server's CA in DIR/ca.crt",
            Some(_) => {
                "an http URL contradicts --tls or TOLLKEEPER_TLS: write https, or unset both"
            }
        };
        Err(AdminError::Refused(advice.to_owned()))
    }

    fn authorize<B>(
        &self,
        request: ureq::RequestBuilder<B>,
    ) -> Result<ureq::RequestBuilder<B>, AdminError> {
        let token = self.token.read().map_err(|error| AdminError::Refused(error.to_string()))?;
        let Some(token) = token else { return Ok(request) };
        let value = HeaderValue::try_from(format!("Bearer {token}")).map_err(|_| {
            AdminError::Refused("the token file must contain only a token, on one line".to_owned())
        })?;
        Ok(request.header("authorization", value))
    }

    fn scheme(&self) -> &'static str {
        if self.tls.directory.is_some() { "https" } else { "http" }
    }

    fn url(&self, path: &str) -> String {
        self.url_at(self.admin.current(), path)
    }

    fn url_at(&self, address: &AdminAddress, path: &str) -> String {
        format!("{}://{}{path}", self.scheme(), address.host_and_port)
    }

    /// Builds an HTTP agent. It ignores proxy variables, because requests must reach the server
    /// directly.
    fn agent(&self, timeout: Duration) -> Result<ureq::Agent, AdminError> {
        let config = ureq::Agent::config_builder()
            .timeout_resolve(Some(timeout))
            .timeout_connect(Some(timeout))
            .timeout_send_request(Some(timeout))
            .timeout_send_body(Some(timeout))
            .proxy(None)
            .max_redirects(0)
            .http_status_as_error(false)
            .user_agent(concat!("tollkeeper/", env!("CARGO_PKG_VERSION")));

        let agent = |config| liveness::agent(config, timeout);
        let Some(directory) = &self.tls.directory else { return Ok(agent(config.build())) };
        let tls = tls_config(directory).map_err(|error| {
            AdminError::Refused(format!("--tls {}: {error}", directory.display()))
        })?;
        Ok(agent(config.tls_config(tls).build()))
    }
}

fn copy_with_syncs<W: io::Write>(
    mut body: impl io::Read,
    out: &mut W,
    sync: impl Fn(&mut W) -> io::Result<()>,
) -> io::Result<()> {
    while io::copy(&mut io::Read::take(&mut body, SYNC_BYTES), out)? > 0 {
        sync(out)?;
    }
    Ok(())
}

fn tls_config(directory: &Path) -> Result<TlsConfig, Box<dyn Error>> {
    let Credentials { ca, own: identity } = Credentials::read(directory)?;
    let owned = |der: &[u8]| Certificate::from_der(der).to_owned();
    let client_cert = match identity {
        None => None,
        Some((chain, _)) => {
            let key = PrivateKey::from_pem(text_file::read(directory.join(KEY))?.as_bytes())?;
            let chain: Vec<_> = chain.iter().map(|certificate| owned(certificate)).collect();
            Some(ClientCert::new_with_certs(&chain, key))
        }
    };

    let ca = RootCerts::from(ca.iter().map(|certificate| owned(certificate)));
    let tls = TlsConfig::builder().root_certs(ca).client_cert(client_cert);
    Ok(tls.unversioned_rustls_crypto_provider(provider()).build())
}

type Response = Result<ureq::http::Response<ureq::Body>, ureq::Error>;

fn read_body(answer: Response, timeout: Duration) -> Result<String, AdminError> {
    let request_error = |error| request_error(error, timeout);
    let mut answer = answer.map_err(request_error)?;
    let status = answer.status();
    let body = answer.body_mut().with_config().limit(RESPONSE_BYTES_MAX);
    let text = body.read_to_string().map_err(request_error)?;
    if status.is_success() {
        return Ok(text);
    }

    Err(AdminError::Refused(match serde_json::from_str(&text) {
        // A 404 response lists the port's paths, which identifies the port.
        Ok(ErrorResponse { error })
            if status == 404 && error.message.contains("/v1/authorize/{api}") =>
        {
            format!("this is the port for checks (--http); {}", admin_address_hint())
        }
        Ok(ErrorResponse { error }) if status == 401 => {
            format!("{}; commands read credentials from --token-file and --tls", error.message)
        }
        Ok(ErrorResponse { error }) => error.message,
        Err(_) => {
            format!("responded with {status}; is this the admin address of `tollkeeper serve`?")
        }
    }))
}

fn request_error(error: ureq::Error, timeout: Duration) -> AdminError {
    match error {
        ureq::Error::Io(error) => AdminError::Unreachable(explain(error)),
        ureq::Error::Rustls(error) => AdminError::Unreachable(explain(io::Error::other(error))),
        ureq::Error::ConnectionFailed => {
            AdminError::Unreachable(io::ErrorKind::ConnectionRefused.into())
        }
        ureq::Error::Timeout(_) => AdminError::Refused(format!(
            "no response within {}; if you requested a change, it may still be applied",
            duration(timeout.as_nanos() as u64)
        )),
        // Match on the message, because ureq does not export this error's type.
        ureq::Error::Protocol(cause) if cause.to_string().starts_with("http parse fail") => {
            AdminError::Refused(format!(
                "the response is not HTTP, so this may be the binary port, --resp or --rls; {}",
                admin_address_hint()
            ))
        }
        ureq::Error::Other(cause) => AdminError::Refused(cause.to_string()),
        other => AdminError::Refused(other.to_string()),
    }
}

fn parse<T: DeserializeOwned>(json: String) -> AdminResult<T> {
    let unreadable = |error| AdminError::Refused(format!("cannot read the response: {error}"));
    Ok((serde_json::from_str(&json).map_err(unreadable)?, json))
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;

    use super::*;

    fn client_of(listener: &TcpListener) -> AdminClient {
        let (tls, token) = Default::default();
        let admin = AdminAddresses::single(listener.local_addr().unwrap().to_string());
        AdminClient { admin, tls, token, json: false }
    }

    /// `snapshot now` failed after 20 s, although the server was at work. This server answers only
    /// after more probes than fit into the longest silence.
    #[test]
    fn a_command_waits_for_as_long_as_the_server_answers_probes() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let node = client_of(&listener);
        let server = std::thread::spawn(move || {
            let accept = |path| {
                let stream = listener.accept().unwrap().0;
                let head = BufReader::new(&stream).lines().map(Result::unwrap);
                let head: Vec<_> = head.take_while(|line| !line.is_empty()).collect();
                assert_eq!(head[0], format!("GET {path} HTTP/1.1"));
                stream
            };
            let answer = b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 1\r\n\r\n7";
            let mut slow = accept("/v1/x");
            (0..12).for_each(|_| accept("/livez").write_all(answer).unwrap());
            slow.write_all(answer).unwrap();
        });
        assert!(matches!(node.get::<u8>("/v1/x"), Ok((7, _))));
        server.join().unwrap();
    }

    /// Regression: the transport ignored the request's deadline for as long as probes succeeded.
    #[test]
    fn a_deadline_holds_although_the_server_answers_probes() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let node = client_of(&listener);
        std::thread::spawn(move || {
            let _unanswered = listener.accept();
            for mut probe in listener.incoming().flatten() {
                let head = BufReader::new(&probe).lines().map_while(Result::ok);
                head.take_while(|line| !line.is_empty()).for_each(drop);
                let answer = b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";
                let _ = probe.write_all(answer);
            }
        });
        let Ok(agent) = node.agent(IDLE_TIMEOUT) else { panic!("no agent") };
        let request = agent.get(node.url("/v1/x")).config();
        let error =
            request.timeout_global(Some(Duration::from_secs(2))).build().call().unwrap_err();
        assert!(matches!(error, ureq::Error::Other(_) | ureq::Error::Timeout(_)), "{error}");
    }

    /// Once, a server that was busy with a change was called unreachable. Operators looked for a
    /// fault in the network, or made the change again.
    #[test]
    fn a_server_that_does_not_answer_in_time_is_not_called_unreachable() {
        // Connections wait in the listener's queue, and nobody reads them.
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let node = client_of(&listener);
        let answer = node.post_with_timeout::<()>("/v1/x", &(), Duration::from_millis(50));
        let Err(AdminError::Refused(reason)) = answer else { panic!("it is called unreachable") };
        assert_eq!(
            reason,
            "no response within 50 ms; if you requested a change, it may still be applied"
        );
    }
}
