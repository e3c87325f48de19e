//! Parses and validates individual settings. Most functions are named after their setting.
//!
//! Durations and most sizes have the same syntax as in a policy. [`parse_amount`] takes the name of
//! a meter, so sizes pass a dummy meter of bytes, such as `log_bytes`.

use std::collections::BTreeMap;
use std::num::{NonZeroU32, NonZeroUsize};
use std::ops::RangeInclusive;
use std::time::Duration;

use tollkeeper_engine::session::IdempotencyTtls;
use tollkeeper_engine::time::Nanos;
use tollkeeper_policy::{
    ANONYMOUS, AllowedScripts, Permissions, Principal, parse_amount, parse_duration,
};

use super::defaults::{
    ELECTION_TIMEOUT, ELECTION_TIMEOUT_MAX, LOG_BYTES_MAX_LOWEST, SNAPSHOT_INTERVAL_MAX,
    SNAPSHOT_INTERVAL_MIN, SOCKET_MODE, WORKERS_MAX,
};
use super::defaults::{HISTORY_BYTES_MAX, HISTORY_BYTES_MAX_LOWEST, HISTORY_DAYS_MAX};
use super::error::ConfigError;
use super::settings::Settings;
use super::size;

pub(super) fn snapshot_interval(text: &str) -> Result<Duration, ConfigError> {
    let allowed = SNAPSHOT_INTERVAL_MIN..=SNAPSHOT_INTERVAL_MAX;
    duration("snapshot-interval", "a duration", text, allowed)
}

/// Validates the name of the certificate that may create a cluster.
pub(super) fn init_by(name: String) -> Result<String, ConfigError> {
    // A DNS name, such as a pod's, can be longer than a principal's name, so each label is
    // validated separately.
    for label in name.split('.') {
        let principal = Principal {
            name: label.into(),
            token: None,
            permissions: Permissions::ALL,
            apis: [].into(),
        };
        principal
            .validate()
            .map_err(|cause| ConfigError::InitByName { name: name.clone(), cause })?;
    }
    if name == ANONYMOUS {
        return Err(ConfigError::InitByAnonymous(name));
    }
    Ok(name)
}

pub(super) fn timeout(
    name: &'static str,
    text: Option<&str>,
) -> Result<Option<Duration>, ConfigError> {
    let allowed = Duration::from_millis(1)..=Duration::from_secs(600);
    text.map(|text| duration(name, "a duration", text, allowed)).transpose()
}

pub(super) fn idempotency_ttls(settings: &Settings) -> Result<IdempotencyTtls, ConfigError> {
    let requests = settings.request_id_ttl.as_ref();
    let adjustments = settings.adjustment_id_ttl.as_ref();
    let default = IdempotencyTtls::default();
    Ok(IdempotencyTtls {
        requests: ttl("request-id-ttl", requests, default.requests)?,
        adjustments: ttl("adjustment-id-ttl", adjustments, default.adjustments)?,
    })
}

/// Parses a TTL, rounded down to whole seconds.
fn ttl(name: &'static str, text: Option<&String>, default: Nanos) -> Result<Nanos, ConfigError> {
    let Some(text) = text else { return Ok(default) };
    let allowed = Duration::from_secs(1)..=Duration::from_secs(90 * 86_400);
    duration(name, "a duration", text, allowed).map(|found| Nanos::from_secs(found.as_secs()))
}

const FSYNC_INTERVAL: RangeInclusive<Duration> = Duration::from_millis(1)..=Duration::from_secs(10);

pub(super) fn fsync_interval(text: &str) -> Result<Duration, ConfigError> {
    duration("fsync", "always, os, or a duration", text, FSYNC_INTERVAL)
}

pub(super) fn election_timeout(text: &str) -> Result<Duration, ConfigError> {
    duration("election-timeout", "a duration", text, ELECTION_TIMEOUT..=ELECTION_TIMEOUT_MAX)
}

/// Parses a list such as `1=10,2=5`.
pub(super) fn leader_priorities(text: &str) -> Result<BTreeMap<u64, u8>, ConfigError> {
    let allowed = "a list such as 1=10,2=5, with distinct node ids and priorities from 0 to 255";
    let invalid = || ConfigError::invalid_value("leader-priorities", allowed, text);
    let parse_entry = |entry: &str| {
        let (node, priority) = entry.split_once('=')?;
        let node = node.trim().parse::<NonZeroU32>().ok()?;
        Some((u64::from(node.get()), priority.trim().parse::<u8>().ok()?))
    };

    let mut priorities = BTreeMap::new();
    for entry in text.split_terminator(',') {
        let (node, priority) = parse_entry(entry).ok_or_else(invalid)?;
        if priorities.insert(node, priority).is_some() {
            return Err(invalid());
        }
    }
    Ok(priorities)
}

