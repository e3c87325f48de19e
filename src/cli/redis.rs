//! `tollkeeper redis import`: copies live keys from Redis or Valkey to Tollkeeper's Redis port.

mod report;

use std::io::{self, IsTerminal};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use clap::{Args, Subcommand};
use indicatif::{ProgressBar, ProgressStyle};
use tollkeeper_protocol::client::text_file;
use tollkeeper_protocol::client::tls::{ClientConfig, Credentials};

use crate::redis_import::{
    Address, Copier, CopyMode, CopyOptions, Dialer, Endpoint, Error, KeyTally, REDIS_PORT, Server,
    Target, source,
};
use crate::tls::blocking::config_with_system_roots;

use super::connection::{TlsArgs, TokenArgs};
use super::text::pluralize;
use super::{CommandResult, fail, fail_with, print_note, print_output};

const EXIT_INCOMPLETE: u8 = 1;

/// Import rate-limiter keys from Redis
#[derive(Subcommand)]
pub(super) enum RedisCommand {
    /// Copy live keys and their TTLs from Redis or Valkey
    ///
    /// Rate limiters keep their state, such as monthly quota usage, across the migration. The
    /// source is only read, and can stay in use. Updates made after a key is copied are missed, so
    /// run the command again just before you switch your applications over. Keys that already exist
    /// on the target are replaced. All shards are discovered from any Redis Cluster node, and the
    /// master from a Sentinel.
    ///
    /// Exits 0 if everything was copied, 1 if keys or shards were missed, and 2 on an error.
    #[command(after_help = "Examples:
  tollkeeper redis import 10.0.0.5:6379 --to 127.0.0.1:6380 --dry-run
  tollkeeper redis import redis://10.0.0.5/2 --to 127.0.0.1:6380 --pattern 'ratelimit:*'
  tollkeeper redis import redis+sentinel://10.0.0.5,10.0.0.6 --master main --to 127.0.0.1:6380")]
    Import(Import),
}

#[derive(Args)]
pub(super) struct Import {
    /// Source server, Sentinel or cluster node: HOST[:PORT], or your client's URL, such as
    /// redis://[USER:PASSWORD@]HOST[:PORT][/DATABASE]. Without a database, all databases are
    /// copied. The password can also be set in the environment variable REDISCLI_AUTH
    #[arg(value_name = "ADDRESS")]
    address: String,
    /// Connect to the source over TLS, with ca.crt and an optional client certificate from this
    /// directory. Without this flag, rediss:// trusts the system's CAs
    #[arg(long, value_name = "DIR")]
    from_tls: Option<PathBuf>,
    /// Name of the master, if the Sentinel monitors several
    #[arg(long, value_name = "NAME")]
    master: Option<String>,
    /// File with the Sentinel's password, if it differs from the master's
    #[arg(long, value_name = "FILE")]
    sentinel_password_file: Option<PathBuf>,
    /// Copy only the keys stored on this node, and skip the cluster's other shards
    #[arg(long)]
    only_this_node: bool,
    /// Address of the target Tollkeeper server's Redis port (`serve --resp`)
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:6379", env = "TOLLKEEPER_RESP")]
    to: String,
    /// Copy only keys that match this pattern, as in Redis's SCAN
    #[arg(long, visible_alias = "match", value_name = "GLOB", default_value = "*")]
    pattern: String,
    /// Show what would be copied, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Skip keys that already exist on the target
    #[arg(long)]
    keep_existing: bool,
    #[command(flatten)]
    tls: TlsArgs,
    #[command(flatten)]
    token: TokenArgs,
    /// Print one JSON object instead of text
    #[arg(long)]
    json: bool,
}

impl RedisCommand {
    pub(super) fn run(self) -> CommandResult {
        let Self::Import(import) = self;
        let (mut copier, server) = import.connect().map_err(fail_with)?;

        let copied = if import.only_this_node {
            source::copy_local_keys(&mut copier, server)
        } else {
            source::copy_all(&mut copier, server)
        };
        copier.bar.finish_and_clear();

        match copied {
            Ok(()) => Ok(import.report(&copier.tally)),
            Err(error) => Err(import.report_abort(copier.tally, &error)),
        }
    }
}

