//! A node at a glance: `GET /v1/status`, and what `tollkeeper status` prints.

use serde::{Deserialize, Serialize};

use crate::engine::charge::LimitId;
use crate::metrics::cells::Protocol;
use crate::policy::version_text;
use crate::service::{Service, default_limit_keys_max};

use super::figures::missing_attributes;
use super::vitals::{Vitals, VitalsSample};

/// A node at a glance.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Status {
    /// Version of the program.
    pub version: String,
    /// Time since the start.
    pub uptime_seconds: f64,
    /// Whether it is about to stop, and takes no new requests.
    pub draining: bool,
    /// The policy in force.
    pub policy: PolicyStatus,
    /// Names of the policy's APIs.
    pub apis: Vec<String>,
    /// The policy's limits. Each window of a limit has its own entry.
    pub limits: Vec<LimitStatus>,
    /// Counters of inline limits.
    pub inline_keys: Used,
    /// Counters of all limits.
    pub keys: Used,
    /// Bytes of the counters' table.
    pub table_bytes: u64,
    /// The budget of memory. An older server does not tell.
    #[serde(default)]
    pub memory: Option<MemoryStatus>,
    /// Checks, including those of inline limits.
    pub checks: CountAndRate,
    /// Denied checks.
    pub denials: CountAndRate,
    /// Attributes for lack of which checks were denied.
    pub missing: Vec<MissingAttribute>,
    /// What an operator must act on, such as a limit that is full.
    #[serde(default)]
    pub alarms: Vec<String>,
    /// Wrong tokens and passwords, at all ports.
    pub wrong_tokens: u64,
    /// Connections of the binary protocol.
    pub connections: Used,
    /// The server's certificates, if it speaks TLS.
    #[serde(default)]
    pub certificates: Vec<CertificateStatus>,
}

/// The budget of memory, in bytes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryStatus {
    /// This node's budget.
    pub budget_bytes: u64,
    /// The setting or the limit of the system from which it comes.
    pub source: String,
    /// What counters and other state count, and from where on there is no room for new keys.
    pub state_bytes: Used,
    /// What removed counters have left, for others of their kind.
    pub idle_bytes: u64,
    /// The other member of the cluster whose budget holds, because it is smaller.
    pub smallest_node: Option<u64>,
}

/// A file with certificates.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CertificateStatus {
    /// Its name in the directory of `--tls`.
    pub file: String,
    /// Time until the first certificate in it expires. Negative: since then.
    pub expires_seconds: f64,
}

/// The policy in force.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PolicyStatus {
    /// Where it comes from: a file, a directory, or the built-in example.
    pub origin: String,
    /// 16 hexadecimal digits.
    pub version: String,
    /// Time since it was loaded.
    pub age_seconds: f64,
    /// How many policies have replaced another since the start.
    pub reloads: u64,
    /// How many policies were refused because of errors.
    pub failed_reloads: u64,
    /// Why the last policy that was read was refused, if it was.
    pub last_error: Option<ReloadFailure>,
    /// Overrides that have not ended.
    pub overrides: u64,
    /// Identities, each of which says whose account a value such as an API key belongs to.
    pub identities: u64,
}

/// A policy that was refused.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ReloadFailure {
    /// Its first error: `file:line:column: message`.
    pub message: String,
    /// Time since it was read.
    pub age_seconds: f64,
}

/// An attribute that a limit needs, and that was missing or could not be used.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MissingAttribute {
    /// Name of the API.
    pub api: String,
    /// Name of the attribute.
    pub attribute: String,
    /// Checks that were denied because of it.
    pub denials: u64,
    /// How many of these had a value that could not be used. The others had none.
    #[serde(default)]
    pub invalid: u64,
    /// Time since the last one, to the second.
    pub age_seconds: f64,
}

