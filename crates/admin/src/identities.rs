//! Handlers that store, find and remove single identities and accounts.
//!
//! An identity maps the hash of an attribute value, such as an API key, to an account.

use tollkeeper_frontends::http::json::required;
use tollkeeper_frontends::http::request::HttpRequest;
use tollkeeper_frontends::http::response::{HttpError, HttpResult, respond_json};
use tollkeeper_policy::{
    ACCOUNT, Account, AccountRef, IdentityIndex, account_attribute, short_hash,
};
use tollkeeper_service::{HashedIdentity, IdentityName, IdentityValue, LoadedPolicy, Row};

use super::AdminPort;
use super::bodies::{IdentityList, IdentityReport, IdentityRequest};
use super::changes::apply_row;
use super::input::{invalid_request, parse};

/// Responds with the identity or account, followed by the account's attributes. The value is in the
/// body because proxies may log URLs.
pub(super) async fn find_identity(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let name = parse_identity_or_account(&request)?;
    let loaded = port.service.loaded();
    let named = match &name.value {
        IdentityValue::Plain(account) if name.attribute == ACCOUNT => Some(account.clone()),
        _ => None,
    };

    let HashedIdentity { api, attribute, canonical, verbatim } =
        name.hashed(&loaded.policy).map_err(invalid_request)?;
    let mut hashes = [canonical].into_iter().chain(verbatim);
    let found = hashes.find_map(|hash| IdentityReport::find(&loaded, &api, &attribute, &hash));

    let account = named.or_else(|| Some(found.as_ref()?.account.clone()));
    let attributes =
        account.iter().flat_map(|account| IdentityReport::for_account(&loaded, &api, account));
    Ok(respond_json(&IdentityList::single_page(found.into_iter().chain(attributes).collect())))
}

pub(super) async fn put_identity(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let IdentityRequest { api, attribute, value, account, tier } =
        parse(&request, &["api", "attribute", "value", "account", "tier"])?;
    let account = required("account", account)?;
    let row = match (attribute, value, tier) {
        (None, None, Some(tier)) => Row::PutAccount { api, account, tier },
        (attribute, value, tier) => {
            let name = identity_name(api, attribute, value)?;
            Row::PutIdentity { name, account, tier, key_tier: None }
        }
    };
    apply_row(port, &request, row).await
}

pub(super) async fn remove_identity(port: &AdminPort, request: HttpRequest) -> HttpResult {
    apply_row(port, &request, Row::RemoveIdentity(parse_identity_or_account(&request)?)).await
}

fn parse_identity_or_account(request: &HttpRequest) -> Result<IdentityName, HttpError> {
    let IdentityRequest { api, attribute, value, account, .. } =
        parse(request, &["api", "attribute", "value", "account"])?;
    match account {
        None => identity_name(api, attribute, value),
        Some(_) if attribute.is_some() || value.is_some() => Err(invalid_request(
            "specify either an identity (`attribute` and `value`) or an `account`, but not both",
        )),
        Some(account) => Ok(IdentityName::for_account(api, account)),
    }
}

fn identity_name(
    api: Option<String>,
    attribute: Option<String>,
    value: Option<String>,
) -> Result<IdentityName, HttpError> {
    let attribute = required("attribute", attribute)?;
    let value = required("value", value)?;
    Ok(IdentityName { api, attribute, value: IdentityValue::Plain(value) })
}

impl IdentityReport {
    /// Returns a function that builds the reports of one index, reusing the hashers.
    pub(super) fn factory<'a>(
        loaded: &'a LoadedPolicy,
        api: &'a str,
        attribute: &'a str,
    ) -> impl Fn(&[u8], AccountRef<'a>) -> Self {
        let hasher = loaded.policy.identity_hasher(api, attribute);
        let accounts = loaded.policy.identity_hasher(api, ACCOUNT);
        move |hash, recorded| {
            let account_record = loaded.identities.find(&accounts, recorded.account);
            let Account { account, tier } = account_record.unwrap_or(recorded).into();
            let tier = tier.map(String::from);
            let name = account_attribute(attribute);
            let tier = tier.filter(|_| name.is_none() || account_record.is_some());
            Self {
                api: api.to_owned(),
                attribute: name.unwrap_or(attribute).to_owned(),
                value: name.and(Account::from(recorded).tier).map(String::from),
                hash: short_hash(hash),
                account: account.into(),
                key_tier: tier.clone().filter(|_| account_record.is_none()),
                tier,
                id: hasher.format_id(hash),
            }
        }
    }

    /// Returns the attributes that are recorded for `account`.
    pub(super) fn for_account(loaded: &LoadedPolicy, api: &str, account: &str) -> Vec<Self> {
        let mut reports = Vec::new();
        for (_, IdentityIndex { attribute, .. }) in loaded.identities.account_indexes(api) {
            let hash = loaded.policy.identity_hash(api, attribute, account.as_bytes());
            reports.extend(Self::find(loaded, api, attribute, &hash));
        }
        reports
    }

    pub(super) fn find(
        loaded: &LoadedPolicy,
        api: &str,
        attribute: &str,
        hash: &[u8],
    ) -> Option<Self> {
        let recorded = loaded.identities.get(api, attribute, hash)?;
        Some(Self::factory(loaded, api, attribute)(hash, recorded))
    }
}
