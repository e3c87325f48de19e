//! Changes that operators make while the daemon runs: overrides of limits, and identities, which
//! say whose account an API key belongs to. A change is answered once it is on disk, or applied by
//! the cluster.

use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::engine::charge::Amend;
use crate::engine::group::Undecided;
use crate::engine::table::Stamp;
use crate::engine::time::UtcTime;
use crate::frontends::http::check_request::attribute_text;
use crate::frontends::http::checks;
use crate::frontends::http::json::{Fields, excerpt, needed, wrong_field};
use crate::frontends::http::old_names;
use crate::frontends::http::response::{HttpError, HttpResponse, HttpResult, respond_json};
use crate::frontends::http::router::HttpRequest;
use crate::policy::maxima::{KEY_VALUE_BYTES_MAX, REASON_BYTES_MAX};
use crate::policy::{
    Account, ChangeResult, HASH, Identity, Mode, OperatorChange, OverrideRecord, Principal,
    format_time, parse_duration, parse_time, short_hash, version_text,
};
use crate::service::{Batch, OverrideStatus, PendingSave};

use super::audit::describe;
use super::bodies::{
    AccountReport, IdentityList, NamedIdentity, NamedOverride, OverrideList, PolicyApplied,
    Recorded, Removed, SetOverride,
};
use super::explain::counters;
use super::{AdminPort, PrincipalReport};

/// The most identities that one answer lists.
const LISTED_MAX: usize = 10_000;

/// As a key: everybody.
const EVERYBODY: &str = "*";

/// One override, as it is listed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OverrideReport {
    /// Name of the API.
    pub api: String,
    /// Name of the limit, or of one of its windows. `*` is every limit of the API.
    pub limit: String,
    /// Attributes of the subjects that it is for. Absent if it is for everybody.
    pub key: Option<Map<String, Value>>,
    /// The quota instead of the policy's.
    pub quota: Option<String>,
    /// The mode instead of the policy's.
    pub mode: Option<String>,
    /// When it ends.
    pub until: Option<String>,
    /// When it was set.
    pub set_at: String,
    /// Who set it, in their own words.
    pub who: String,
    /// Why.
    pub reason: String,
    /// Why it has no effect: it does not fit the policy that is in force now.
    pub problem: Option<String>,
}

impl From<OverrideStatus> for OverrideReport {
    fn from(OverrideStatus { record, problem }: OverrideStatus) -> Self {
        let value = |(name, value): (String, String)| (name, Value::String(value));
        Self {
            api: record.api,
            limit: record.limit,
            key: record.key.map(|key| key.into_iter().map(value).collect()),
            quota: record.quota,
            mode: record.mode.map(|mode| mode.name().to_owned()),
            until: record.until.map(format_time),
            set_at: format_time(record.set_at),
            who: record.who,
            reason: record.reason,
            problem,
        }
    }
}

/// One identity, as it is listed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdentityReport {
    /// Name of the API.
    pub api: String,
    /// The attribute, such as `api_key`.
    pub attribute: String,
    /// The start of its value's hash. The value itself is not kept.
    pub hash: String,
    /// The account that it belongs to.
    pub account: String,
    /// The account's tier, if it is known.
    pub tier: Option<String>,
}

impl From<&Identity> for IdentityReport {
    fn from(identity: &Identity) -> Self {
        let Account { account, tier } = &identity.account;
        Self {
            api: identity.api.to_string(),
            attribute: identity.attribute.to_string(),
            hash: short_hash(&identity.value),
            account: account.to_string(),
            tier: tier.as_ref().map(ToString::to_string),
        }
    }
}

pub(super) async fn list_overrides(port: &AdminPort, _: HttpRequest) -> HttpResult {
    let overrides = port.service.overrides().into_iter().map(OverrideReport::from);
    Ok(respond_json(&OverrideList { overrides: overrides.collect() }))
}

