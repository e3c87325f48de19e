//! Describes operator changes for the audit log.
//!
//! Identities, and attribute values that may be credentials, appear only as short hashes.

use tollkeeper_policy::{
    ACCOUNT, Account, Identity, OperatorChange, Origin, OverrideRecord, Policy, Principal,
    account_attribute, is_transition, layer_id, override_id, printable_quoted, short_hash,
};

use crate::observe::audit::ChangeText;
use crate::{Core, LoadedPolicy};

use super::credit_text::describe_credit_changes;

/// Qualifies `after` for a change whose outcome is unknown.
pub fn in_doubt_text(after: &str) -> String {
    format!("perhaps {after}, because the cluster did not answer")
}

/// Returns the text that follows the count in a summary line, as in
/// `12 overrides of shop.orders set`. The text is in pieces so that labels can be compared without
/// allocating.
pub(super) fn label(change: &OperatorChange) -> [&str; 5] {
    match change {
        OperatorChange::SetOverride(OverrideRecord { api, limit, .. }) => {
            ["overrides of ", api, ".", limit, " set"]
        }
        OperatorChange::RemoveOverride { api, limit, .. } => {
            ["overrides of ", api, ".", limit, " removed"]
        }
        OperatorChange::PutIdentity(Identity { api, attribute, .. })
        | OperatorChange::RemoveIdentity { api, attribute, .. }
            if let Some(name) = account_attribute(attribute) =>
        {
            ["accounts of ", api, " with another ", name, ""]
        }
        OperatorChange::PutIdentity(put) if is_transition(&put.attribute) => {
            ["calendar windows of accounts of ", &put.api, " kept to their end", "", ""]
        }
        OperatorChange::PutIdentity(put) if put.is_account() => {
            let tier = put.account.tier.as_deref().unwrap_or("none");
            ["accounts of ", &put.api, " set to tier ", tier, ""]
        }
        OperatorChange::RemoveIdentity { api, .. } if change.is_account_change() => {
            ["accounts of ", api, " left without a tier", "", ""]
        }
        OperatorChange::PutIdentity(Identity { api, attribute, .. }) => {
            ["identities ", api, ".", attribute, " put"]
        }
        OperatorChange::RemoveIdentity { api, attribute, .. } => {
            ["identities ", api, ".", attribute, " removed"]
        }
        _ => ["other changes", "", "", "", ""],
    }
}

/// The record that a change affects, and the record's previous value.
struct Target {
    what: String,
    before: String,
}

impl Target {
    /// Creates a target whose previous value is not logged.
    fn named(what: &str) -> Self {
        Self { what: what.to_owned(), before: String::new() }
    }
}

/// Describes `change`. Call this before applying the change, because it reads the previous value.
pub(super) fn describe(core: &Core, change: &OperatorChange) -> ChangeText {
    let loaded = core.policy.load();
    let (Target { what, before }, after) = match change {
        OperatorChange::SetOverride(record) => {
            let OverrideRecord { api, limit, key, layer, .. } = record;
            (
                override_before(core, &loaded, api, limit, key.as_deref(), *layer),
                override_text(record),
            )
        }
        OperatorChange::RemoveOverride { api, limit, key, author, layer } => (
            override_before(core, &loaded, api, limit, key.as_deref(), *layer),
            format!("none, by {}", printable_quoted(author)),
        ),
        OperatorChange::PutIdentity(put) if is_transition(&put.attribute) => {
            let what = format!("last used calendar window of an account of {}", put.api);
            (Target::named(&what), "kept to its end".to_owned())
        }
        OperatorChange::PutIdentity(Identity { api, attribute, value, account }) => {
            (identity_before(&loaded, api, attribute, value), account_text(attribute, account))
        }
        OperatorChange::RemoveIdentity { api, attribute, value } => {
            (identity_before(&loaded, api, attribute, value), none_text())
        }
        OperatorChange::PutPrincipal(put) => {
            (principal_before(&loaded, &put.name), principal_text(put))
        }
        OperatorChange::RemovePrincipal(name) => (principal_before(&loaded, name), none_text()),
        OperatorChange::Batch(changes) => {
            (Target::named("records"), format!("{} changed", changes.len()))
        }
        OperatorChange::Credits(credit_changes) => {
            (Target::named("credits"), describe_credit_changes(core, credit_changes))
        }
        OperatorChange::SetCounters(set) => {
            (Target::named("counters"), format!("{} used", set.used))
        }
    };
    ChangeText { what, before, after }
}

