//! Commands that the frontend answers itself: those that client libraries send on connecting, and
//! those for inspecting a server. None of them charges a limit.

use std::sync::Arc;

use tollkeeper_engine::store::DATABASES;
use tollkeeper_engine::time::SECOND;
use tollkeeper_policy::Principals;
use tollkeeper_redis::commands::{self, Command, KeyAccess};
use tollkeeper_service::{Service, TokenValidity, UnservedCause};

use super::catalog::{self, CatalogEntry};
use super::error::{CommandError, QUOTED_ARGUMENTS_MAX};
use super::info::{info, write_hello};
use super::parse::Arguments;
use super::queue::ReplyQueue;
use super::reply::{self, Version, excerpt};
use super::session::{NextAction, Session};
use super::{topology, transaction};

/// The maximum length of a client name.
const NAME_BYTES_MAX: usize = 128;

/// The frontend's commands other than those in [`transaction::COMMANDS`] and [`commands::all`]. A
/// transaction cannot queue them.
pub(super) const COMMANDS: [&str; 24] = [
    "auth",
    "cl.throttle",
    "client",
    "cluster",
    "command",
    "config",
    "hello",
    "info",
    "quit",
    "readonly",
    "readwrite",
    "reset",
    "role",
    "sentinel",
    "toll.cancel",
    "toll.check",
    "toll.peek",
    "toll.prolong",
    "toll.release",
    "toll.renew",
    "toll.report",
    "toll.reserve",
    "toll.settle",
    "wait",
];

/// The user that is implied if a client sends only a password.
const DEFAULT_USER: &[u8] = b"default";

/// The channel on which StackExchange.Redis listens for a new master. It may have a prefix.
const CONFIG_CHANNEL: &[u8] = b"__Booksleeve_MasterChanged";

const WRONG_PASSWORD: &str = "WRONGPASS invalid username-password pair or user is disabled.";

impl Session {
    /// Runs a built-in command, or replies that the command is unknown. `name` is in upper case.
    pub(super) fn run_builtin(
        &mut self,
        name: &[u8],
        service: &Service,
        arguments: Arguments<'_>,
        principals: &Arc<Principals>,
        queue: &mut ReplyQueue,
    ) -> NextAction {
        let count = arguments.len();
        match name {
            b"PING" if count == 1 => queue.push_encoded(|out| reply::simple(out, "PONG")),
            b"PING" | b"ECHO" if count == 2 => {
                queue.push_encoded(|out| reply::bulk(out, arguments.get(1)))
            }
            b"HELLO" => self.hello(arguments, principals, queue),
            b"AUTH" if count == 2 || count == 3 => self.auth(arguments, principals, queue),
            b"SELECT" if count == 2 => match parse_database(arguments) {
                Ok(database) => {
                    self.database = database;
                    push_ok(queue);
                }
                Err(message) => queue.push_error(message),
            },
            b"UNWATCH" if count == 1 => {
                self.transaction.unwatch();
                push_ok(queue);
            }
            b"WAIT" if count == 3 => queue.push_wait(service, arguments),
            b"CLIENT" if count >= 2 => self.client(arguments, queue),
            b"COMMAND" => self.command(arguments, queue),
            b"CONFIG" if count >= 2 => self.config(arguments, queue),
            b"INFO" => {
                let text = info(service);
                queue.push_encoded(|out| reply::bulk(out, text.as_bytes()));
            }
            b"TIME" if count == 1 => {
                let nanos = service.now().utc.as_nanos();
                queue.push_encoded(|out| {
                    reply::array(out, 2);
                    reply::bulk(out, (nanos / SECOND).to_string().as_bytes());
                    reply::bulk(out, (nanos % SECOND / 1000).to_string().as_bytes());
                });
            }
            b"CLUSTER" | b"SENTINEL" | b"ROLE" => {
                topology::run(name, service, arguments, self, queue)
            }
            b"READONLY" | b"READWRITE" if count == 1 => push_ok(queue),
            b"RESET" if count == 1 => {
                self.reset();
                queue.push_encoded(|out| reply::simple(out, "RESET"));
            }
            b"QUIT" => {
                push_ok(queue);
                return NextAction::Close;
            }
            b"PING" | b"ECHO" | b"AUTH" | b"SELECT" | b"CLIENT" | b"CONFIG" | b"TIME"
            | b"READONLY" | b"RESET" | b"UNWATCH" | b"WAIT" => {
                queue.push_command_error(&CommandError::argument_count(arguments))
            }
            _ => queue.push_command_error(&self.unknown_command(arguments)),
        }
        NextAction::Continue
    }