/// One limit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LimitStatus {
    /// Name of its API.
    pub api: String,
    /// Its name.
    pub name: String,
    /// The window, if the limit has several.
    pub window: Option<String>,
    /// Its kind.
    pub kind: String,
    /// `enforce` or `off`.
    pub mode: String,
    /// Counters in use, as the last sweep found them.
    pub keys: u64,
    /// The most counters that it may have.
    pub keys_max: u64,
    /// Checks that it denied.
    pub denials: u64,
}

/// How much of a maximum is in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Used {
    /// In use now.
    pub now: u64,
    /// The maximum.
    pub max: u64,
}

/// A count, and how fast it has grown over the last ten seconds.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct CountAndRate {
    /// Since the start.
    pub total: u64,
    /// Growth in a second.
    pub per_second: f64,
}

impl Status {
    pub(super) fn new(service: &Service, vitals: &Vitals) -> Self {
        let loaded = service.loaded();
        let usage = service.state().table().usage();
        let reloads = service.reloads();
        let now = service.now();
        let share = default_limit_keys_max(usage.keys_max);
        let [checks, denials] = vitals.rates(VitalsSample::take(service));
        let limits = loaded.policy.limits().iter().map(|limit| LimitStatus {
            api: limit.api.to_string(),
            name: limit.name.to_string(),
            window: (!limit.window.is_empty()).then(|| limit.window.to_string()),
            kind: limit.kind.name().to_owned(),
            mode: limit.mode.name().to_owned(),
            keys: service.state().table().keys_of(limit.id),
            keys_max: limit.keys_max.unwrap_or(share),
            denials: service.cells().sum(|worker| &worker.limit(limit.id.0).deny),
        });
        let missing = missing_attributes(service, &loaded).filter_map(|(api, slot, denials)| {
            let last = service.denials().last_missing(slot.number).filter(|_| denials > 0)?;
            let age_seconds = now.time.since(last).get() as f64 / 1e9;
            let (api, attribute) = (api.to_owned(), slot.name.to_string());
            let invalid = service.denials().attributes.invalid(slot.number).min(denials);
            Some(MissingAttribute { api, attribute, denials, invalid, age_seconds })
        });
        let memory = service.memory_figures();
        let binary = service.connections(Protocol::Binary);
        Self {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            uptime_seconds: service.uptime().get() as f64 / 1e9,
            draining: service.is_draining(),
            policy: PolicyStatus {
                origin: service.policy_origin(),
                version: version_text(loaded.policy.version()),
                age_seconds: (now.utc - loaded.loaded_at).get() as f64 / 1e9,
                reloads: reloads.succeeded(),
                failed_reloads: reloads.failed(),
                last_error: reloads.last_failure().map(|(message, at)| ReloadFailure {
                    message,
                    age_seconds: (now.utc - at).get() as f64 / 1e9,
                }),
                overrides: loaded.overrides().records().count_at(service.now().utc) as u64,
                identities: loaded.identities.count() as u64,
            },
            apis: loaded.policy.apis().map(str::to_owned).collect(),
            limits: limits.collect(),
            inline_keys: Used { now: service.state().table().keys_of(LimitId::INLINE), max: share },
            keys: Used { now: usage.keys, max: usage.keys_max },
            table_bytes: usage.bytes,
            memory: Some(MemoryStatus {
                budget_bytes: memory.budget,
                source: memory.source,
                state_bytes: Used { now: memory.used, max: memory.max },
                idle_bytes: memory.idle,
                smallest_node: memory.smallest_node,
            }),
            checks,
            denials,
            missing: missing.collect(),
            alarms: service.alarms(),
            wrong_tokens: service.cells().sum(|worker| &worker.wrong_tokens),
            connections: Used { now: binary.open(), max: binary.max() },
            certificates: vitals
                .certificates()
                .into_iter()
                .map(|(file, expires_at)| CertificateStatus {
                    file: file.to_owned(),
                    expires_seconds: (expires_at.as_nanos() as f64 - now.utc.as_nanos() as f64)
                        / 1e9,
                })
                .collect(),
        }
    }
}