pub(super) async fn set_override(port: &AdminPort, request: HttpRequest) -> HttpResult {
    const FIELDS: [&str; 9] =
        ["api", "limit", "key", "quota", "mode", "until", "for", "who", "reason"];
    let set: SetOverride = parse(&request, &FIELDS)?;
    let set_at = port.service.clock.now().utc;
    let until = until(set.until, set.span, set_at)?;
    let mode = set.mode.map(|word| {
        let mode = Mode::ALL.into_iter().find(|mode| mode.name() == word);
        mode.ok_or_else(|| wrong(format!("`mode` must be enforce, shadow or off, but is `{word}`")))
    });
    let (mode, quota) = (mode.transpose()?, set.quota);
    if quota.is_none() && mode.is_none() {
        return Err(wrong("an override needs a `quota`, a `mode` or both"));
    }
    let mut record = OverrideRecord {
        api: needed("api", set.api)?,
        limit: needed("limit", set.limit)?,
        key: key(set.key)?,
        quota,
        mode,
        until,
        set_at,
        who: set.who.unwrap_or_default(),
        reason: set.reason.unwrap_or_default(),
    };
    let (api, limit, who) = (record.api.clone(), record.limit.clone(), record.who.clone());
    let (usual, stored) = spellings(port, &api, &limit, record.key.as_deref());
    record.key.clone_from(&usual);
    let made = make_change(port, &request, OperatorChange::SetOverride(record)).await?;
    for key in stored.into_iter().filter(|key| *key != usual) {
        let (api, limit, who) = (api.clone(), limit.clone(), who.clone());
        make_change(port, &request, OperatorChange::RemoveOverride { api, limit, key, who })
            .await?;
    }
    Ok(respond(&request, made))
}

/// The key of an override. `None` is every key.
type OverrideKey = Option<Vec<(String, String)>>;

/// A key with its addresses in their usual spelling, and the keys of the overrides that mean the
/// same. Data of 406ee3e has them as they were typed.
///
/// A change names its key exactly, so that nodes of every version apply it alike.
fn spellings(
    port: &AdminPort,
    api: &str,
    limit: &str,
    key: Option<&[(String, String)]>,
) -> (OverrideKey, Vec<OverrideKey>) {
    let loaded = port.service.policy.load();
    let usual_of = |key: Option<&[_]>| key.map(|key| loaded.policy.usual_key(api, limit, key));
    let usual = usual_of(key);
    let all = port.service.overrides().into_iter().map(|set| set.record);
    let stored = all.filter(|of| of.api == api && of.limit == limit).map(|of| of.key);
    let stored = stored.filter(|key| usual_of(key.as_deref()) == usual).collect();
    (usual, stored)
}

pub(super) async fn remove_override(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let named: NamedOverride = parse(&request, &["api", "limit", "key", "who"])?;
    let (api, limit) = (needed("api", named.api)?, needed("limit", named.limit)?);
    let (usual, mut stored) = spellings(port, &api, &limit, key(named.key)?.as_deref());
    let who = named.who.unwrap_or_default();
    let removal = |key| {
        let (api, limit, who) = (api.clone(), limit.clone(), who.clone());
        OperatorChange::RemoveOverride { api, limit, key, who }
    };
    let last = stored.pop().unwrap_or(usual);
    for key in stored {
        make_change(port, &request, removal(key)).await?;
    }
    apply_change(port, &request, removal(last)).await
}