impl Import {
    /// Connects to the source and the target. Returns the copier and the first source server.
    fn connect(&self) -> Result<(Copier, Server), Error> {
        let address = self.read_address()?;
        let to = Endpoint::parse(&self.to, REDIS_PORT)
            .map_err(|_| Error::Flag("--to must be HOST:PORT".to_owned()))?;

        let password = std::env::var("REDISCLI_AUTH").ok().map(String::into_bytes);
        let mut dialer = Dialer::new(&address, self.source_tls(&address)?, password);
        let server = source::open(&address, &mut dialer)?;

        let tls = self.tls.config().map_err(|error| Error::Flag(error.to_string()))?;
        let token = self.token.read().map_err(|error| Error::Flag(error.to_string()))?;
        let target = Target::connect(&to, tls, token.as_deref())?;

        let options = CopyOptions {
            database: address.database,
            pattern: self.pattern.clone(),
            mode: self.mode(),
            keeps_existing: self.keep_existing,
        };
        let bar = self.progress_bar();
        let bar_message = |keys| pluralize(keys, "key");
        let tally = KeyTally::default();
        Ok((Copier { options, dialer, target, tally, bar, bar_message }, server))
    }

    fn mode(&self) -> CopyMode {
        if self.dry_run { CopyMode::DryRun } else { CopyMode::Write }
    }

    /// Parses the address, and adds the settings from the Sentinel flags.
    fn read_address(&self) -> Result<Address, Error> {
        let mut address = Address::parse(&self.address)?;
        if let Some(name) = &self.master {
            address.set_master(name.clone())?;
        }
        if let Some(file) = &self.sentinel_password_file {
            let text = text_file::read(file)
                .map_err(|error| Error::Flag(format!("cannot read {}: {error}", file.display())))?;
            address.sentinel_login.password = Some(text.trim_end_matches(['\r', '\n']).into());
        }
        Ok(address)
    }

    /// Returns the TLS configuration for the source, or `None` for plaintext.
    fn source_tls(&self, address: &Address) -> Result<Option<Arc<ClientConfig>>, Error> {
        if let Some(directory) = &self.from_tls {
            let config = Credentials::read(directory)
                .and_then(|credentials| credentials.client_config())
                .map_err(|error| {
                    Error::Flag(format!("--from-tls {}: {error}", directory.display()))
                })?;
            return Ok(Some(Arc::new(config)));
        }
        if let Some(option) = &address.tls_file_option {
            return Err(Error::Flag(format!(
                "the address has the option `{option}`, which is not supported; put the \
                 certificates in a directory as ca.crt, tls.crt and tls.key, and pass it with \
                 --from-tls"
            )));
        }
        let config = address.has_tls.then(config_with_system_roots).transpose();
        config.map_err(|error| Error::Flag(format!("cannot use the system's CAs: {error}")))
    }

    fn progress_bar(&self) -> ProgressBar {
        if self.json || !io::stderr().is_terminal() {
            return ProgressBar::hidden();
        }
        let style = ProgressStyle::with_template("{bar:40} {percent}% · {msg}");
        ProgressBar::new(0).with_style(style.unwrap_or(ProgressStyle::default_bar()))
    }

    fn report(&self, tally: &KeyTally) -> ExitCode {
        self.print(tally);
        warn(tally);
        if tally.is_complete() { ExitCode::SUCCESS } else { ExitCode::from(EXIT_INCOMPLETE) }
    }

    /// Reports an import that `error` ended early, along with its progress so far.
    fn report_abort(&self, mut tally: KeyTally, error: &Error) -> ExitCode {
        warn(&tally);
        if tally.found() > 0 {
            tally.unscanned.insert(error.to_string());
            self.print(&tally);
        }
        if tally.copied == 0 || self.dry_run {
            return fail(&error.to_string());
        }
        let copied = pluralize(tally.copied, "key");
        fail(&format!("{error}; {copied} copied so far, and {}", self.effect_of_rerun()))
    }

    fn effect_of_rerun(&self) -> &'static str {
        if self.keep_existing {
            "rerunning the command copies only the keys that the target lacks"
        } else {
            "rerunning the command copies all keys again"
        }
    }

    fn print(&self, tally: &KeyTally) {
        let format = if self.json { report::json } else { report::text };
        print_output(&format(tally, self.mode()));
    }
}

fn warn(tally: &KeyTally) {
    for line in report::warnings(tally) {
        print_note(&line);
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Arguments {
        #[command(flatten)]
        import: Import,
    }

    /// Regression: the advice promised to copy all keys again, even with `--keep-existing`.
    #[test]
    fn the_advice_after_an_abort_depends_on_keep_existing() {
        let advice = |words: &str| Arguments::parse_from(words.split(' ')).import.effect_of_rerun();
        assert!(advice("import source").ends_with("all keys again"));
        assert!(advice("import source --keep-existing").ends_with("that the target lacks"));
    }
}
