//! The error replies of the Redis frontend.
//!
//! An error's `Display` text is the whole reply. If Redis has an error code for the same case, the
//! text starts with that code, because clients react to these codes.

use tollkeeper_engine::batch::SubmitError;
use tollkeeper_engine::decision::Refusal;
use tollkeeper_engine::quota::{QuotaError, UNITS_MAX};
use tollkeeper_policy::Handle;
use tollkeeper_service::{CheckError, REQUEST_ID_BYTES_MAX};

use crate::access::AccessError;

use super::parse::Arguments;
use super::reply::excerpt;
use super::{COMMANDS_MAX, KEY_BYTES_MAX, TRANSACTION_BYTES_MAX};

/// An error that is detected before a command runs.
#[derive(Debug, thiserror::Error)]
pub(super) enum CommandError {
    /// `family` names the unsupported Redis feature that the command belongs to, if known.
    #[error("{}", describe_unknown(name, arguments, *family))]
    Unknown { name: String, arguments: Vec<String>, family: Option<&'static str> },
    #[error("ERR unknown subcommand '{sub}'. Try {name} HELP.")]
    UnknownSubcommand { name: String, sub: String },
    #[error("ERR wrong number of arguments for '{name}' command")]
    ArgumentCount { name: String },
    #[error("NOPERM {0}")]
    Access(#[from] AccessError),
    #[error(transparent)]
    Argument(#[from] ArgumentError),
    #[error(transparent)]
    Throttle(#[from] ThrottleError),
    #[error(transparent)]
    Transaction(#[from] TransactionError),
    #[error(transparent)]
    Script(#[from] ScriptError),
    #[error(transparent)]
    Keys(#[from] KeysError),
}

impl CommandError {
    pub(super) fn argument_count(arguments: Arguments<'_>) -> Self {
        Self::ArgumentCount { name: excerpt(arguments.get(0)).to_ascii_lowercase() }
    }

    pub(super) fn subcommand_argument_count(arguments: Arguments<'_>) -> Self {
        let word = |index| excerpt(arguments.get(index)).to_ascii_lowercase();
        Self::ArgumentCount { name: format!("{}|{}", word(0), word(1)) }
    }

    pub(super) fn unknown_subcommand(arguments: Arguments<'_>) -> Self {
        let name = excerpt(arguments.get(0)).to_ascii_uppercase();
        Self::UnknownSubcommand { name, sub: excerpt(arguments.get(1)) }
    }
}

/// As in Redis, the error for an unknown command stops quoting arguments beyond this length.
const QUOTED_BYTES: usize = 128;

/// Each quoted argument takes at least three bytes.
pub(super) const QUOTED_ARGUMENTS_MAX: usize = QUOTED_BYTES / 3;

fn describe_unknown(name: &str, arguments: &[String], family: Option<&str>) -> String {
    let mut text = format!("ERR unknown command '{name}', with args beginning with: ");
    for argument in arguments {
        if text.len() > QUOTED_BYTES {
            break;
        }
        text.extend(["'", argument, "' "]);
    }

    let missing = family.map(|family| format!(", and has no {family}")).unwrap_or_default();
    text + &format!("(Tollkeeper is a rate limiter{missing}. COMMAND LIST names its commands.)")
}

/// An invalid argument of a `TOLL.*` command.
#[derive(Debug, thiserror::Error)]
pub(super) enum ArgumentError {
    #[error("ERR syntax error: the last name has no value")]
    MissingValue,
    #[error("ERR '{name}' is given twice")]
    Duplicate { name: String },
    #[error("ERR API is '{found}', but must be one of {known}")]
    UnknownApi { found: String, known: String },
    #[error("ERR meter is '{found}', but must be one of {known}")]
    UnknownMeter { found: String, known: String },
    #[error("ERR option must be @cost or @cost.METER, but is '{found}'")]
    UnknownCheckOption { found: String },
    #[error("ERR unknown option '{found}': this command has {options}")]
    UnknownReservationOption { found: String, options: &'static str },
    #[error("ERR @can_wait must be 0 or 1, but is '{found}'")]
    CanWait { found: String },
    #[error("ERR @request_id must have 1 to {REQUEST_ID_BYTES_MAX} bytes")]
    RequestIdLength,
    #[error("ERR {name} must be a whole number from 0 to {UNITS_MAX}, but is '{found}'")]
    Number { name: &'static str, found: String },
    #[error("ERR value is not an integer or out of range")]
    Lease,
    #[error("ERR permit must be 32 hexadecimal digits, but is '{found}'")]
    PermitId { found: String },
    #[error("ERR reservation must be 32 hexadecimal digits, but is '{found}'")]
    ReservationId { found: String },
    #[error("ERR each @at_least.METER needs its @cost.METER")]
    MinimumWithoutCost,
}

/// An invalid argument of `CL.THROTTLE`. The `Cell error` messages are those of redis-cell.
#[derive(Debug, thiserror::Error)]
pub(super) enum ThrottleError {
    #[error(
        "Cell error: Usage: cl.throttle <key> <max_burst> <count per period> <period> [<quantity>]"
    )]
    Usage,
    #[error("Cell error: Couldn't parse as integer: {found}")]
    NotInteger { found: String },
    #[error("Cell error: Zero rates are not supported")]
    ZeroRate,
    #[error("ERR key must have at most {KEY_BYTES_MAX} bytes, but has {found}")]
    KeyTooLong { found: usize },
    #[error("ERR {name} must be between {min} and {max}, but is {found}")]
    OutOfRange { name: &'static str, min: u64, max: u64, found: i64 },
    #[error("ERR {0}")]
    Quota(QuotaError),
}

/// An error of `COMMAND GETKEYS`.
#[derive(Debug, thiserror::Error)]
pub(super) enum KeysError {
    #[error("ERR Invalid command specified")]
    UnknownCommand,
    #[error("ERR The command has no key arguments")]
    NoKeys,
    #[error("ERR Invalid number of arguments specified for command")]
    ArgumentCount,
    #[error("ERR Invalid arguments specified for command")]
    KeyCount,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum TransactionError {
    #[error("ERR {} without MULTI", name.to_ascii_uppercase())]
    NotOpen { name: &'static str },
    #[error("ERR a transaction takes only commands on keys, and scripts: send '{name}' by itself")]
    NotKeyCommand { name: String },
    #[error("ERR a transaction cannot count the keys of a clear: send it by itself")]
    Clear,
    #[error(
        "ERR a transaction has at most {COMMANDS_MAX} commands and {TRANSACTION_BYTES_MAX} bytes: \
         send the commands without MULTI, or split it"
    )]
    TooLong,
    #[error("EXECABORT Transaction discarded because of previous errors.")]
    Aborted,
}

/// An error that stops `EVAL`, `EVALSHA` or `SCRIPT` before it reaches the store.
#[derive(Debug, thiserror::Error)]
pub(super) enum ScriptError {
    #[error("ERR SCRIPT FLUSH only support SYNC|ASYNC option")]
    FlushOption,
    #[error("NOTBUSY No scripts in execution right now.")]
    NothingToKill,
    #[error("NOPERM SCRIPT FLUSH needs the right `scripts`")]
    FlushForbidden,
    #[error("NOPERM {0}")]
    Refused(ScriptRefusal),
}

/// The reason why a Lua script may not be loaded or run. The text is also reported to the operator,
/// so it has no error code.
#[derive(Debug, thiserror::Error)]
pub(super) enum ScriptRefusal {
    #[error("the script {} is refused: `--resp-scripts` turns scripts off", excerpt(hash))]
    ScriptsOff { hash: [u8; 40] },
    #[error("the script {} is refused: it is not in `--resp-scripts`", excerpt(hash))]
    NotListed { hash: [u8; 40] },
    #[error("the script {} is refused: {source}", excerpt(hash))]
    Access { hash: [u8; 40], source: AccessError },
}

/// An error in the outcome of a command that was added to a batch.
#[derive(Debug, thiserror::Error)]
pub(super) enum OutcomeError<'a> {
    /// The request does not fit the policy, for example because an attribute is missing.
    #[error("ERR {}", error.describe(handle, missing_attribute_hint))]
    Caller { error: CheckError, handle: &'a Handle },
    #[error("ERR {0}")]
    Lease(QuotaError),
    /// As in a full Redis, new keys are refused and existing keys keep working.
    #[error("OOM {0}")]
    TableFull(Refusal),
    /// Uses the error code of a Redis cluster without a quorum.
    #[error("CLUSTERDOWN {}", .0.describe())]
    Submit(SubmitError),
    #[error("ERR {0}")]
    Failed(CheckError),
    #[error("NOPERM {}", CheckError::OtherApi)]
    ApiNotAllowed,
    /// An error reply of the store, without the leading `-`.
    #[error("{}", String::from_utf8_lossy(.0))]
    Store(&'a [u8]),
    /// The outcome is of the wrong kind for the command, which indicates a bug.
    #[error("ERR the command was not decided")]
    Mismatch,
}

impl From<CheckError> for OutcomeError<'_> {
    fn from(error: CheckError) -> Self {
        match error {
            CheckError::Refused(refusal @ Refusal::TableFull { .. }) => Self::TableFull(refusal),
            CheckError::Undecided(undecided) => Self::Submit(undecided),
            CheckError::OtherApi => Self::ApiNotAllowed,
            error => Self::Failed(error),
        }
    }
}

pub(super) fn missing_attribute_hint(attribute: &str) -> String {
    format!("add `{attribute} VALUE` to the command")
}
