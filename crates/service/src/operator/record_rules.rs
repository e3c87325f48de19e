//! Which identities, accounts and overrides a policy accepts. Pure. All nodes of a cluster apply
//! these rules to the changes in its log, so they must not depend on the node.
//!
//! - An *identity* maps a value, such as an API key, to an account. An *override* changes a limit
//!   for some keys or all. Both are *records*.
//! - *Format 3* is the data format of an older release, whose nodes may still be in the cluster.
//!   They know no tiers of accounts, and have lower maxima of records (`NeedsUpgrade`).
//! - A *handle* is the compiled policy of one API or class. Its *slots* are the attributes that it
//!   reads.
//!
//! In the doc of an error, `Caller:` or `Operator:` says who must act on it.

use tollkeeper_policy::maxima::{
    ACCOUNT_VALUE_BYTES_MAX, FORMAT_3_IDENTITIES_MAX, FORMAT_3_OVERRIDES_MAX, KEY_ATTRIBUTES_MAX,
    LAYERS_MAX, OVERRIDE_BYTES_MAX, REASON_BYTES_MAX, VALUE_BYTES_MAX,
};
use tollkeeper_policy::{
    Handle, Identity, OperatorChange, OverrideRecord, Policy, UnfitValue, account_attribute,
    did_you_mean, is_transition,
};

use crate::LoadedPolicy;

/// Caller: why an identity, the record of an account, or an override is not accepted.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum RecordError {
    #[error("unknown API `{api}`; {help}")]
    UnknownApi { api: String, help: String },
    #[error(
        "API `{api}` has no attribute that identifies an account; its policy can name some: \
         `subject.account = [\"{attribute}\", …]`"
    )]
    NoIdentities { api: String, attribute: String },
    #[error("attribute `{attribute}` does not identify an account in API `{api}`; those that \
        do are {}{}",
        identities.join(", "),
        accounts_clause(account_attributes))]
    NotAnIdentity {
        api: String,
        attribute: String,
        identities: Vec<String>,
        account_attributes: Vec<String>,
    },
    #[error("API `{api}` has no tier `{tier}`; its tiers are {}", tiers.join(", "))]
    UnknownTier { api: String, tier: String, tiers: Vec<String> },
    #[error("`account` must have 1 to {VALUE_BYTES_MAX} bytes, but has {0}")]
    AccountLength(usize),
    #[error(
        "the policy declares no attribute `{0}` for accounts; write `attribute.{0} = {{ account \
         = true }}`"
    )]
    UndeclaredAttribute(String),
    #[error("a value must have 1 to {ACCOUNT_VALUE_BYTES_MAX} bytes, but has {0}")]
    ValueLength(usize),
    #[error(transparent)]
    UnfitValue(UnfitValue),
    #[error("`{field}` may have at most {REASON_BYTES_MAX} bytes, but has {bytes}")]
    LongField { field: &'static str, bytes: usize },
    #[error("`until` must be in the future")]
    Ended,
    #[error("an override may have at most {OVERRIDE_BYTES_MAX} bytes, but has {0}")]
    LongOverride(usize),
    #[error("`layer` must be between 0 and {LAYERS_MAX}, but is {0}")]
    Layer(u8),
    #[error("a key may have at most {KEY_ATTRIBUTES_MAX} attributes, but has {0}")]
    LongKey(usize),
}

fn accounts_clause(attributes: &[String]) -> String {
    if attributes.is_empty() {
        return String::new();
    }
    format!(", and accounts have {}", attributes.join(", "))
}

/// Operator: why nodes of format 3 would not make a change.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum NeedsUpgrade {
    #[error("an account can have a tier of its own only when all nodes are upgraded")]
    AccountTier,
    #[error(
        "API `{api}` does not use `account`, so it can have identities only when all nodes are \
         upgraded"
    )]
    UnusedAccount { api: String },
    #[error(
        "there may be at most {FORMAT_3_IDENTITIES_MAX} identities until all nodes are upgraded"
    )]
    TooManyIdentities,
    #[error("there may be at most {FORMAT_3_OVERRIDES_MAX} overrides until all nodes are upgraded")]
    TooManyOverrides,
}

/// The handle of an API.
pub(super) fn api_named<'p>(policy: &'p Policy, api: &str) -> Result<&'p Handle, RecordError> {
    policy.handle_of(api, None).ok_or_else(|| RecordError::UnknownApi {
        api: api.to_owned(),
        help: did_you_mean(api, policy.apis()).unwrap_or_default(),
    })
}