    /// Reports an unknown command to the operator, and returns the error for the client.
    pub(super) fn unknown_command(&self, arguments: Arguments<'_>) -> CommandError {
        let name = excerpt(arguments.get(0));
        if !is_optional(arguments) {
            let detail = format_args!("the command `{}` is unknown", name.to_ascii_uppercase());
            self.client.reporter.report(UnservedCause::UnknownCommand, &detail);
        }

        CommandError::Unknown {
            name,
            arguments: arguments.iter_from(1).take(QUOTED_ARGUMENTS_MAX).map(excerpt).collect(),
            family: commands::unsupported_family(arguments.get(0)),
        }
    }

    fn hello(
        &mut self,
        arguments: Arguments<'_>,
        principals: &Arc<Principals>,
        queue: &mut ReplyQueue,
    ) {
        let mut version = self.version;
        if arguments.len() > 1 {
            version = match arguments.get(1) {
                b"2" => Version::Resp2,
                b"3" => Version::Resp3,
                other if is_number(other) => {
                    return queue.push_error("NOPROTO unsupported protocol version");
                }
                _ => {
                    let message = "ERR Protocol version is not an integer or out of range";
                    return queue.push_error(message);
                }
            };
        }

        let mut at = 2;
        let mut name = None;
        while at < arguments.len() {
            let option = arguments.get(at);
            let rest = arguments.len() - at - 1;
            if option.eq_ignore_ascii_case(b"AUTH") && rest >= 2 {
                let user = arguments.get(at + 1);
                let token = arguments.get(at + 2);
                if !self.authenticate(user, token, principals, queue) {
                    return;
                }
                at += 3;
            } else if option.eq_ignore_ascii_case(b"SETNAME") && rest >= 1 {
                name = Some(arguments.get(at + 1));
                at += 2;
            } else {
                let option = excerpt(option);
                return queue.push_error(&format!("ERR Syntax error in HELLO option '{option}'"));
            }
        }
        if !self.client.access(principals).is_known() {
            let message = "NOAUTH HELLO must be called with the client already authenticated, \
                           otherwise the HELLO <proto> AUTH <user> <pass> option can be used to \
                           authenticate the client and select the RESP protocol version at the \
                           same time";
            return queue.push_error(message);
        }
        if let Some(name) = name
            && let Err(message) = self.set_name(name)
        {
            return queue.push_error(message);
        }

        self.version = version;
        let id = i64::try_from(self.id).unwrap_or(i64::MAX);
        queue.push_encoded(|out| write_hello(out, version, id));
    }

    fn auth(
        &mut self,
        arguments: Arguments<'_>,
        principals: &Arc<Principals>,
        queue: &mut ReplyQueue,
    ) {
        let (user, token) = match arguments.len() {
            2 if !self.client.port_has_tokens(principals) => {
                let message = "ERR AUTH <password> called without any password configured for the \
                               default user. Are you sure your configuration is correct?";
                return queue.push_error(message);
            }
            2 => (DEFAULT_USER, arguments.get(1)),
            _ => (arguments.get(1), arguments.get(2)),
        };
        if self.authenticate(user, token, principals, queue) {
            push_ok(queue);
        }
    }

    /// Authenticates with `token`. `user` must be `default` or the name of the token's principal.
    /// On failure, queues an error and returns false.
    fn authenticate(
        &mut self,
        user: &[u8],
        token: &[u8],
        principals: &Arc<Principals>,
        queue: &mut ReplyQueue,
    ) -> bool {
        if self.client.authenticate_token(token, principals) {
            if user == DEFAULT_USER || user == self.client.access(principals).name.as_bytes() {
                queue.token = Some(TokenValidity::Valid);
                return true;
            }
            self.client.clear_token();
        }

        queue.token = Some(TokenValidity::Invalid);
        self.client.reporter.report(UnservedCause::NotAllowed, &"a client has a wrong password");
        queue.push_error(WRONG_PASSWORD);
        false
    }