/// Resets one counter of a subject. The body is that of `/v1/usage`, with the `limit` and `place` of one
/// entry of its answer, and a `reason`.
pub(super) async fn reset(port: &AdminPort, request: HttpRequest) -> HttpResult {
    const FIELDS: [&str; 7] = ["api", "method", "path", "attributes", "limit", "place", "reason"];
    let mut fields = fields(&request, &FIELDS)?;
    let (name, place) = (fields.take_needed_text("limit")?, fields.take_text("place")?);
    let reason = fields.take_needed_text("reason")?;
    let reason = &reason[..reason.floor_char_boundary(REASON_BYTES_MAX)];
    let mut batch = Batch::new(&port.decider);
    let loaded = Arc::clone(batch.loaded());
    let (api, usage) = counters(port, &request, &loaded, fields).await?;
    let counter = usage.uses.into_iter().filter(|of| of.place == place).find_map(|of| {
        let limit = api.limits().get(usize::from(of.limit))?;
        Some((limit, of.charge.ok().filter(|_| limit.full_name() == name)?))
    });
    let Some((limit, charge)) = counter else {
        return Err(wrong(format!("`usage` shows no such counter of `{}`", excerpt(&name))));
    };
    let (mut readings, now) = (Vec::new(), port.service.clock.now());
    let state = &port.service.state;
    // Without a reading, the log says nothing of before.
    let _ = state.peek(&[charge], &state.table().pin(), &mut Stamp::at(now), &mut readings);
    let before = readings.iter().map(|of| format!("{} of {} left", of.remaining(), of.limit()));
    let what =
        format!("counter of {}.{name} {HASH}={:016x}", api.api(), limit.subject_hash(charge.key));
    let item = batch.amend_inline(charge, Amend::Set(0), None);
    let after = format!("asked to reset, reason {}", crate::policy::printable_quoted(reason));
    // Logged first, because the client may leave while the cluster decides.
    request.log(&port.service, what, before.collect(), after);
    checks::amend(batch, api, &[item]).await
}

/// Lists identities, sorted, and how many there are. `?api=` and `?attribute=` select some of them.
pub(super) async fn list_identities(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let [api, attribute, value] = ["api", "attribute", "value"].map(|name| request.parameter(name));
    let is = |wanted: &Option<Vec<u8>>, found: &[u8]| wanted.as_ref().is_none_or(|it| it == found);
    let loaded = port.service.policy.load();
    let identities = loaded.identities.iter().filter(|identity| {
        is(&api, identity.api.as_bytes())
            && is(&attribute, identity.attribute.as_bytes())
            && value.as_ref().is_none_or(|it| old_names::has_value(identity, it, &loaded.policy))
    });
    let mut found: Vec<&Identity> = identities.collect();
    found.sort_unstable_by_key(|identity| (&identity.api, &identity.attribute, &identity.value));
    let all = found.len();
    let listed = found.into_iter().take(LISTED_MAX).map(IdentityReport::from);
    Ok(respond_json(&IdentityList { identities: listed.collect(), all }))
}

/// Finds an identity by its value, which is in the body and not in the path: others may log paths.
pub(super) async fn find_identity(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let named = parse(&request, &["api", "attribute", "value"])?;
    let (api, attribute, hashes) = identity(port, named)?;
    let found = recorded(port, &hashes).into_iter().next();
    let found = found.map(|(value, account)| Identity { api, attribute, value, account });
    let found: Vec<_> = found.iter().map(IdentityReport::from).collect();
    Ok(respond_json(&IdentityList { all: found.len(), identities: found }))
}

pub(super) async fn put_identity(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let mut put: NamedIdentity =
        parse(&request, &["api", "attribute", "value", "account", "tier"])?;
    let account = needed("account", put.account.take())?.into();
    let account = Account { account, tier: put.tier.take().map(Into::into) };
    let (api, attribute, hashes) = identity(port, put)?;
    let unusual = recorded(port, &hashes).pop().filter(|(value, _)| *value != hashes[0]);
    let [value, _] = hashes;
    let identity = Identity { api: api.clone(), attribute: attribute.clone(), value, account };
    let mut made = make_change(port, &request, OperatorChange::PutIdentity(identity)).await?;
    if let Some((value, account)) = unusual {
        let removal = OperatorChange::RemoveIdentity { api, attribute, value };
        make_change(port, &request, removal).await?;
        if let ChangeResult::IdentityPut { before, .. } = &mut made {
            before.get_or_insert(account);
        }
    }
    Ok(respond(&request, made))
}