fn override_before(
    core: &Core,
    loaded: &LoadedPolicy,
    api: &str,
    limit: &str,
    key: Option<&[(String, String)]>,
    layer: u8,
) -> Target {
    let stored = loaded.overrides().records().get(layer_id(override_id(api, limit, key), layer));
    let active = stored.filter(|set| !set.record.is_expired(core.now().utc));
    let before = active.map_or_else(none_text, |set| override_text(&set.record));

    let customer = key_text(&loaded.policy, api, key);
    let on_top = if layer > 0 { " on top" } else { "" };
    Target { what: format!("override{on_top} of {api}.{limit} for {customer}"), before }
}

fn principal_before(loaded: &LoadedPolicy, name: &str) -> Target {
    let before = loaded.principals.find_by_name(name).map_or_else(none_text, principal_text);
    Target { what: format!("principal {name}"), before }
}

fn identity_before(loaded: &LoadedPolicy, api: &str, attribute: &str, hash: &[u8]) -> Target {
    let before = loaded.identities.get(api, attribute, hash);
    let before = before.map_or_else(none_text, |before| account_text(attribute, &before.into()));

    let what = if attribute == ACCOUNT {
        format!("tier of an account of {api}")
    } else if let Some(name) = account_attribute(attribute) {
        format!("{name} of an account of {api}")
    } else {
        format!("identity {api}.{attribute} {}", short_hash(hash))
    };
    Target { what, before }
}

fn none_text() -> String {
    "none".to_owned()
}

/// Formats an override's key with secret values hashed. `*` stands for all keys.
fn key_text(policy: &Policy, api: &str, key: Option<&[(String, String)]>) -> String {
    let Some(key) = key else { return "*".to_owned() };

    let mut parts = Vec::new();
    for (name, value) in key {
        if is_secret(policy, api, name) {
            let hash = policy.identity_hash(api, name, value.as_bytes());
            parts.push(format!("{name} {}", short_hash(&hash)));
        } else {
            parts.push(format!("{name}={value}"));
        }
    }
    parts.join(" ")
}

/// Returns whether the values of `attribute` may be credentials.
fn is_secret(policy: &Policy, api: &str, attribute: &str) -> bool {
    let Some(handle) = policy.find_handle(api, None) else { return false };
    let origin = handle.slot(attribute).and_then(|slot| handle.slots().origin(slot));
    matches!(
        origin,
        Some(Origin::Cookie(_) | Origin::Query(_) | Origin::Bearer | Origin::Header(_))
    ) || handle.identities().any(|known| known == attribute)
}

fn override_text(record: &OverrideRecord) -> String {
    let OverrideRecord { quota, mode, author, reason, .. } = record;
    let mode = mode.map_or("unchanged", |mode| mode.name());
    let quota = quota.as_deref().unwrap_or("unchanged");
    let author = printable_quoted(author);
    let reason = printable_quoted(reason);
    format!("mode {mode}, quota {quota}, by {author}, reason {reason}")
}

fn account_text(attribute: &str, account: &Account) -> String {
    let name = account_attribute(attribute).unwrap_or("tier");
    let tier = account.tier.as_ref().map(|value| format!(", {name} {value}"));
    format!("account {}{}", account.account, tier.unwrap_or_default())
}

fn principal_text(principal: &Principal) -> String {
    let Principal { token, permissions, apis, .. } = principal;
    let apis = if apis.is_empty() { "all".to_owned() } else { apis.join(",") };
    let token = if token.is_some() { "a token" } else { "no token" };
    format!("may {permissions}, apis {apis}, {token}")
}
