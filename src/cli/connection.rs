//! The connection setup and errors of the commands that use the binary protocol, and the TLS and
//! token flags of all commands that call a server.

use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::{Arc, Once, OnceLock};
use std::time::Duration;

use clap::Args;
use tollkeeper_protocol::client::tls::{ClientConfig, Credentials};
use tollkeeper_protocol::client::{Client, ClientError, OnUnavailable, Options, text_file};
use tollkeeper_protocol::status::Code;

use super::argument_error::ArgumentError;
use super::wrong_address::{OtherProtocol, unreachable_server};
use super::{fail, warn};

/// How long to wait for a response. This is longer than a gateway's deadline, because a person
/// would rather wait than retry.
const DEADLINE: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
pub(super) enum CredentialsError {
    #[error("--tls {0}: {1}")]
    Tls(PathBuf, io::Error),
    #[error("cannot read token {0}: {1}")]
    Token(PathBuf, io::Error),
}

/// Flags for connecting to a server over the binary protocol.
#[derive(Args, Clone, Default)]
pub(super) struct ServerArgs {
    /// Address of the server's binary protocol: HOST:PORT or unix:/PATH
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:7440", env = "TOLLKEEPER_SERVER")]
    server: String,
    #[command(flatten)]
    tls: TlsArgs,
    #[command(flatten)]
    token: TokenArgs,
}

/// The flag that enables TLS.
#[derive(Args, Clone, Default)]
pub(super) struct TlsArgs {
    /// Connect over TLS, using the certificates in this directory (created by `tollkeeper cert
    /// client`)
    #[arg(long = "tls", value_name = "DIR", env = "TOLLKEEPER_TLS")]
    pub(super) directory: Option<PathBuf>,
}

impl TlsArgs {
    /// Loads the TLS configuration, or returns `None` without `--tls`.
    pub(super) fn config(&self) -> Result<Option<Arc<ClientConfig>>, CredentialsError> {
        let Some(directory) = &self.directory else { return Ok(None) };
        let config = Credentials::read(directory).and_then(|found| found.client_config());
        config
            .map(|config| Some(Arc::new(config)))
            .map_err(|error| CredentialsError::Tls(directory.clone(), error))
    }
}

/// The flag for the token that authenticates the client.
#[derive(Args, Clone, Default)]
pub(super) struct TokenArgs {
    /// File containing a principal's token, if the server requires one (created by `tollkeeper
    /// principal add`)
    #[arg(long = "token-file", value_name = "FILE", env = "TOLLKEEPER_TOKEN_FILE")]
    file: Option<PathBuf>,
    /// The token from a pipe, which can be read only once.
    #[arg(skip)]
    piped: OnceLock<String>,
}

impl TokenArgs {
    /// Reads the token, or returns `None` if no file is configured.
    pub(super) fn read(&self) -> Result<Option<String>, CredentialsError> {
        if let Some(token) = self.piped.get() {
            return Ok(Some(token.clone()));
        }
        let Some(file) = self.file.clone() else { return Ok(None) };
        let is_pipe = !file.is_file();
        let token = match text_file::read(&file) {
            Ok(text) => text.trim().to_owned(),
            Err(error) => return Err(CredentialsError::Token(file, error)),
        };
        warn_if_malformed(&token, &file);
        Ok(Some(if is_pipe { self.piped.get_or_init(|| token).clone() } else { token }))
    }
}

/// Warns once about a token that cannot be valid. This is not an error, because the request may
/// need no token.
fn warn_if_malformed(token: &str, file: &Path) {
    static WARNED: Once = Once::new();
    let problem = match token.lines().count() {
        0 => "is empty",
        1 => return,
        _ => "has more than one line",
    };
    WARNED.call_once(|| warn(&format!("the token file {} {problem}", file.display())));
}

pub(super) enum CommandError {
    BadArgument(ArgumentError),
    Credentials(CredentialsError),
    /// The address speaks another protocol.
    WrongPort {
        server: String,
        found: OtherProtocol,
    },
    Client(ClientError),
}

impl From<ClientError> for CommandError {
    fn from(error: ClientError) -> Self {
        Self::Client(error)
    }
}

impl CommandError {
    fn print(&self) -> ExitCode {
        match self {
            Self::BadArgument(error) => fail(&error.to_string()),
            Self::Credentials(error) => fail(&error.to_string()),
            Self::Client(ClientError::Unreachable { addr, source }) => {
                unreachable_server(addr, source)
            }
            Self::WrongPort { server, found } => found.print(server),
            Self::Client(error) => {
                fail(&super::text::printable(&format!("{error}{}", hint(error))))
            }
        }
    }
}

/// Returns a hint to append to an error about an unknown name. The binary protocol cannot list the
/// valid names.
fn hint(error: &ClientError) -> &'static str {
    let ClientError::Refused(error) = error else { return "" };
    match error.code {
        Code::UnknownApi => "; `tollkeeper policy show --running` shows its APIs",
        Code::UnknownClass => "; give a class, or a method and path such as \"GET /items\"",
        _ => "",
    }
}

/// Runs `command` on a single-threaded runtime, and prints its error, if any.
pub(super) fn block_on(command: impl Future<Output = Result<ExitCode, CommandError>>) -> ExitCode {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = match runtime {
        Ok(runtime) => runtime,
        Err(error) => return fail(&format!("event loop: {error}")),
    };
    runtime.block_on(command).unwrap_or_else(|error| error.print())
}

impl ServerArgs {
    /// Connects to the server. The client reports errors instead of applying `when_unavailable`.
    pub(super) async fn connect(&self) -> Result<Client, CommandError> {
        let options = Options {
            client: concat!("tollkeeper-cli/", env!("CARGO_PKG_VERSION")).into(),
            deadline: DEADLINE,
            on_unavailable: OnUnavailable::Report,
            tls: self.tls.config().map_err(CommandError::Credentials)?,
            token: self.token.read().map_err(CommandError::Credentials)?,
            ..Options::default()
        };
        Client::connect(&*self.server, options).await.map_err(|error| match error {
            // If the first field of the response is invalid, the port speaks another protocol.
            ClientError::BadAnswer(error) if error.offset == 0 => CommandError::WrongPort {
                server: self.server.clone(),
                found: OtherProtocol::from_length(error.found),
            },
            other => other.into(),
        })
    }
}
