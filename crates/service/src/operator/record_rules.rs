//! Validation of identities, account records and overrides. No I/O.
//!
//! Every node applies these rules to the changes in the log, so the rules must be deterministic.

use tollkeeper_policy::maxima::{
    ACCOUNT_VALUE_BYTES_MAX, KEY_ATTRIBUTES_MAX, LAYERS_MAX, OVERRIDE_BYTES_MAX, REASON_BYTES_MAX,
    VALUE_BYTES_MAX,
};
use tollkeeper_policy::{
    Handle, Identity, OverrideRecord, Policy, UnusableValue, account_attribute, did_you_mean,
    is_transition,
};

#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    #[error("unknown API `{api}`; {help}")]
    UnknownApi { api: String, help: String },
    #[error(
        "API `{api}` has no attribute that identifies an account; declare identifying attributes \
         in its policy: `subject.account = [\"{attribute}\", …]`"
    )]
    NoIdentities { api: String, attribute: String },
    #[error("attribute `{attribute}` does not identify an account in API `{api}`; the identifying \
        attributes are {}{}",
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
    UnusableValue(UnusableValue),
    #[error("`{field}` may have at most {REASON_BYTES_MAX} bytes, but has {bytes}")]
    LongField { field: &'static str, bytes: usize },
    #[error("`until` must be in the future")]
    Expired,
    #[error("an override may have at most {OVERRIDE_BYTES_MAX} bytes, but has {0}")]
    LongOverride(usize),
    #[error("`layer` must be between 0 and {LAYERS_MAX}, but is {0}")]
    Layer(u8),
    #[error("a key may have at most {KEY_ATTRIBUTES_MAX} attributes, but has {0}")]
    LongKey(usize),
}

/// Returns the end of the `NotAnIdentity` message.
fn accounts_clause(attributes: &[String]) -> String {
    if attributes.is_empty() {
        return String::new();
    }
    format!(", and accounts have {}", attributes.join(", "))
}

pub(super) fn find_api<'p>(policy: &'p Policy, api: &str) -> Result<&'p Handle, RecordError> {
    policy.find_handle(api, None).ok_or_else(|| RecordError::UnknownApi {
        api: api.to_owned(),
        help: did_you_mean(api, policy.apis()).unwrap_or_default(),
    })
}

/// Validates an identity or account record against `policy`.
pub(super) fn check_identity(policy: &Policy, identity: &Identity) -> Result<(), RecordError> {
    let Identity { api, attribute, account, .. } = identity;
    let handle = find_api(policy, api)?;
    // Only nodes create transition records, and one that matches no calendar is never read.
    if is_transition(attribute) {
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
        // An account attribute's record stores its value in `tier`.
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
    handle.check_value(name, value).map_err(RecordError::UnusableValue)
}

/// Validates the fields of an override that do not depend on the policy.
pub(super) fn check_override(record: &OverrideRecord) -> Result<(), RecordError> {
    for (field, text) in [("reason", &record.reason), ("who", &record.author)] {
        if text.len() > REASON_BYTES_MAX {
            return Err(RecordError::LongField { field, bytes: text.len() });
        }
    }
    if record.is_expired(record.set_at) {
        return Err(RecordError::Expired);
    }
    Ok(())
}

/// Checks that an override is small enough to be written to a file or the log and read back.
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