pub(super) fn log_bytes_max(text: &str) -> Result<u64, ConfigError> {
    let bytes = parse_amount("log_bytes", text).ok().filter(|bytes| *bytes >= LOG_BYTES_MAX_LOWEST);
    bytes.ok_or_else(|| ConfigError::LogSize(text.to_owned()))
}

/// Parses a duration within `allowed`. `forms` describes the accepted values in the error message.
fn duration(
    setting: &'static str,
    forms: &'static str,
    text: &str,
    allowed: RangeInclusive<Duration>,
) -> Result<Duration, ConfigError> {
    let cause = match parse_duration(text).map(|nanos| Duration::from_nanos(nanos.get())) {
        Ok(duration) if allowed.contains(&duration) => return Ok(duration),
        Ok(_) => None,
        Err(cause) => Some(Box::new(cause)),
    };
    Err(ConfigError::Duration { setting, forms, allowed, found: text.to_owned(), cause })
}

pub(super) fn in_range(
    name: &'static str,
    found: u64,
    min: u64,
    max: u64,
) -> Result<(), ConfigError> {
    if (min..=max).contains(&found) {
        return Ok(());
    }
    Err(ConfigError::OutOfRange { setting: name, found, min, max })
}

/// Splits `HOST:PORT`, and removes the brackets from an IPv6 address.
pub fn host_and_port(text: &str) -> Option<(String, u16)> {
    let (host, port) = text.rsplit_once(':')?;
    let is_host =
        (1..=255).contains(&host.len()) && host.bytes().all(|byte| byte.is_ascii_graphic());
    is_host.then(|| host.trim_matches(['[', ']']).to_owned()).zip(port.parse().ok())
}

/// Requires at least mode 600, because the owner needs access to a socket to tell whether it is
/// stale.
pub(super) fn socket_mode(text: Option<&str>) -> Result<u32, ConfigError> {
    let Some(text) = text else { return Ok(SOCKET_MODE) };
    match u32::from_str_radix(text, 8) {
        Ok(mode @ 0o600..=0o777) => Ok(mode),
        _ => Err(ConfigError::invalid_value(
            "socket-mode",
            "octal digits from 600 to 777, such as 660",
            text,
        )),
    }
}

pub(super) fn resp_advertise(text: &str) -> Result<(String, u16), ConfigError> {
    host_and_port(text)
        .ok_or_else(|| ConfigError::invalid_value("resp-advertise", "HOST:PORT", text))
}

pub(super) fn resp_bytes_max(text: &str) -> Result<u64, ConfigError> {
    parse_amount("resp_bytes", text)
        .map_err(|_| ConfigError::invalid_value("resp-max-bytes", "a size such as 500MB", text))
}

/// Defaults to one worker per CPU.
pub(super) fn workers(count: Option<usize>) -> Result<NonZeroUsize, ConfigError> {
    let Some(count) = count else {
        return Ok(std::thread::available_parallelism().unwrap_or(NonZeroUsize::MIN));
    };
    in_range("workers", count as u64, 1, WORKERS_MAX)?;
    Ok(NonZeroUsize::new(count).unwrap_or(NonZeroUsize::MIN))
}

pub(super) fn history_days(days: u64) -> Result<u32, ConfigError> {
    in_range("history-days", days, 0, HISTORY_DAYS_MAX.into()).map(|_| days as u32)
}

pub(super) fn history_bytes_max(text: Option<&str>) -> Result<u64, ConfigError> {
    let Some(text) = text else { return Ok(HISTORY_BYTES_MAX) };
    let bytes = parse_amount("history_bytes", text).ok();
    bytes.filter(|bytes| *bytes >= HISTORY_BYTES_MAX_LOWEST).ok_or_else(|| {
        ConfigError::invalid_value("history-max-bytes", "a size of at least 8MB", text)
    })
}

pub(super) fn resp_scripts(text: &str) -> Result<AllowedScripts, ConfigError> {
    AllowedScripts::parse(text).map_err(|part| ConfigError::ScriptHash(part.to_owned()))
}

pub(super) fn memory_max(text: &str) -> Result<u64, ConfigError> {
    size::parse(text).ok_or_else(|| {
        ConfigError::invalid_value("max-memory", "a size such as 512MB or 2GiB", text)
    })
}
