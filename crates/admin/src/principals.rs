//! Handlers for `/v1/principals`, which manage clients and their permissions.

use tollkeeper_frontends::http::json::required;
use tollkeeper_frontends::http::request::HttpRequest;
use tollkeeper_frontends::http::response::{HttpError, HttpResult, respond_json};
use tollkeeper_policy::{OperatorChange, Permissions, Principal, PrincipalError, TokenHash};

use super::AdminPort;
use super::bodies::{PrincipalList, PrincipalReport, PutPrincipal, RemovePrincipal};
use super::changes::apply_change;
use super::input::{invalid_request, parse};

impl From<&Principal> for PrincipalReport {
    fn from(principal: &Principal) -> Self {
        Self {
            name: principal.name.to_string(),
            rights: principal.permissions.to_string(),
            apis: principal.apis.iter().map(ToString::to_string).collect(),
            has_token: principal.token.is_some(),
        }
    }
}

pub(super) async fn list(port: &AdminPort, _: HttpRequest) -> HttpResult {
    let principals = port.decider.principals().iter().map(PrincipalReport::from).collect();
    Ok(respond_json(&PrincipalList { principals }))
}

pub(super) async fn put(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let put: PutPrincipal = parse(&request, &["name", "rights", "apis", "token_sha256"])?;
    let principal = Principal {
        name: required("name", put.name)?.into(),
        token: put.token_sha256.map(|text| parse_token_hash(&text)).transpose()?,
        permissions: Permissions::parse(&required("rights", put.rights)?)
            .map_err(invalid_request)?,
        apis: put.apis.into_iter().map(Into::into).collect(),
    };

    // An admin cannot be restricted to some APIs, but one that is already stored may still get a
    // new token.
    let is_stored = port.decider.principals().find_by_name(&principal.name).is_some_and(|stored| {
        stored.permissions == principal.permissions && stored.apis == principal.apis
    });
    if principal.is_admin_with_api_list() && !is_stored {
        return Err(invalid_request(PrincipalError::AdminWithApiList));
    }
    apply_change(port, &request, OperatorChange::PutPrincipal(principal)).await
}

pub(super) async fn remove(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let name = required("name", parse::<RemovePrincipal>(&request, &["name"])?.name)?;
    apply_change(port, &request, OperatorChange::RemovePrincipal(name.into())).await
}

fn parse_token_hash(text: &str) -> Result<TokenHash, HttpError> {
    let digit = |byte: u8| char::from(byte).to_digit(16);
    let byte = |pair: &[u8]| Some((digit(pair[0])? << 4 | digit(*pair.get(1)?)?) as u8);
    let bytes: Option<Vec<u8>> = text.as_bytes().chunks(2).map(byte).collect();
    let hash = bytes.and_then(|bytes| bytes.try_into().ok());
    hash.ok_or_else(|| invalid_request("`token_sha256` must be 64 hexadecimal digits"))
}
