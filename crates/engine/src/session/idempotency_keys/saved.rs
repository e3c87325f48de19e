//! Copy-on-write storage for idempotency keys, and their encoding, which
//! `docs/internals/formats/disk.md` specifies.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::billing::adjustment::LimitAdjustment;
use crate::chain::Payers;
use crate::codec::{ByteReader, ByteWriter};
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
        let completed_at = Timestamp::from_nanos(bytes.read_u64()?);
        let completed_second = bytes.read_u32()?;
        let mut record = IdempotencyRecord::new(id, completed_at, completed_second);
        record.payers = Payers(bytes.read_u16()?);
        record.replays = bytes.read_u16()?;
        record.is_revoked = bytes.read_bool()?;

        if bytes.read_bool()? {
            let permit = if bytes.read_bool()? { Some(read_permit(bytes)?) } else { None };
            let adjustments = bytes.read_list(LimitAdjustment::decode)?;
            record.extras = Some(Box::new(RecordExtras { permit, adjustments }));
        }

        self.insert(id.hash, record);
        Some(())
    }
}

impl IdempotencyKey {
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend(self.hash);
        out.write_u32s(&[self.request_hash, self.ttl_secs]);
        out.write_u16(self.owner);
        out.push(self.is_adjustment.into());
    }

    pub fn decode(bytes: &mut &[u8]) -> Option<Self> {
        Some(Self {
            hash: bytes.read_array()?,
            request_hash: bytes.read_u32()?,
            ttl_secs: bytes.read_u32()?,
            owner: bytes.read_u16()?,
            is_adjustment: bytes.read_bool()?,
        })
    }
}

impl IdempotencyRecord {
    fn encode(&self, hash: KeyHash, out: &mut Vec<u8>) {
        let Self { request_hash, ttl_secs, owner, is_adjustment, .. } = *self;
        IdempotencyKey { hash, request_hash, ttl_secs, owner, is_adjustment }.encode(out);
        out.write_u64(self.completed_at.as_nanos());
        out.write_u32(self.completed_second);
        out.write_u16(self.payers.0);
        out.write_u16(self.replays);
        out.push(self.is_revoked.into());
        out.push(self.extras.is_some().into());

        let Some(record_extras) = &self.extras else { return };
        out.push(record_extras.permit.is_some().into());
        if let Some(IssuedPermit { id, expires_at, references }) = record_extras.permit {
            out.extend(id.0);
            out.write_u64(expires_at.as_nanos());
            out.write_u32(references);
        }
        out.write_u32(record_extras.adjustments.len() as u32);
        for change in &record_extras.adjustments {
            change.encode(out);
        }
    }
}

fn read_permit(bytes: &mut &[u8]) -> Option<IssuedPermit> {
    Some(IssuedPermit {
        id: PermitId(bytes.read_array()?),
        expires_at: Timestamp::from_nanos(bytes.read_u64()?),
        references: bytes.read_u32()?,
    })
}
