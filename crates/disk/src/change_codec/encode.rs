//! Encodes operator changes.
//!
//! The Raft log and the change file store individual changes. A snapshot stores their result, the
//! [`OperatorRecords`], as one change per override, identity and principal.

use std::io;

use tollkeeper_engine::codec::ByteWriter;
use tollkeeper_engine::kinds::Boundaries;
use tollkeeper_engine::quota::Quota;
use tollkeeper_engine::session::RequestId;
use tollkeeper_engine::time::Now;
use tollkeeper_policy::{
    AccountRef, CreditChanges, Identity, Mode, OperatorChange, OperatorRecords, OverrideRecord,
    Principal, SetCounter,
};

use crate::chunks::{CHUNK_BYTES, LazyChunks, Sink};

use super::{KIND_BYTES, kind};

/// Encodes `change` as its kind followed by its payload.
pub fn encode_change(change: &OperatorChange) -> Vec<u8> {
    let mut out = Vec::new();
    put_with_kind(&mut out, |out| put_change(out, change));
    out
}

/// Appends the length, kind and payload of `change`.
pub fn put_framed_change(out: &mut Vec<u8>, change: &OperatorChange) {
    put_frame(out, |out| put_change(out, change));
}

/// Appends a frame. `put` appends the payload and returns the kind.
fn put_frame(out: &mut Vec<u8>, put: impl FnOnce(&mut Vec<u8>) -> u16) {
    out.write_bytes_with(|out| put_with_kind(out, put));
}

fn put_with_kind(out: &mut Vec<u8>, put: impl FnOnce(&mut Vec<u8>) -> u16) {
    let start = out.len();
    out.write_u16(0);
    let kind = put(out);
    out[start..][..KIND_BYTES].copy_from_slice(&kind.to_le_bytes());
}

/// Encodes all overrides, identities and principals as the framed changes that recreate them.
pub fn encode_records(records: OperatorRecords) -> LazyChunks {
    LazyChunks::new(move |sink| write_records(&records, sink)).into_records()
}

fn write_records(records: &OperatorRecords, sink: Sink<'_>) -> io::Result<()> {
    let mut chunk = Vec::new();
    for stored in records.overrides.oldest_first() {
        put_framed_change(&mut chunk, &OperatorChange::SetOverride(stored.record));
        flush_if_full(&mut chunk, sink)?;
    }

    for index in records.identities.identity_indexes() {
        for (hash, account) in index.iter_from(0) {
            put_frame(&mut chunk, |out| {
                put_identity(out, &index.api, &index.attribute, &hash, account)
            });
            flush_if_full(&mut chunk, sink)?;
        }
    }

    for principal in records.principals.iter() {
        put_framed_change(&mut chunk, &OperatorChange::PutPrincipal(principal.clone()));
        flush_if_full(&mut chunk, sink)?;
    }
    sink(&chunk)
}

fn flush_if_full(chunk: &mut Vec<u8>, sink: Sink<'_>) -> io::Result<()> {
    if chunk.len() >= CHUNK_BYTES {
        sink(chunk)?;
        chunk.clear();
    }
    Ok(())
}

/// Appends the payload of `change` and returns its kind.
pub(crate) fn put_change(out: &mut Vec<u8>, change: &OperatorChange) -> u16 {
    match change {
        OperatorChange::SetOverride(record) => {
            put_override(out, record);
            kind::SET_OVERRIDE
        }
        OperatorChange::RemoveOverride { api, limit, key, author, layer } => {
            out.write_bytes(api.as_bytes());
            out.write_bytes(limit.as_bytes());
            put_key(out, key.as_deref());
            out.write_bytes(author.as_bytes());
            put_layer(out, *layer);
            kind::REMOVE_OVERRIDE
        }
        OperatorChange::PutIdentity(Identity { api, attribute, value, account }) => {
            let tier = account.tier.as_deref();
            let account = account.account.as_bytes();
            let account = AccountRef { account, tier: tier.map(str::as_bytes) };
            put_identity(out, api, attribute, value, account)
        }
        OperatorChange::Batch(changes) => {
            out.write_u32(changes.len() as u32);
            for change in changes {
                put_framed_change(out, change);
            }
            kind::BATCH
        }
        OperatorChange::RemoveIdentity { api, attribute, value } => {
            out.write_bytes(api.as_bytes());
            out.write_bytes(attribute.as_bytes());
            out.write_bytes(value);
            kind::REMOVE_IDENTITY
        }
        OperatorChange::SetCounters(set) => {
            let (session, sequence) = match set.id {
                Some(RequestId::Numbered { session, sequence }) => (session, sequence),
                // Sequence number 0 means no `RequestId`. No frontend sets counters with an
                // idempotency key (`RequestId::Key`).
                _ => (0, 0),
            };
            let Now { time, utc, .. } = set.now;
            out.write_u64s(&[time.as_nanos(), utc.as_nanos(), set.used, session, sequence]);
            // The cast is lossless: a valid change has at most `CHARGES_MAX` counters.
            out.write_u16(set.counters.len() as u16);
            for counter in &set.counters {
                put_counter(out, counter);
            }
            kind::SET_COUNTERS
        }
        OperatorChange::PutPrincipal(Principal { name, token, permissions, apis }) => {
            out.write_bytes(name.as_bytes());
            out.push(token.is_some().into());
            out.extend_from_slice(token.as_ref().map_or(&[], |token| token));
            // The cast is lossless: a valid principal has at most `PRINCIPAL_APIS_MAX` APIs.
            out.extend_from_slice(&[permissions.bits(), apis.len() as u8]);
            for api in apis {
                out.write_bytes(api.as_bytes());
            }
            kind::PUT_PRINCIPAL
        }
        OperatorChange::RemovePrincipal(name) => {
            out.write_bytes(name.as_bytes());
            kind::REMOVE_PRINCIPAL
        }
        OperatorChange::Credits(credits) => {
            put_credit_changes(out, credits);
            kind::CREDITS
        }
    }
}

