//! Copy-on-write storage for idempotency keys, and their encoding, which
//! `docs/internals/formats/disk.md` specifies.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::billing::adjustment::LimitAdjustment;
use crate::chain::Payers;
use crate::fields::{put_u32s, read_array, read_bool, read_list, read_u32, read_u64};
use crate::page::Page;
use crate::permit::PermitId;
use crate::session::IssuedPermit;
use crate::time::Timestamp;

use super::{IdempotencyKey, IdempotencyRecord, KeyHash, RecordExtras};

/// The part of the idempotency keys' state that snapshots hold. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SavedIdempotencyKeys {
    /// The records, grouped by the first byte of their hash. No page is empty.
    pages: BTreeMap<u8, Page<BTreeMap<KeyHash, IdempotencyRecord>>>,
    /// For each owner, the latest completion time among its expired or evicted keys of checks.
    pub forgotten_through: BTreeMap<u16, Timestamp>,
}

impl SavedIdempotencyKeys {
    pub(super) fn get(&self, name: KeyHash) -> Option<&IdempotencyRecord> {
        self.pages.get(&name[0])?.get(&name)
    }

    pub(super) fn insert(&mut self, name: KeyHash, record: IdempotencyRecord) {
        self.pages.entry(name[0]).or_default().insert(name, record);
    }

    pub(super) fn remove(&mut self, name: KeyHash) -> Option<IdempotencyRecord> {
        let page = self.pages.get_mut(&name[0])?;
        let record = page.remove(&name);
        if page.is_empty() {
            self.pages.remove(&name[0]);
        }
        record
    }

    pub(super) fn records(&self) -> impl Iterator<Item = (&KeyHash, &IdempotencyRecord)> {
        self.pages.values().flat_map(Page::sorted)
    }

    /// Returns one closure for each record, in hash order, that appends the record's encoding.
    pub fn encoders(&self) -> impl Iterator<Item = impl Fn(&mut Vec<u8>)> {
        self.records().map(|(name, record)| |out: &mut Vec<u8>| record.encode(*name, out))
    }

    /// Decodes and inserts one record. Returns `None` if the input is invalid.
    pub fn decode(&mut self, bytes: &mut &[u8]) -> Option<()> {
        let id = IdempotencyKey::decode(bytes)?;
        let completed_at = Timestamp::from_nanos(read_u64(bytes)?);
        let completed_second = read_u32(bytes)?;
        let mut record = IdempotencyRecord::new(id, completed_at, completed_second);
        record.payers = Payers(u16::from_le_bytes(read_array(bytes)?));
        record.replays = u16::from_le_bytes(read_array(bytes)?);
        record.is_revoked = read_bool(bytes)?;

        if read_bool(bytes)? {
            let permit = if read_bool(bytes)? { Some(read_permit(bytes)?) } else { None };
            let adjustments = read_list(bytes, LimitAdjustment::decode)?;
            record.extras = Some(Box::new(RecordExtras { permit, adjustments }));
        }

        self.insert(id.hash, record);
        Some(())
    }
}

impl IdempotencyKey {
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend(self.hash);
        put_u32s(&[self.request_hash, self.ttl_secs], out);
        out.extend(self.owner.to_le_bytes());
        out.push(self.is_adjustment.into());
    }

    pub fn decode(bytes: &mut &[u8]) -> Option<Self> {
        Some(Self {
            hash: read_array(bytes)?,
            request_hash: read_u32(bytes)?,
            ttl_secs: read_u32(bytes)?,
            owner: u16::from_le_bytes(read_array(bytes)?),
            is_adjustment: read_bool(bytes)?,
        })
    }
}

impl IdempotencyRecord {
    fn encode(&self, hash: KeyHash, out: &mut Vec<u8>) {
        let Self { request_hash, ttl_secs, owner, is_adjustment, .. } = *self;
        IdempotencyKey { hash, request_hash, ttl_secs, owner, is_adjustment }.encode(out);
        out.extend(self.completed_at.as_nanos().to_le_bytes());
        put_u32s(&[self.completed_second], out);
        out.extend(self.payers.0.to_le_bytes());
        out.extend(self.replays.to_le_bytes());
        out.push(self.is_revoked.into());
        out.push(self.extras.is_some().into());

        let Some(record_extras) = &self.extras else { return };
        out.push(record_extras.permit.is_some().into());
        if let Some(IssuedPermit { id, expires_at, references }) = record_extras.permit {
            out.extend(id.0);
            out.extend(expires_at.as_nanos().to_le_bytes());
            put_u32s(&[references], out);
        }
        put_u32s(&[record_extras.adjustments.len() as u32], out);
        for change in &record_extras.adjustments {
            change.encode(out);
        }
    }
}

fn read_permit(bytes: &mut &[u8]) -> Option<IssuedPermit> {
    Some(IssuedPermit {
        id: PermitId(read_array(bytes)?),
        expires_at: Timestamp::from_nanos(read_u64(bytes)?),
        references: read_u32(bytes)?,
    })
}
