//! Ids as a snapshot has them, and their encoding, which `docs/internals/formats/disk.md`
//! describes.
//!
//! A clone shares its pages until one of them changes, so a snapshot begins without a copy.
//!
//! A page has the ids whose hashes begin with the same byte.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::billing::adjustment::Adjusted;
use crate::chain::Payers;
use crate::fields::{put_numbers, take, take_flag, take_list, take_number, take_word};
use crate::page::Page;
use crate::permit::PermitId;
use crate::session::GivenPermit;
use crate::time::Timestamp;

use super::{IdRecord, Name, Rare, TextId};

/// All ids at one instant.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SavedTextIds {
    /// The records, grouped by the first byte of their names. No page is empty.
    pages: BTreeMap<u8, Page<BTreeMap<Name, IdRecord>>>,
    /// For each owner, when the latest check was done whose id is forgotten.
    pub forgotten_through: BTreeMap<u16, Timestamp>,
}

impl SavedTextIds {
    pub(super) fn get(&self, name: Name) -> Option<&IdRecord> {
        self.pages.get(&name[0])?.get(&name)
    }

    pub(super) fn insert(&mut self, name: Name, record: IdRecord) {
        self.pages.entry(name[0]).or_default().insert(name, record);
    }

    pub(super) fn remove(&mut self, name: Name) -> Option<IdRecord> {
        let page = self.pages.get_mut(&name[0])?;
        let record = page.remove(&name);
        if page.is_empty() {
            self.pages.remove(&name[0]);
        }
        record
    }

    pub(super) fn records(&self) -> impl Iterator<Item = (&Name, &IdRecord)> {
        self.pages.values().flat_map(Page::sorted)
    }

    /// For each id, a function that appends it.
    pub fn encoders(&self) -> impl Iterator<Item = impl Fn(&mut Vec<u8>)> {
        self.records().map(|(name, record)| |out: &mut Vec<u8>| record.encode(*name, out))
    }

    /// Reads one id, and adds it.
    pub fn decode(&mut self, bytes: &mut &[u8]) -> Option<()> {
        let id = TextId::decode(bytes)?;
        let done_at = Timestamp::from_nanos(take_word(bytes)?);
        let done_on = take_number(bytes)?;
        let mut record = IdRecord::new(id, done_at, done_on);
        record.payers = Payers(u16::from_le_bytes(take(bytes)?));
        record.repeats = u16::from_le_bytes(take(bytes)?);
        record.is_revoked = take_flag(bytes)?;

        if take_flag(bytes)? {
            let permit = if take_flag(bytes)? { Some(take_permit(bytes)?) } else { None };
            let adjusted = take_list(bytes, Adjusted::decode)?;
            record.rare = Some(Box::new(Rare { permit, adjusted }));
        }

        self.insert(id.name, record);
        Some(())
    }
}

impl TextId {
    /// Appends the id.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend(self.name);
        put_numbers(&[self.request, self.lasts], out);
        out.extend(self.owner.to_le_bytes());
        out.push(self.is_adjustment.into());
    }

    /// Takes an id from the front of `bytes`.
    pub fn decode(bytes: &mut &[u8]) -> Option<Self> {
        Some(Self {
            name: take(bytes)?,
            request: take_number(bytes)?,
            lasts: take_number(bytes)?,
            owner: u16::from_le_bytes(take(bytes)?),
            is_adjustment: take_flag(bytes)?,
        })
    }
}

impl IdRecord {
    fn encode(&self, name: Name, out: &mut Vec<u8>) {
        let Self { request, lasts, owner, is_adjustment, .. } = *self;
        TextId { name, request, lasts, owner, is_adjustment }.encode(out);
        out.extend(self.done_at.as_nanos().to_le_bytes());
        put_numbers(&[self.done_on], out);
        out.extend(self.payers.0.to_le_bytes());
        out.extend(self.repeats.to_le_bytes());
        out.push(self.is_revoked.into());
        out.push(self.rare.is_some().into());

        let Some(rare) = &self.rare else { return };
        out.push(rare.permit.is_some().into());
        if let Some(GivenPermit { id, ends_at, answers }) = rare.permit {
            out.extend(id.0);
            out.extend(ends_at.as_nanos().to_le_bytes());
            put_numbers(&[answers], out);
        }
        put_numbers(&[rare.adjusted.len() as u32], out);
        for change in &rare.adjusted {
            change.encode(out);
        }
    }
}

fn take_permit(bytes: &mut &[u8]) -> Option<GivenPermit> {
    Some(GivenPermit {
        id: PermitId(take(bytes)?),
        ends_at: Timestamp::from_nanos(take_word(bytes)?),
        answers: take_number(bytes)?,
    })
}
