//! The account card of the subject page, with the account's tier, attributes and keys.

use std::sync::Arc;

use maud::{Html, html};
use serde_json::json;
use tollkeeper_frontends::http::json::excerpt;
use tollkeeper_frontends::http::response::HttpError;
use tollkeeper_policy::{ACCOUNT, Account, Handle, IdentityIndex, Permissions, is_account_record};
use tollkeeper_service::LoadedPolicy;

use crate::bodies::IdentityReport;
use crate::humanize::thousands;
use crate::input::invalid_request;

use super::components::render_message;
use super::{PageRequest, PageResult};

const KEYS_MAX: usize = 50;

/// There is no index from accounts to keys, so listing keys scans all identities of the API. Up to
/// this many, every refresh scans them. Above it, the operator must ask.
const AUTO_SCAN_MAX: usize = 20_000;

/// Returns the tier in the account's own record.
pub(super) fn tier(loaded: &LoadedPolicy, api: &Handle, account: &str) -> Option<Box<str>> {
    let accounts = loaded.policy.identity_hasher(api.api(), ACCOUNT);
    Account::from(loaded.identities.find(&accounts, account.as_bytes())?).tier
}

/// Returns the indexes of `api` that hold identities rather than account records.
pub(super) fn identity_indexes<'l>(loaded: &'l LoadedPolicy, api: &str) -> Vec<&'l IdentityIndex> {
    let mut identity_indexes = loaded.identities.identity_indexes();
    identity_indexes.retain(|identity_index| {
        *identity_index.api == *api && !is_account_record(&identity_index.attribute)
    });
    identity_indexes
}

/// Renders the card. As in the CLI, seeing or changing identities requires `admin`.
pub(super) async fn card(
    request: &PageRequest<'_>,
    loaded: &LoadedPolicy,
    api: &Handle,
    account: &str,
) -> PageResult {
    if !request.has_permissions(Permissions::ADMIN) {
        let text =
            "Viewing this account's keys and changing its tier require the `admin` permission.";
        return Ok(html! { p .muted { (render_message(text)) } });
    }

    let identities: usize = identity_indexes(loaded, api.api())
        .iter()
        .map(|identity_index| identity_index.count())
        .sum();
    let keys = match identities {
        ..=AUTO_SCAN_MAX => Some(render_keys(request, api.api(), account).await?),
        _ => None,
    };
    let tier = tier(loaded, api, account);
    let is_known = api.tiers().any(|known| Some(known) == tier.as_deref());

    Ok(html! {
        // The id keeps a refresh from reusing a half-filled form for another account.
        section .card.stack.account id={ "account/" (api.api()) "/" (account) } {
            div .heading {
                h3 {
                    "Account " span .name { (account) } " "
                    @match &tier {
                        Some(tier) if is_known => span .tag.good { "tier " (tier) },
                        Some(tier) => span .tag.bad {
                            "tier " (tier) ", not defined in the policy"
                        },
                        None => span .tag { "no tier recorded" },
                    }
                    @for IdentityReport { attribute, value, .. } in IdentityReport::for_account(loaded, api.api(), account) {
                        " " span .tag { (attribute) " " (value.unwrap_or_default()) }
                    }
                }
                @if api.tiers().next().is_some() {
                    details {
                        summary { "Change tier" }
                        form .row data-post="v1/identities" data-done="Tier changed."
                            data-with=(json!({ "api": api.api(), "account": account })) {
                            label {
                                "Tier (used if a request specifies none)"
                                select name="tier" required {
                                    @if !is_known { option value="" { "Choose…" } }
                                    @for other in api.tiers() {
                                        option selected[Some(other) == tier.as_deref()] { (other) }
                                    }
                                }
                            }
                            button { "Set tier" }
                        }
                    }
                }
            }
            @if let Some(keys) = keys { (keys) } @else {
                form .stack data-post="v1/console"
                    data-with=(json!({ "page": "keys", "api": api.api(), "who": account })) {
                    div .heading {
                        span .muted {
                            "Listing this account's keys scans " (thousands(identities as u64))
                            " identities."
                        }
                        button .quiet { "Show keys" }
                    }
                    output .stack {}
                }
            }
        }
    })
}

/// Handles the "Show keys" button.
pub(super) async fn show_keys(request: &PageRequest<'_>) -> PageResult {
    let loaded = request.port.service.loaded_arc();
    let name = &request.query.api;
    let api = loaded.policy.handles().iter().find(|api| api.api() == name);
    let api = api.ok_or_else(|| invalid_request(format!("unknown API `{}`", excerpt(name))))?;
    request.http.authorize(Permissions::ADMIN, api)?;
    render_keys(request, name, &request.query.who).await
}

/// Scans a snapshot of the identities on another thread, so it delays neither checks nor changes.
async fn render_keys(
    request: &PageRequest<'_>,
    api: &str,
    account: &str,
) -> Result<Html, HttpError> {
    let loaded: Arc<LoadedPolicy> = request.port.service.loaded_arc();
    let api = api.to_owned();
    let account = account.to_owned();
    let (keys, count) =
        request.port.search_queue.run(move || find_keys(&loaded, &api, &account)).await?;

    Ok(html! {
        ul .keys hidden[keys.is_empty()] {
            @for key in &keys {
                li {
                    span .muted { (key.attribute) } " " code { (key.hash) }
                    @if let Some(tier) = &key.key_tier { " " span .tag { "tier " (tier) } }
                }
            }
        }
        p .muted {
            @match count {
                0 => "No keys are recorded for this account.",
                1 => "1 key. Only its hash is stored.",
                _ => { (thousands(count as u64)) " keys. Only their hashes are stored." },
            }
            @if count > KEYS_MAX { " " code { "tollkeeper identity list" } " lists all keys." }
        }
    })
}

/// Returns the account's first `KEYS_MAX` keys, and the number of all its keys.
fn find_keys(loaded: &LoadedPolicy, api: &str, account: &str) -> (Vec<IdentityReport>, usize) {
    let mut keys = Vec::new();
    let mut count = 0;
    for index in identity_indexes(loaded, api) {
        let report = IdentityReport::factory(loaded, api, &index.attribute);
        for (hash, identity) in index.iter_from(0) {
            if identity.account != account.as_bytes() {
                continue;
            }
            count += 1;
            if count <= KEYS_MAX {
                keys.push(report(&hash, identity));
            }
        }
    }
    (keys, count)
}