pub(super) async fn remove_identity(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let named = parse(&request, &["api", "attribute", "value"])?;
    let (api, attribute, hashes) = identity(port, named)?;
    let mut values = recorded(port, &hashes).into_iter().map(|(value, _)| value);
    let removal = |value| {
        let (api, attribute) = (api.clone(), attribute.clone());
        OperatorChange::RemoveIdentity { api, attribute, value }
    };
    let [usual, _] = hashes;
    let in_force = values.next().unwrap_or(usual);
    for value in values {
        make_change(port, &request, removal(value)).await?;
    }
    apply_change(port, &request, removal(in_force)).await
}

/// The API and the attribute of an identity, and the hashes of its value in the usual spelling and
/// as it was sent.
type HashedIdentity = (Box<str>, Box<str>, [Box<[u8]>; 2]);

/// Those of the hashes that are recorded, each once and with its account.
fn recorded(port: &AdminPort, hashes: &[Box<[u8]>; 2]) -> Vec<(Box<[u8]>, Account)> {
    let loaded = port.service.policy.load();
    let distinct = hashes.iter().take(if hashes[0] == hashes[1] { 1 } else { 2 });
    distinct
        .filter_map(|hash| Some((hash.clone(), loaded.identities.find(hash)?.clone())))
        .collect()
}

fn identity(port: &AdminPort, named: NamedIdentity) -> Result<HashedIdentity, HttpError> {
    let attribute = needed("attribute", named.attribute)?;
    let api = named.api.map_or_else(|| only_api(port, &attribute), Ok)?;
    let value = needed("value", named.value)?;
    let bytes = value.len();
    if !(1..=KEY_VALUE_BYTES_MAX).contains(&bytes) {
        return Err(wrong(format!(
            "`value` must have 1 to {KEY_VALUE_BYTES_MAX} bytes, but has {bytes}"
        )));
    }
    let loaded = port.service.policy.load();
    let hashes = loaded.policy.identity_hashes(&api, &attribute, value.as_bytes());
    Ok((api.into(), attribute.into(), hashes))
}

/// Makes a change on this node, or on all nodes of its cluster, logs it, and answers what came of
/// it.
pub(super) async fn apply_change(
    port: &AdminPort,
    request: &HttpRequest,
    change: OperatorChange,
) -> HttpResult {
    Ok(respond(request, make_change(port, request, change).await?))
}

async fn make_change(
    port: &AdminPort,
    request: &HttpRequest,
    change: OperatorChange,
) -> Result<ChangeResult, HttpError> {
    let [what, before, after] = describe(&port.service, &change);
    let (made, kept) = match port.service.cluster_control.get() {
        Some(cluster_control) => {
            let made = cluster_control.apply_change(&change).await;
            if let Err(Undecided::Unknown) = made {
                request.log(&port.service, what.clone(), before.clone(), perhaps(&after));
            }
            (made?.map_err(wrong)?, PendingSave::default())
        }
        None => port.service.apply_change(change)?,
    };
    // The change is in force, even if the client leaves now or the disk is full.
    request.log(&port.service, what, before, after);
    kept.await?;
    Ok(made)
}

fn respond(request: &HttpRequest, made: ChangeResult) -> HttpResponse {
    let old = old_names::answer(request.head.uri.path(), &made);
    old.map_or_else(|| respond_made(made), |answer| respond_json(&answer))
}

/// What a change leads to that the cluster has not answered: it may be in force or not.
pub(super) fn perhaps(after: &str) -> String {
    format!("perhaps {after}, because the cluster did not answer")
}

#[derive(Serialize)]
struct OverrideSet {
    counters: usize,
}

pub(super) fn respond_made(made: ChangeResult) -> HttpResponse {
    let account = |Account { account, tier }| AccountReport { account, tier };
    let principal = |of: Option<Principal>| of.as_ref().map(PrincipalReport::from);
    match made {
        ChangeResult::OverrideSet(counters) => respond_json(&OverrideSet { counters }),
        ChangeResult::OverrideRemoved(removed) => respond_json(&Removed { api: None, removed }),
        ChangeResult::IdentityPut { api, before } => {
            respond_json(&Recorded { api: Some(api), before: before.map(account) })
        }
        ChangeResult::IdentityRemoved { api, removed } => {
            respond_json(&Removed { api: Some(api), removed: removed.map(account) })
        }
        ChangeResult::PrincipalPut(before) => {
            respond_json(&Recorded { api: None, before: principal(before) })
        }
        ChangeResult::PrincipalRemoved(removed) => {
            respond_json(&Removed { api: None, removed: principal(removed) })
        }
        ChangeResult::Policy(to) => respond_json(&PolicyApplied { version: version_text(to) }),
    }
}

