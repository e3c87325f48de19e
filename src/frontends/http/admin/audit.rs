//! Says in words what an operator changes, for the log. Secrets are left out.

use crate::policy::{
    Account, Identity, OperatorChange, OverrideRecord, Policy, Principal, printable_quoted,
    short_hash,
};
use crate::service::Service;

/// Three texts: what is changed, its state before, and its state after.
pub(super) fn describe(service: &Service, change: &OperatorChange) -> [String; 3] {
    let loaded = service.policy.load();
    let override_of = |api: &str, limit: &str, key: Option<&[(String, String)]>| {
        let all = service.overrides();
        let before = all.iter().find(|set| set.record.is_for(api, limit, key));
        let whom = whom(&loaded.policy, api, key);
        let before = before.map_or_else(none, |set| override_text(&set.record));
        (format!("override of {api}.{limit} for {whom}"), before)
    };
    let identity = |api: &str, attribute: &str, value: &[u8]| {
        let before = loaded.identities.find(value).map_or_else(none, account_text);
        (format!("identity {api}.{attribute} {}", short_hash(value)), before)
    };
    let principal = |name: &str| {
        let before = loaded.principals.named(name).map_or_else(none, principal_text);
        (format!("principal {name}"), before)
    };
    let ((what, before), after) = match change {
        OperatorChange::SetOverride(record) => {
            let OverrideRecord { api, limit, key, .. } = record;
            (override_of(api, limit, key.as_deref()), override_text(record))
        }
        OperatorChange::RemoveOverride { api, limit, key, who } => {
            (override_of(api, limit, key.as_deref()), format!("none, by {}", printable_quoted(who)))
        }
        OperatorChange::PutIdentity(Identity { api, attribute, value, account }) => {
            (identity(api, attribute, value), account_text(account))
        }
        OperatorChange::RemoveIdentity { api, attribute, value } => {
            (identity(api, attribute, value), none())
        }
        OperatorChange::PutPrincipal(put) => (principal(&put.name), principal_text(put)),
        OperatorChange::RemovePrincipal(name) => (principal(name), none()),
        OperatorChange::SetCounters(set) => {
            (("counters".to_owned(), String::new()), format!("{} used", set.used))
        }
    };
    [what, before, after]
}

fn none() -> String {
    "none".to_owned()
}

/// The key of an override. Values that identify accounts are hashed, because they may be secrets.
fn whom(policy: &Policy, api: &str, key: Option<&[(String, String)]>) -> String {
    let Some(key) = key else { return "*".to_owned() };
    let is_secret = |name: &str| {
        let handle = policy.handle_of(api, None);
        handle.is_some_and(|handle| handle.identities().any(|known| known == name))
    };
    let parts = key.iter().map(|(name, value)| match is_secret(name) {
        true => {
            let hash = policy.identity_hash(api, name, value.as_bytes());
            format!("{name} {}", short_hash(&hash))
        }
        false => format!("{name}={value}"),
    });
    parts.collect::<Vec<_>>().join(" ")
}

fn override_text(record: &OverrideRecord) -> String {
    let OverrideRecord { quota, mode, who, reason, .. } = record;
    let mode = mode.map_or("unchanged", |mode| mode.name());
    let quota = quota.as_deref().unwrap_or("unchanged");
    let (who, reason) = (printable_quoted(who), printable_quoted(reason));
    format!("mode {mode}, quota {quota}, by {who}, reason {reason}")
}

fn account_text(account: &Account) -> String {
    let tier = account.tier.as_deref().unwrap_or("none");
    format!("account {}, tier {tier}", account.account)
}

fn principal_text(principal: &Principal) -> String {
    let Principal { token, rights, apis, .. } = principal;
    let apis = if apis.is_empty() { "all".to_owned() } else { apis.join(",") };
    let token = if token.is_some() { "a token" } else { "no token" };
    format!("may {rights}, apis {apis}, {token}")
}
