//! Which identities, accounts and overrides a policy accepts. Pure. All nodes of a cluster apply
//! these rules to the changes in its log, so they must not depend on the node.

use tollkeeper_policy::maxima::{
    ACCOUNT_VALUE_BYTES_MAX, FORMAT_3_IDENTITIES_MAX, FORMAT_3_OVERRIDES_MAX, KEY_ATTRIBUTES_MAX,
    LAYERS_MAX, OVERRIDE_BYTES_MAX, REASON_BYTES_MAX, VALUE_BYTES_MAX,
};
use tollkeeper_policy::{
    Handle, Identity, OperatorChange, OverrideRecord, Policy, UnfitValue, account_attribute,
    did_you_mean, is_transition,
};

use crate::LoadedPolicy;

/// The handle of an API.
pub(super) fn api_named<'p>(policy: &'p Policy, api: &str) -> Result<&'p Handle, String> {
    policy.handle_of(api, None).ok_or_else(|| {
        format!("unknown API `{api}`; {}", did_you_mean(api, policy.apis()).unwrap_or_default())
    })
}

/// Checks an identity, or the record of an account.
pub(super) fn check_identity(policy: &Policy, identity: &Identity) -> Result<(), String> {
    let Identity { api, attribute, account, .. } = identity;
    let handle = api_named(policy, api)?;
    if is_transition(attribute) {
        // Only nodes make these. One that fits no calendar is never read.
        return Ok(());
    }

    if handle.identities().next().is_none() {
        let attribute = if identity.is_account() { "api_key" } else { attribute };
        return Err(format!(
            "API `{api}` has no attribute that identifies an account; its policy can name some: \
             `subject.account = [\"{attribute}\", …]`"
        ));
    }
    if !identity.is_account() && !handle.identities().any(|known| known == &**attribute) {
        let known = handle.identities().collect::<Vec<_>>().join(", ");
        let of_accounts = match handle.account_attributes().collect::<Vec<_>>().join(", ") {
            names if names.is_empty() => names,
            names => format!(", and accounts have {names}"),
        };
        return Err(format!(
            "attribute `{attribute}` does not identify an account in API `{api}`; those that do \
             are {known}{of_accounts}"
        ));
    }

    if let Some(name) = account_attribute(attribute) {
        check_account_value(handle, name, account.tier.as_deref().unwrap_or_default())
            .map_err(|error| error.to_string())?;
    } else if let Some(tier) = account.tier.as_deref()
        && !handle.tiers().any(|known| known == tier)
    {
        let tiers = handle.tiers().collect::<Vec<_>>().join(", ");
        return Err(format!("API `{api}` has no tier `{tier}`; its tiers are {tiers}"));
    }

    let bytes = account.account.len();
    if !(1..=VALUE_BYTES_MAX).contains(&bytes) {
        return Err(format!("`account` must have 1 to {VALUE_BYTES_MAX} bytes, but has {bytes}"));
    }
    Ok(())
}

/// Why an attribute of an account cannot have a value.
#[derive(Debug, thiserror::Error)]
enum AccountValueError {
    #[error(
        "the policy declares no attribute `{0}` for accounts; write `attribute.{0} = {{ account = true }}`"
    )]
    Undeclared(String),
    #[error("a value must have 1 to {ACCOUNT_VALUE_BYTES_MAX} bytes, but has {0}")]
    Length(usize),
    #[error(transparent)]
    Unfit(UnfitValue),
}

fn check_account_value(handle: &Handle, name: &str, value: &str) -> Result<(), AccountValueError> {
    if !handle.account_attributes().any(|known| known == name) {
        return Err(AccountValueError::Undeclared(name.to_owned()));
    }
    if !(1..=ACCOUNT_VALUE_BYTES_MAX).contains(&value.len()) {
        return Err(AccountValueError::Length(value.len()));
    }
    handle.check_value(name, value).map_err(AccountValueError::Unfit)
}

/// What is wrong with an override, whatever the policy is.
#[derive(Debug, thiserror::Error)]
pub(super) enum OverrideError {
    #[error("`{field}` may have at most {REASON_BYTES_MAX} bytes, but has {bytes}")]
    LongField { field: &'static str, bytes: usize },
    #[error("`until` must be in the future")]
    Ended,
    #[error("an override may have at most {OVERRIDE_BYTES_MAX} bytes, but has {0}")]
    Long(usize),
    #[error("`layer` must be between 0 and {LAYERS_MAX}, but is {0}")]
    Layer(u8),
    #[error("a key may have at most {KEY_ATTRIBUTES_MAX} attributes, but has {0}")]
    LongKey(usize),
}

impl From<OverrideError> for String {
    fn from(error: OverrideError) -> Self {
        error.to_string()
    }
}

/// Checks those parts of an override that do not depend on the policy.
pub(super) fn check_override(record: &OverrideRecord) -> Result<(), OverrideError> {
    for (field, text) in [("reason", &record.reason), ("who", &record.who)] {
        if text.len() > REASON_BYTES_MAX {
            return Err(OverrideError::LongField { field, bytes: text.len() });
        }
    }
    if record.has_ended(record.set_at) {
        return Err(OverrideError::Ended);
    }
    Ok(())
}

/// Checks that an override can be written to a file or a log, and read again.
pub(super) fn check_size(record: &OverrideRecord) -> Result<(), OverrideError> {
    let bytes = record.text_bytes();
    let parts = record.key.as_ref().map_or(0, Vec::len);
    if bytes > OVERRIDE_BYTES_MAX {
        return Err(OverrideError::Long(bytes));
    }
    if record.layer > LAYERS_MAX {
        return Err(OverrideError::Layer(record.layer));
    }
    if parts > KEY_ATTRIBUTES_MAX {
        return Err(OverrideError::LongKey(parts));
    }
    Ok(())
}

/// Checks that nodes of format 3 would make a change too, if `others` more records came first. A
/// change outside a batch must pass, because such nodes may apply the same log.
pub(super) fn check_for_older_nodes(
    loaded: &LoadedPolicy,
    change: &OperatorChange,
    others: usize,
) -> Result<(), String> {
    let too_many = |what: &str, max: usize| {
        Err(format!("there may be at most {max} {what} until all nodes are upgraded"))
    };
    match change {
        _ if change.is_of_account() => {
            Err("an account can have a tier of its own only when all nodes are upgraded".to_owned())
        }
        OperatorChange::PutIdentity(Identity { api, attribute, value, .. }) => {
            if loaded.policy.handle_of(api, None).is_some_and(|api| !api.reads_account()) {
                return Err(format!(
                    "API `{api}` does not use `account`, so it can have identities only when all \
                     nodes are upgraded"
                ));
            }
            let is_full = loaded.identities.count() + others >= FORMAT_3_IDENTITIES_MAX;
            match is_full && loaded.identities.get(api, attribute, value).is_none() {
                true => too_many("identities", FORMAT_3_IDENTITIES_MAX),
                false => Ok(()),
            }
        }
        OperatorChange::SetOverride(record) => {
            let records = loaded.overrides().records();
            // Nodes remove ended overrides at different times.
            let is_full = records.count_at(record.set_at) + others >= FORMAT_3_OVERRIDES_MAX;
            match is_full && records.get(record.id()).is_none() {
                true => too_many("overrides", FORMAT_3_OVERRIDES_MAX),
                false => Ok(()),
            }
        }
        _ => Ok(()),
    }
}
