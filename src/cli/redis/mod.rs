//! `tollkeeper redis import`: moves the keys of limiters from Redis to a server.

mod client;
mod copy;

use std::io::{self, IsTerminal};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Subcommand};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use serde_json::json;

use crate::tls::blocking::trusting_the_system;

use super::connection::{TlsArgs, TokenArgs};
use super::text::count;
use super::{fail, print_lines, succeed};

use client::{Client, Reply};
use copy::{Copier, Tally};

/// How many keys one `SCAN` looks at.
const SCAN_COUNT: u64 = 200;

/// Exit code if some keys were not copied.
const INCOMPLETE: u8 = 1;

/// Works with the keys of limiters that were written for Redis.
#[derive(Args)]
pub(super) struct RedisCommand {
    #[command(subcommand)]
    action: RedisAction,
}

#[derive(Subcommand)]
enum RedisAction {
    /// Copy the live keys of a Redis server, with their expiry
    ///
    /// Limiters then go on where they were, so a move keeps monthly quotas. Redis is only read, and may
    /// stay in use. What it counts after a key was copied is missing, so run the command again just before
    /// you switch your applications over. A key that the server has already is replaced. Of a Redis
    /// Cluster, import each master. Exits 0, 1 if some keys could not be copied, and 2 on an error.
    #[command(after_help = "Examples:
  tollkeeper redis import 10.0.0.5:6379 --to 127.0.0.1:6380 --dry-run
  tollkeeper redis import redis://10.0.0.5/2 --to 127.0.0.1:6380 --pattern 'ratelimit:*'")]
    Import(Import),
}

#[derive(Args)]
struct Import {
    /// The Redis server: HOST[:PORT], or redis://[USER:PASSWORD@]HOST[:PORT][/DATABASE]. Without a
    /// database, all are copied. The password may also be in the variable REDISCLI_AUTH
    #[arg(value_name = "ADDRESS")]
    address: String,
    /// Speak TLS with Redis, with the certificates in this directory: ca.crt, and perhaps a client's.
    /// Without it, rediss:// trusts the system's CAs
    #[arg(long, value_name = "DIR")]
    from_tls: Option<PathBuf>,
    /// Address of the server's port for Redis clients, as in `serve --resp`
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:6379", env = "TOLLKEEPER_RESP")]
    to: String,
    /// Copy only the keys that match, as in Redis' SCAN
    #[arg(long, visible_alias = "match", value_name = "GLOB", default_value = "*")]
    pattern: String,
    /// Say what would be copied, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Leave the keys alone that the server has already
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

/// The parts of an address of Redis.
#[derive(Debug, PartialEq, Eq)]
struct Address {
    host: String,
    /// A password, or a user and a password.
    credentials: Vec<Vec<u8>>,
    database: Option<String>,
}

impl Address {
    fn parse(text: &str) -> Self {
        let text = ["redis://", "rediss://"]
            .iter()
            .find_map(|scheme| text.strip_prefix(scheme))
            .unwrap_or(text);
        let (credentials, text) = text.rsplit_once('@').unwrap_or(("", text));
        let (host, database) = text.split_once('/').unwrap_or((text, ""));
        let has_port = host.rsplit_once(':').is_some_and(|(_, port)| !port.ends_with(']'));
        let credentials = credentials.splitn(2, ':').filter(|part| !part.is_empty());
        Self {
            host: if has_port { host.to_owned() } else { format!("{host}:6379") },
            credentials: credentials
                .map(|part| percent_encoding::percent_decode_str(part).collect())
                .collect(),
            database: Some(database.to_owned()).filter(|number| !number.is_empty()),
        }
    }
}

impl RedisCommand {
    pub(super) fn run(self) -> ExitCode {
        let RedisAction::Import(import) = self.action;
        let mut copier = match import.connect() {
            Ok(copier) => copier,
            Err(error) => return fail(&error.to_string()),
        };
        match import.copy_all(&mut copier) {
            Ok(()) => import.report(&copier.tally),
            Err(error) if copier.tally.copied == 0 || import.dry_run => fail(&error.to_string()),
            Err(error) => fail(&format!(
                "{error}; {} copied so far, and the same command copies all again",
                count(copier.tally.copied, "key")
            )),
        }
    }
}

impl Import {
    fn connect(&self) -> io::Result<Copier> {
        let Address { host, mut credentials, .. } = Address::parse(&self.address);
        if credentials.is_empty() {
            credentials.extend(std::env::var("REDISCLI_AUTH").map(String::into_bytes));
        }
        let from_tls = match &self.from_tls {
            None if self.address.starts_with("rediss://") => Some(trusting_the_system()?),
            directory => {
                TlsArgs { directory: directory.clone() }.config().map_err(io::Error::other)?
            }
        };
        let mut from = Client::connect(&host, from_tls)?;
        if !credentials.is_empty() {
            from.call(
                &[&b"AUTH"[..]]
                    .into_iter()
                    .chain(credentials.iter().map(Vec::as_slice))
                    .collect::<Vec<_>>(),
            )?;
        }
        let mut to = Client::connect(&self.to, self.tls.config().map_err(io::Error::other)?)?;
        if let Some(token) = self.token.read().map_err(io::Error::other)? {
            to.call(&[b"AUTH", token.as_bytes()])?;
        }
        // Above all it must not be the Redis itself, which often has the default address.
        if !text_of(&to.call(&[b"INFO"])?).contains("server_name:tollkeeper") {
            return Err(
                to.failure("this is no Tollkeeper; give its port for Redis clients with --to")
            );
        }
        Ok(Copier {
            from,
            to,
            is_dry_run: self.dry_run,
            keeps_existing: self.keep_existing,
            tally: Tally::default(),
        })
    }