    fn set_name(&mut self, name: &[u8]) -> Result<(), &'static str> {
        if !name.iter().all(u8::is_ascii_graphic) {
            return Err("ERR Client names cannot contain spaces, newlines or special characters.");
        }
        if name.len() > NAME_BYTES_MAX {
            return Err("ERR Client names have at most 128 bytes.");
        }
        self.name = name.to_vec();
        Ok(())
    }

    fn client(&mut self, arguments: Arguments<'_>, queue: &mut ReplyQueue) {
        let version = self.version;
        match (&arguments.get(1).to_ascii_uppercase()[..], arguments.len()) {
            (b"ID", 2) => {
                let id = i64::try_from(self.id).unwrap_or(i64::MAX);
                queue.push_encoded(|out| reply::integer(out, id));
            }
            (b"SETNAME", 3) => match self.set_name(arguments.get(2)) {
                Ok(()) => push_ok(queue),
                Err(message) => queue.push_error(message),
            },
            (b"GETNAME", 2) if self.name.is_empty() => {
                queue.push_encoded(|out| reply::null(out, version))
            }
            (b"GETNAME", 2) => queue.push_encoded(|out| reply::bulk(out, &self.name)),
            (b"SETINFO", 4) => {
                let name = arguments.get(2).to_ascii_lowercase();
                match &name[..] {
                    b"lib-name" => {
                        self.relocation.set_library(arguments.get(3));
                        push_ok(queue);
                    }
                    b"lib-ver" => push_ok(queue),
                    _ => queue.push_error(&format!("ERR Unrecognized option '{}'", excerpt(&name))),
                }
            }
            (b"NO-EVICT" | b"NO-TOUCH" | b"CAPA", 3) => push_ok(queue),
            // `OPTIN` tracks no keys until `CLIENT CACHING`, which is refused.
            (b"TRACKING", 4) if arguments.get(3).eq_ignore_ascii_case(b"OPTIN") => push_ok(queue),
            (b"INFO", 2) => {
                let resp = if version == Version::Resp3 { 3 } else { 2 };
                let name = String::from_utf8_lossy(&self.name);
                let text = format!("id={} name={name} db={} resp={resp}\n", self.id, self.database);
                queue.push_encoded(|out| reply::bulk(out, text.as_bytes()));
            }
            (
                b"ID" | b"SETNAME" | b"GETNAME" | b"SETINFO" | b"NO-EVICT" | b"NO-TOUCH" | b"INFO",
                _,
            ) => {
                queue.push_command_error(&CommandError::subcommand_argument_count(arguments));
            }
            _ => queue.push_command_error(&CommandError::unknown_subcommand(arguments)),
        }
    }

    fn command(&self, arguments: Arguments<'_>, queue: &mut ReplyQueue) {
        // `CL.THROTTLE` and `TOLL.*` report their first argument as their key.
        let own_keys =
            |name: &str| if name.contains('.') { commands::ONE_KEY } else { commands::NO_KEY };
        let builtin = COMMANDS.into_iter().map(move |name| (name, -1, own_keys(name)));
        let keys = |name| if name == "watch" { commands::ALL_KEYS } else { commands::NO_KEY };
        let builtin =
            builtin.chain(transaction::COMMANDS.map(|(name, arity)| (name, arity, keys(name))));
        let builtin = builtin.map(|(name, arity, keys)| CatalogEntry {
            name,
            arity,
            keys,
            access: KeyAccess::None,
        });
        let stored = commands::all().map(|&Command { name, arity, keys, access, .. }| {
            CatalogEntry { name, arity, keys, access }
        });

        match catalog::reply(builtin.chain(stored), arguments) {
            Ok(reply) => queue.push_encoded(|out| reply.write(self.version, out)),
            Err(error) => queue.push_command_error(&error),
        }
    }

    /// Implements `CONFIG GET`, which load generators and libraries call. Settings without an
    /// equivalent are empty.
    fn config(&self, arguments: Arguments<'_>, queue: &mut ReplyQueue) {
        let version = self.version;
        match (&arguments.get(1).to_ascii_uppercase()[..], arguments.len()) {
            (b"GET", 3..) => queue.push_encoded(|out| {
                reply::map(out, version, arguments.len() - 2);
                for name in arguments.iter_from(2) {
                    reply::bulk(out, name);
                    let value = match &name.to_ascii_lowercase()[..] {
                        b"databases" => DATABASES.to_string(),
                        b"maxmemory-policy" => "noeviction".to_owned(),
                        _ => String::new(),
                    };
                    reply::bulk(out, value.as_bytes());
                }
            }),
            (b"GET", _) => {
                queue.push_command_error(&CommandError::subcommand_argument_count(arguments))
            }
            _ => queue.push_command_error(&CommandError::unknown_subcommand(arguments)),
        }
    }
}