pub(super) fn wrong(message: impl Into<String>) -> HttpError {
    HttpError::bad_request("BAD_REQUEST", message)
}

/// Reads the fields of a change. One that is `null` counts as absent.
pub(super) fn fields(request: &HttpRequest, allowed: &[&str]) -> Result<Fields, HttpError> {
    let mut fields = Fields::parse(&request.body)?.only(allowed)?;
    fields.0.retain(|_, value| !value.is_null());
    Ok(fields)
}

/// Reads a change. Unlike those of serde, its errors name the field that has the wrong type.
pub(super) fn parse<T: DeserializeOwned>(
    request: &HttpRequest,
    allowed: &[&str],
) -> Result<T, HttpError> {
    let Fields(fields) = fields(request, allowed)?;
    for (name, found) in &fields {
        let are_names = found.as_array().is_some_and(|all| all.iter().all(Value::is_string));
        match &**name {
            "apis" if !are_names => return Err(wrong_field(name, found, "an array of names")),
            "apis" | "key" => {}
            _ if !found.is_string() => return Err(wrong_field(name, found, "a string")),
            _ => {}
        }
    }
    serde_json::from_value(fields.into()).map_err(|error| wrong(error.to_string()))
}

/// Reads the attributes of the subjects that an override is for. `None` is everybody, which a
/// client must write as `"*"`: to leave the field out may be a mistake.
fn key(found: Option<Value>) -> Result<OverrideKey, HttpError> {
    let wrong_key = || wrong("field `key` must be an object of strings, or \"*\" for everybody");
    let pair = |(name, value)| Some((name, attribute_text(value).ok()?));
    match found {
        Some(Value::String(text)) if text == EVERYBODY => Ok(None),
        Some(Value::Object(attributes)) if !attributes.is_empty() => {
            attributes.into_iter().map(pair).collect::<Option<_>>().map(Some).ok_or_else(wrong_key)
        }
        _ => Err(wrong_key()),
    }
}

/// Reads the end of an override, which is `until` a time or `for` a duration.
fn until(
    until: Option<String>,
    span: Option<String>,
    now: UtcTime,
) -> Result<Option<UtcTime>, HttpError> {
    match (until, span) {
        (None, None) => Ok(None),
        (Some(until), None) => parse_time(&until).map(Some).ok_or_else(|| {
            wrong(format!(
                "`until` must be a day or a time, such as 2027-01-01 or 2027-01-01T12:00:00Z, but \
                 is `{until}`"
            ))
        }),
        (None, Some(text)) => match parse_duration(&text) {
            Ok(duration) => Ok(Some(now.after(duration))),
            Err(error) => Err(wrong(format!("field `for`: {error}"))),
        },
        (Some(_), Some(_)) => Err(wrong("an override may have `until` or `for`, but it has both")),
    }
}

/// The API of an identity that names none. The attribute must identify accounts in one API only.
fn only_api(port: &AdminPort, attribute: &str) -> Result<String, HttpError> {
    let loaded = port.service.policy.load();
    let identifies = |api: &&str| {
        let handle = loaded.policy.handle_of(api, None);
        handle.is_some_and(|handle| handle.identities().any(|known| known == attribute))
    };
    let found: Vec<&str> = loaded.policy.apis().filter(identifies).collect();
    match found.as_slice() {
        [api] => Ok((*api).to_owned()),
        [] => Err(wrong(format!("`{attribute}` identifies accounts in no API of the policy"))),
        apis => {
            let apis = apis.join(", ");
            Err(wrong(format!("`{attribute}` identifies accounts in {apis}: say which `api`")))
        }
    }
}