/// Checks an identity, or the record of an account.
pub(super) fn check_identity(policy: &Policy, identity: &Identity) -> Result<(), RecordError> {
    let Identity { api, attribute, account, .. } = identity;
    let handle = api_named(policy, api)?;
    if is_transition(attribute) {
        // Only nodes make these. One that fits no calendar is never read.
        return Ok(());
    }

    if handle.identities().next().is_none() {
        let attribute = if identity.is_account() { "api_key" } else { attribute };
        return Err(RecordError::NoIdentities {
            api: api.to_string(),
            attribute: attribute.to_owned(),
        });
    }
    if !identity.is_account() && !handle.identities().any(|known| known == &**attribute) {
        return Err(RecordError::NotAnIdentity {
            api: api.to_string(),
            attribute: attribute.to_string(),
            identities: handle.identities().map(str::to_owned).collect(),
            account_attributes: handle.account_attributes().map(str::to_owned).collect(),
        });
    }

    if let Some(name) = account_attribute(attribute) {
        check_account_value(handle, name, account.tier.as_deref().unwrap_or_default())?;
    } else if let Some(tier) = account.tier.as_deref()
        && !handle.tiers().any(|known| known == tier)
    {
        let tiers = handle.tiers().map(str::to_owned).collect();
        return Err(RecordError::UnknownTier {
            api: api.to_string(),
            tier: tier.to_owned(),
            tiers,
        });
    }

    let bytes = account.account.len();
    if !(1..=VALUE_BYTES_MAX).contains(&bytes) {
        return Err(RecordError::AccountLength(bytes));
    }
    Ok(())
}

fn check_account_value(handle: &Handle, name: &str, value: &str) -> Result<(), RecordError> {
    if !handle.account_attributes().any(|known| known == name) {
        return Err(RecordError::UndeclaredAttribute(name.to_owned()));
    }
    if !(1..=ACCOUNT_VALUE_BYTES_MAX).contains(&value.len()) {
        return Err(RecordError::ValueLength(value.len()));
    }
    handle.check_value(name, value).map_err(RecordError::UnfitValue)
}

/// Checks those parts of an override that do not depend on the policy.
pub(super) fn check_override(record: &OverrideRecord) -> Result<(), RecordError> {
    for (field, text) in [("reason", &record.reason), ("who", &record.who)] {
        if text.len() > REASON_BYTES_MAX {
            return Err(RecordError::LongField { field, bytes: text.len() });
        }
    }
    if record.has_ended(record.set_at) {
        return Err(RecordError::Ended);
    }
    Ok(())
}

/// Checks that an override can be written to a file or a log, and read again.
pub(super) fn check_size(record: &OverrideRecord) -> Result<(), RecordError> {
    let bytes = record.text_bytes();
    let parts = record.key.as_ref().map_or(0, Vec::len);
    if bytes > OVERRIDE_BYTES_MAX {
        return Err(RecordError::LongOverride(bytes));
    }
    if record.layer > LAYERS_MAX {
        return Err(RecordError::Layer(record.layer));
    }
    if parts > KEY_ATTRIBUTES_MAX {
        return Err(RecordError::LongKey(parts));
    }
    Ok(())
}

/// Checks that nodes of format 3 would make a change too, if `others` more records came first. A
/// change outside a batch must pass, because such nodes may apply the same log.
pub(super) fn check_for_older_nodes(
    loaded: &LoadedPolicy,
    change: &OperatorChange,
    others: usize,
) -> Result<(), NeedsUpgrade> {
    if change.is_of_account() {
        return Err(NeedsUpgrade::AccountTier);
    }

    match change {
        OperatorChange::PutIdentity(Identity { api, attribute, value, .. }) => {
            if loaded.policy.handle_of(api, None).is_some_and(|api| !api.reads_account()) {
                return Err(NeedsUpgrade::UnusedAccount { api: api.to_string() });
            }
            let is_full = loaded.identities.count() + others >= FORMAT_3_IDENTITIES_MAX;
            if is_full && loaded.identities.get(api, attribute, value).is_none() {
                return Err(NeedsUpgrade::TooManyIdentities);
            }
        }
        OperatorChange::SetOverride(record) => {
            let records = loaded.overrides().records();
            // Nodes remove ended overrides at different times.
            let is_full = records.count_at(record.set_at) + others >= FORMAT_3_OVERRIDES_MAX;
            if is_full && records.get(record.id()).is_none() {
                return Err(NeedsUpgrade::TooManyOverrides);
            }
        }
        _ => {}
    }
    Ok(())
}