pub(super) fn push_ok(queue: &mut ReplyQueue) {
    queue.push_encoded(|out| reply::simple(out, "OK"));
}

/// Parses the argument of `SELECT`.
pub(super) fn parse_database(arguments: Arguments<'_>) -> Result<u8, &'static str> {
    let number = i32::try_from(commands::integer(arguments.get(1))?);
    let number = number
        .or(Err("ERR value is out of range, value must between -2147483648 and 2147483647"))?;
    u8::try_from(number)
        .ok()
        .filter(|index| *index < DATABASES)
        .ok_or("ERR DB index is out of range")
}

/// Returns whether a library sends this unsupported command automatically, and works without it.
/// Such a command is not reported.
fn is_optional(arguments: Arguments<'_>) -> bool {
    is_for_config_channel(arguments)
        || is_for_sentinel_events(arguments)
        || is_pubsub_probe(arguments)
}

/// Returns whether this is a pub/sub command that names only `CONFIG_CHANNEL`.
fn is_for_config_channel(arguments: Arguments<'_>) -> bool {
    let channels = match (&arguments.get(0).to_ascii_uppercase()[..], arguments.len()) {
        (b"SUBSCRIBE" | b"UNSUBSCRIBE", count @ 2..) => count - 1,
        (b"PUBLISH", 3) => 1,
        _ => return false,
    };
    arguments.iter_from(1).take(channels).all(|channel| channel.ends_with(CONFIG_CHANNEL))
}

/// Returns whether this is a subscription to Sentinel's failover events, as node-redis, Jedis and
/// go-redis send. These libraries follow the leader without events.
fn is_for_sentinel_events(arguments: Arguments<'_>) -> bool {
    let name = arguments.get(0);
    (name.eq_ignore_ascii_case(b"SUBSCRIBE") || name.eq_ignore_ascii_case(b"PSUBSCRIBE"))
        && arguments.iter_from(1).any(|channel| channel.ends_with(b"switch-master"))
}

/// Returns whether this is a command by which Redisson detects pub/sub features in cluster mode.
fn is_pubsub_probe(arguments: Arguments<'_>) -> bool {
    arguments.get(0).eq_ignore_ascii_case(b"PUBSUB")
        && matches!(&arguments.get(1).to_ascii_uppercase()[..], b"NUMPAT" | b"SHARDNUMSUB")
}

fn is_number(text: &[u8]) -> bool {
    let text = text.strip_prefix(b"-").unwrap_or(text);
    !text.is_empty() && text.len() < 10 && text.iter().all(u8::is_ascii_digit)
}

#[cfg(test)]
mod tests {
    use super::super::parse::RedisCommand;
    use super::is_optional;

    #[test]
    fn only_commands_that_libraries_work_without_are_optional() {
        for (line, expected) in [
            ("SUBSCRIBE +switch-master\n", true),
            ("subscribe +slave-reconf-done +switch-master\n", true),
            ("PSUBSCRIBE switch-master +slave\n", true),
            ("PUBSUB NUMPAT\n", true),
            ("PUBSUB SHARDNUMSUB 0\n", true),
            // Lettuce's `MasterReplica` cannot connect to a Sentinel without this subscription.
            ("PSUBSCRIBE *\n", false),
            ("SUBSCRIBE jobs\n", false),
            ("PUBLISH +switch-master x\n", false),
            ("PUBSUB CHANNELS\n", false),
        ] {
            let mut command = RedisCommand::default();
            assert!(matches!(command.parse(line.as_bytes()), Ok(Some(_))));
            assert_eq!(is_optional(command.arguments(line.as_bytes())), expected, "{line}");
        }
    }
}
