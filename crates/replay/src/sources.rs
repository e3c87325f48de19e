//! Maps a policy's attributes and meters to the fields of the logs.
//!
//! A [`Handle`] expects each attribute at a position called its slot, and a [`Log`] has its own
//! field order. If `user` has slot 2 and field index 4, then `slots[2]` is 4.

use tollkeeper_policy::{Handle, Identities, Origin};

use crate::log::Log;

pub(crate) struct ValueSources {
    /// The field index for each slot.
    pub(crate) slots: Vec<usize>,
    /// For each slot, whether neither the logs nor the identity records can supply a value.
    pub(crate) is_missing: Vec<bool>,
    /// For each meter, the indexes of the fields to add up.
    pub(crate) meters: Vec<Vec<usize>>,
    /// The meters that are only charged by reports, after the response.
    pub(crate) reported_meters: Vec<usize>,
}

impl ValueSources {
    pub(crate) fn new(handle: &Handle, log: &Log, identities: &Identities) -> Self {
        let knows_accounts = knows_accounts(handle, log, identities);

        let mut slots = Vec::new();
        let mut is_missing = Vec::new();
        for slot in handle.slots() {
            let is_recorded =
                knows_accounts && is_derived_from_account(handle, identities, &slot.name);
            slots.extend(log.attribute_indexes(&slot.name).next());
            is_missing.push(!is_in_log(handle, log, &slot.name) && !is_recorded);
        }

        let mut meters = Vec::new();
        let mut reported_meters = Vec::new();
        for (index, name) in handle.meters().iter().enumerate() {
            meters.push(log.meter_indexes(name).collect());

            let mut limits =
                handle.limits().iter().filter(|limit| limit.pricing.reads_meter(index));
            if limits.all(|limit| limit.charging.counts_reports()) {
                reported_meters.push(index);
            }
        }

        Self { slots, is_missing, meters, reported_meters }
    }
}

/// Returns whether the logs have the attribute itself, or the header or query string that carries
/// it.
fn is_in_log(handle: &Handle, log: &Log, name: &str) -> bool {
    let origin = handle.slot(name).and_then(|slot| handle.slots().origin(slot));
    let has_carrier =
        origin.and_then(Origin::carrier).is_some_and(|carrier| log.has_attribute(carrier));
    let has_query = matches!(origin, Some(Origin::Query(_))) && log.stats.has_queries;
    log.has_attribute(name) || has_carrier || has_query
}

/// Returns whether requests can be attributed to accounts, directly or through identity records.
fn knows_accounts(handle: &Handle, log: &Log, identities: &Identities) -> bool {
    let mut logged_keys = handle.identities().filter(|name| is_in_log(handle, log, name));
    is_in_log(handle, log, "account")
        || logged_keys.any(|name| identities.has_identity_index(handle.api(), name))
}

/// Returns whether a known account makes up for the attribute's absence from the logs.
fn is_derived_from_account(handle: &Handle, identities: &Identities, name: &str) -> bool {
    match name {
        "account" => true,
        "tier" => !identities.is_empty(),
        _ if handle.identities().any(|known| known == name) => true,
        _ => handle.account_attributes().any(|known| known == name) && !identities.is_empty(),
    }
}