fn put_credit_changes(out: &mut Vec<u8>, credits: &CreditChanges) {
    out.write_u32(credits.at);
    out.write_u16(credits.changes.len() as u16);
    for credit_change in &credits.changes {
        credit_change.encode(out);
    }
}

/// Appends the payload of a `PutIdentity` change and returns its kind.
fn put_identity(
    out: &mut Vec<u8>,
    api: &str,
    attribute: &str,
    hash: &[u8],
    owner: AccountRef<'_>,
) -> u16 {
    out.write_bytes(api.as_bytes());
    out.write_bytes(attribute.as_bytes());
    out.write_bytes(hash);
    out.write_bytes(owner.account);
    put_optional_text(out, owner.tier);
    kind::PUT_IDENTITY
}

fn put_optional_text(out: &mut Vec<u8>, text: Option<&[u8]>) {
    out.push(text.is_some().into());
    if let Some(text) = text {
        out.write_bytes(text);
    }
}

fn put_key(out: &mut Vec<u8>, key: Option<&[(String, String)]>) {
    out.push(key.is_some().into());
    if let Some(key) = key {
        // The cast is lossless: a valid key has at most `KEY_ATTRIBUTES_MAX` attributes.
        out.push(key.len() as u8);
        for (name, value) in key {
            out.write_bytes(name.as_bytes());
            out.write_bytes(value.as_bytes());
        }
    }
}

fn put_override(out: &mut Vec<u8>, record: &OverrideRecord) {
    out.write_bytes(record.api.as_bytes());
    out.write_bytes(record.limit.as_bytes());
    put_key(out, record.key.as_deref());
    put_optional_text(out, record.quota.as_deref().map(str::as_bytes));

    let mode = record.mode.and_then(|mode| Mode::ALL.into_iter().position(|known| known == mode));
    // Modes are numbered from 1, because 0 encodes `None`.
    out.push(mode.map_or(0, |index| index as u8 + 1));

    out.push(record.until.is_some().into());
    let until = record.until.unwrap_or_default();
    out.write_u64s(&[until.as_nanos(), record.set_at.as_nanos()]);

    out.write_bytes(record.author.as_bytes());
    out.write_bytes(record.reason.as_bytes());
    put_layer(out, record.layer);
}

/// Appends an override's layer, which must be the last field of the payload. Layer 0 is omitted, so
/// that releases without layers can read the change.
fn put_layer(out: &mut Vec<u8>, layer: u8) {
    if layer > 0 {
        out.push(layer);
    }
}

fn put_counter(out: &mut Vec<u8>, counter: &SetCounter) {
    out.write_key(counter.key);
    out.push(counter.quota.kind() as u8);
    out.write_u64s(&quota_to_words(&counter.quota));
    for name in [&counter.api, &counter.limit, &counter.window] {
        out.write_bytes(name.as_bytes());
    }
}

/// Returns a quota's parameters, or zeros if the quota has no counter that could be set.
fn quota_to_words(quota: &Quota) -> [u64; 5] {
    match quota {
        Quota::Bucket(bucket) => {
            let (units, window) = bucket.rate();
            [units, window.get(), bucket.burst(), 0, 0]
        }
        Quota::Sliding(sliding) => {
            [sliding.units(), sliding.window().get(), sliding.block().get(), 0, 0]
        }
        Quota::Fixed(fixed) => [fixed.units(), fixed.window().get(), fixed.align() as u64, 0, 0],
        Quota::Calendar(calendar) => {
            let Boundaries { opens_at, ends_at, next_ends_at } = calendar.boundaries();
            let period = calendar.period() as u64;
            [calendar.units(), period, opens_at.into(), ends_at.into(), next_ends_at.into()]
        }
        Quota::Concurrent(concurrent) => [concurrent.units(), concurrent.lease().get(), 0, 0, 0],
        Quota::Level(level) => [level.units(), 0, 0, 0, 0],
        Quota::Cap(_) | Quota::Prepaid(_) | Quota::Unlimited(_) | Quota::Blocked(_) => [0; 5],
    }
}