    fn copy_all(&self, copier: &mut Copier) -> io::Result<()> {
        let info = text_of(&copier.from.call(&[b"INFO"])?);
        if info.contains("redis_mode:cluster") {
            let warning =
                "warning: this is one node of a Redis Cluster: import the other masters too";
            let _ = print_lines(&mut io::stderr().lock(), warning);
        }
        let only = Address::parse(&self.address).database;
        let databases = info.lines().filter_map(|line| {
            let (number, rest) = line.strip_prefix("db")?.split_once(":keys=")?;
            Some((number, rest.split(',').next()?.parse::<u64>().ok()?))
        });
        let databases: Vec<_> = databases
            .filter(|(number, _)| only.as_ref().is_none_or(|only| only == number))
            .collect();
        let bar = self.progress_bar(databases.iter().map(|(_, keys)| keys).sum());
        for (number, _) in databases {
            // A Redis Cluster refuses the command, and has only database 0, which comes first.
            if number != "0" {
                copier.from.call(&[b"SELECT", number.as_bytes()])?;
                copier.to.call(&[b"SELECT", number.as_bytes()])?;
            }
            let mut cursor = b"0".to_vec();
            loop {
                let page = copier.from.call(&[
                    b"SCAN",
                    &cursor,
                    b"MATCH",
                    self.pattern.as_bytes(),
                    b"COUNT",
                    SCAN_COUNT.to_string().as_bytes(),
                ])?;
                let [next, names @ ..] = &page.texts()[..] else {
                    return Err(copier.from.failure("its reply to SCAN is empty"));
                };
                copier.copy(names)?;
                // With a pattern, Redis does not say how many keys it has looked at.
                bar.inc(if self.pattern == "*" { names.len() as u64 } else { SCAN_COUNT });
                bar.set_message(count(copier.tally.copied, "key"));
                cursor = next.to_vec();
                if cursor == b"0" {
                    break;
                }
            }
        }
        Ok(())
    }

    fn progress_bar(&self, keys: u64) -> ProgressBar {
        if self.json || !io::stderr().is_terminal() {
            return ProgressBar::hidden();
        }
        let style = ProgressStyle::with_template("{bar:40} {percent}% · {msg}");
        let bar = ProgressBar::new(keys).with_style(style.unwrap_or(ProgressStyle::default_bar()));
        bar.with_finish(ProgressFinish::AndClear)
    }

    fn report(&self, tally: &Tally) -> ExitCode {
        let Tally { copied, replaced, kept, gone, failed, failures } = tally;
        let mut text = format!(
            "{} {}",
            if self.dry_run { "would copy" } else { "copied" },
            count(*copied, "key")
        );
        let others = [
            (replaced, "in place of the server's"),
            (kept, "kept"),
            (gone, "expired meanwhile"),
            (failed, "not copied"),
        ];
        for (keys, what) in others.into_iter().filter(|(keys, _)| **keys > 0) {
            text.push_str(&format!(" · {keys} {what}"));
        }
        text.extend(failures.iter().map(|failure| format!("\n  {failure}")));
        let object = json!({
            "dry_run": self.dry_run, "copied": copied, "replaced": replaced, "kept": kept, "gone": gone,
            "failed": failed, "failures": failures,
        });
        let done = succeed(&if self.json { object.to_string() } else { text });
        if *failed > 0 { ExitCode::from(INCOMPLETE) } else { done }
    }
}

fn text_of(reply: &Reply) -> String {
    String::from_utf8_lossy(&reply.texts().concat()).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_read_as_people_write_them() {
        for (text, host, credentials, database) in [
            ("cache", "cache:6379", &[][..], None),
            ("[::1]", "[::1]:6379", &[], None),
            ("redis://:a%40b@cache:7000/", "cache:7000", &["a@b"], None),
            ("rediss://me:a:b@c@[::1]:7000/3", "[::1]:7000", &["me", "a:b@c"], Some("3")),
        ] {
            let credentials = credentials.iter().map(|part| part.as_bytes().to_vec()).collect();
            let expected =
                Address { host: host.into(), credentials, database: database.map(Into::into) };
            assert_eq!(Address::parse(text), expected);
        }
    }
}
