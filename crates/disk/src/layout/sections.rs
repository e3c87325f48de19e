//! Encodes, verifies and reads the sections of a snapshot.
//!
//! A section is a header followed by a payload of records of one [`SectionKind`]. The header holds
//! a checksum of the payload, and a checksum that is chained to the previous header. The last
//! header therefore covers the whole file.

use core::fmt;
use core::ops::Range;
use std::borrow::Cow;

use tollkeeper_engine::chain::Payers;
use tollkeeper_engine::codec::{ByteReader, ByteWriter};
use tollkeeper_engine::kinds::{Ring, SUB_WINDOWS};
use tollkeeper_engine::session::{IssuedPermit, SavedSession, WINDOW};
use tollkeeper_engine::table::{Counter, InvalidCounter};
use tollkeeper_engine::time::Nanos;

use crate::encoding::{checksum_mismatch, u16_at, u32_at, u64_at};

use super::legacy::format_2::{legacy_record_bytes, widen};
use super::records::{
    CounterError, RING_BYTES_MIN, read_counter, read_session, read_session_permit,
};
use super::{
    Damage, END_BYTES, HEADER_BYTES, KEY_DERIVATION_VERSION_OFFSET, SECTION_HEADER_BYTES,
    SectionKind, SnapshotCounts, SnapshotHeader,
};

const SECTION_MAGIC: [u8; 4] = *b"SECT";

const KIND_OFFSET: usize = SECTION_MAGIC.len();
const CHAIN_OFFSET: usize = SECTION_HEADER_BYTES - size_of::<u32>();

/// A section whose header has been verified. Methods that take `bytes` expect the whole file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Section {
    /// The section's position in the file, from 0.
    pub number: u32,
    pub kind: SectionKind,
    /// Whether the section holds pre-images: the earlier states of counters that changed while the
    /// snapshot was written.
    pub is_pre_image: bool,
    pub records: u32,
    /// The payload's position in the file.
    pub payload: Range<usize>,
    checksum: u32,
}

/// The verified headers of a snapshot. The payloads may still be corrupt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotOutline {
    pub header: SnapshotHeader,
    /// All sections except the end section.
    pub sections: Vec<Section>,
    pub counts: SnapshotCounts,
    /// Format 2 has shorter session records, and does not hash identities.
    pub is_format_2: bool,
}

/// An encoder of section headers, which tracks the checksum chain and the record counts.
pub(crate) struct SectionEncoder {
    chain: u32,
    counts: SnapshotCounts,
}

impl SectionEncoder {
    /// Starts the chain from the snapshot's encoded header.
    pub(crate) fn new(header: &[u8; HEADER_BYTES]) -> Self {
        let counts = SnapshotCounts { bytes: HEADER_BYTES as u64, ..SnapshotCounts::default() };
        Self { chain: u32_at(header, HEADER_BYTES - 4), counts }
    }

    /// Returns the header of the next section. Sections must be encoded in file order.
    pub(crate) fn encode_header(
        &mut self,
        kind: SectionKind,
        is_before_image: bool,
        records: u32,
        payload: &[u8],
    ) -> [u8; SECTION_HEADER_BYTES] {
        self.encode_header_with_checksum(
            kind,
            is_before_image,
            records,
            payload.len(),
            crc32c::crc32c(payload),
        )
    }

    pub(crate) fn encode_header_with_checksum(
        &mut self,
        kind: SectionKind,
        is_before_image: bool,
        records: u32,
        length: usize,
        checksum: u32,
    ) -> [u8; SECTION_HEADER_BYTES] {
        let number = self.counts.sections as u32;
        self.counts.add_section(kind, is_before_image, records.into());
        self.counts.bytes += (SECTION_HEADER_BYTES + length) as u64;

        let mut out = Vec::with_capacity(SECTION_HEADER_BYTES);
        out.extend_from_slice(&SECTION_MAGIC);
        out.write_u16(kind as u16);
        out.write_u16(u16::from(is_before_image));
        out.write_u32(number);
        out.write_u32(records);
        out.write_u64(length as u64);
        out.write_u32(checksum);

        self.chain = crc32c::crc32c_append(self.chain, &out);
        out.write_u32(self.chain);
        out.try_into().expect("the fields fill the header exactly")
    }

    /// Returns the final counts and the encoded end section.
    pub(crate) fn finish(mut self) -> (SnapshotCounts, Vec<u8>) {
        let mut snapshot_counts = self.counts;
        snapshot_counts.sections += 1;
        snapshot_counts.bytes += (SECTION_HEADER_BYTES + END_BYTES) as u64;

        let numbers = [
            snapshot_counts.narrow,
            snapshot_counts.cells,
            snapshot_counts.rings,
            snapshot_counts.permit_entries,
            snapshot_counts.sessions,
            snapshot_counts.before_images,
            snapshot_counts.sections,
            snapshot_counts.bytes,
        ];
        let mut payload = Vec::with_capacity(END_BYTES);
        payload.write_u64s(&numbers);
        let mut out = self.encode_header(SectionKind::End, false, 1, &payload).to_vec();
        out.extend_from_slice(&payload);
        (snapshot_counts, out)
    }
}

/// Verifies all headers, the end section, and that the sections fill the file exactly. The other
/// payloads are not verified.
pub(crate) fn read_outline(bytes: &[u8]) -> Result<SnapshotOutline, Damage> {
    let (header, mut chain) = SnapshotHeader::decode(bytes)?;
    let mut sections = Vec::new();
    let mut counted = SnapshotCounts::default();
    let mut offset = HEADER_BYTES;
    // Format 2 has zeros in place of the key derivation version.
    let is_format_2 = u32_at(bytes, KEY_DERIVATION_VERSION_OFFSET) == 0;

    loop {
        let number = sections.len() as u32;
        let section = read_section(bytes, offset, number, &mut chain)?;
        section.check_records(is_format_2)?;
        counted.add_section(section.kind, section.is_pre_image, section.records.into());
        offset = section.payload.end;
        if section.kind != SectionKind::End {
            sections.push(section);
            continue;
        }

        section.verify(bytes)?;
        let counts = read_counts(&bytes[section.payload.clone()], counted.redis_keys);
        counted.bytes = offset as u64;
        if counts != counted {
            let detail = format!("the totals are {counts:?}, but the file has {counted:?}");
            return Err(section.damage(0, detail));
        }
        if bytes.len() != offset {
            let detail = format!("{} bytes follow after the last section", bytes.len() - offset);
            return Err(section.damage(section.payload.len(), detail));
        }
        return Ok(SnapshotOutline { header, sections, counts, is_format_2 });
    }
}

/// Verifies a snapshot's structure and all of its checksums.
pub fn verify(bytes: &[u8]) -> Result<SnapshotOutline, Damage> {
    let outline = read_outline(bytes)?;
    for section in &outline.sections {
        section.verify(bytes)?;
    }
    Ok(outline)
}

/// Reads and verifies the section header at `offset`. `chain` is the checksum of all preceding
/// headers, and is advanced past this one.
fn read_section(
    bytes: &[u8],
    offset: usize,
    number: u32,
    chain: &mut u32,
) -> Result<Section, Damage> {
    let Some(header) = bytes[offset..].first_chunk::<SECTION_HEADER_BYTES>() else {
        return Err(unreadable_header(
            number,
            offset,
            "the file ends before the section".to_owned(),
        ));
    };
    let expected = crc32c::crc32c_append(*chain, &header[..CHAIN_OFFSET]);
    let found = u32_at(header, CHAIN_OFFSET);
    if expected != found {
        let detail = format!("the header's {}", checksum_mismatch(expected, found));
        return Err(unreadable_header(number, offset, detail));
    }
    *chain = found;

    let kind = u16_at(header, KIND_OFFSET);
    let before_image = u16_at(header, 6);
    let Some(kind) = SectionKind::ALL.into_iter().find(|known| *known as u16 == kind) else {
        let detail = format!("kind {kind} is unknown");
        return Err(unreadable_header(number, offset + KIND_OFFSET, detail));
    };

    let damage = |detail| Damage { section: Some((number, kind)), offset: offset as u64, detail };
    let found_number = u32_at(header, 8);
    let records = u32_at(header, 12);
    let length = u64_at(header, 16);
    if header[..KIND_OFFSET] != SECTION_MAGIC || found_number != number || before_image > 1 {
        let detail = "the header has a wrong magic, number or before-image field";
        return Err(damage(detail.to_owned()));
    }

    let start = offset + SECTION_HEADER_BYTES;
    let end = usize::try_from(length).ok().and_then(|length| start.checked_add(length));
    let Some(end) = end.filter(|end| *end <= bytes.len()) else {
        let left = bytes.len() - start;
        let detail = format!("the payload has {length} bytes, but the file has only {left} more");
        return Err(damage(detail));
    };

    let is_pre_image = before_image == 1;
    let checksum = u32_at(header, 24);
    Ok(Section { number, kind, is_pre_image, records, payload: start..end, checksum })
}

/// Describes corruption that leaves the section's kind unknown.
fn unreadable_header(number: u32, offset: usize, detail: String) -> Damage {
    Damage { section: None, offset: offset as u64, detail: format!("section {number}: {detail}") }
}

/// Decodes the end section's payload. The payload has no count of Redis keys, so the caller
/// supplies the count from the section headers.
fn read_counts(mut payload: &[u8], redis_keys: u64) -> SnapshotCounts {
    // An end section without a record counts nothing, so it never matches the file.
    let [narrow, cells, rings, permit_entries, sessions, before_images, sections, bytes] =
        payload.read_u64s().unwrap_or_default();
    SnapshotCounts {
        narrow,
        cells,
        rings,
        permit_entries,
        redis_keys,
        sessions,
        before_images,
        sections,
        bytes,
    }
}

impl Section {
    /// Checks that the record count is consistent with the payload's length.
    fn check_records(&self, is_format_2: bool) -> Result<(), Damage> {
        let kind = self.kind;
        let records = u64::from(self.records);
        let length = self.payload.len() as u64;
        let fills = |each: usize| each as u64 * records == length;
        let fits = match kind {
            SectionKind::Rings => records <= length / RING_BYTES_MIN as u64,
            _ => kind.record_bytes().is_none_or(fills),
        };
        if fits || (is_format_2 && legacy_record_bytes(kind).is_some_and(fills)) {
            return Ok(());
        }

        let detail = format!("{records} records do not fit a payload of {length} bytes");
        let offset = (self.payload.start - SECTION_HEADER_BYTES) as u64;
        Err(Damage { section: Some((self.number, kind)), offset, detail })
    }

    /// Returns the payload, with any format 2 records widened to the current layout.
    pub(crate) fn read_payload<'a>(&self, bytes: &'a [u8]) -> Cow<'a, [u8]> {
        let payload = &bytes[self.payload.clone()];
        widen(self.kind, self.records, payload).map_or(payload.into(), Cow::from)
    }

    /// Verifies the payload's checksum.
    pub fn verify(&self, bytes: &[u8]) -> Result<(), Damage> {
        let found = crc32c::crc32c(&bytes[self.payload.clone()]);
        if found == self.checksum {
            return Ok(());
        }
        Err(self.damage(0, checksum_mismatch(self.checksum, found)))
    }

    /// Describes corruption at `offset`, which is relative to the payload.
    pub fn damage(&self, offset: usize, detail: String) -> Damage {
        let offset = (self.payload.start + offset) as u64;
        Damage { section: Some((self.number, self.kind)), offset, detail }
    }

    /// Calls `each` with every counter in the section. If `each` fails, that counter's record is
    /// reported as corrupt.
    pub(crate) fn for_each_counter(
        &self,
        bytes: &[u8],
        mut each: impl FnMut(&Counter<'_>) -> Result<(), InvalidCounter>,
    ) -> Result<(), Damage> {
        let mut ring = Ring { sub_ns: 0, newest: 0, counts: [0; SUB_WINDOWS], total: 0 };
        self.for_each_record(bytes, |reader| {
            let counter = read_counter(reader, self.kind, &mut ring)?;
            each(&counter).map_err(CounterError::Invalid)
        })
    }

    /// Decodes a `Windows` section.
    pub fn windows(&self, bytes: &[u8]) -> Vec<Nanos> {
        self.fixed_records(bytes, |record| record.read_u64().map(Nanos::new))
    }

    /// Decodes a `Sessions` section.
    pub fn sessions(&self, bytes: &[u8]) -> Vec<SavedSession> {
        self.fixed_records(bytes, read_session)
    }

    /// Decodes a `SessionPayers` section into session ids and the payers of their requests.
    pub fn session_payers(&self, bytes: &[u8]) -> Vec<(u64, Vec<Payers>)> {
        self.fixed_records(bytes, |record| {
            let session = record.read_u64()?;
            let payers = (0..WINDOW).map(|_| record.read_u16().map(Payers));
            Some((session, payers.collect::<Option<_>>()?))
        })
    }

    /// Decodes a `SessionPermits` section. Each permit comes with the session id and sequence
    /// number of its request.
    pub fn session_permits(&self, bytes: &[u8]) -> Vec<([u64; 2], IssuedPermit)> {
        self.fixed_records(bytes, read_session_permit)
    }

    /// Decodes records of a fixed size. `check_records` has verified that they fill the payload.
    fn fixed_records<T>(&self, bytes: &[u8], read: fn(&mut &[u8]) -> Option<T>) -> Vec<T> {
        let mut rest = &*self.read_payload(bytes);
        core::iter::from_fn(|| read(&mut rest)).collect()
    }

    /// Calls `read` once per record, and fails if any bytes remain.
    pub(crate) fn for_each_record<E: fmt::Display>(
        &self,
        bytes: &[u8],
        mut read: impl FnMut(&mut &[u8]) -> Result<(), E>,
    ) -> Result<(), Damage> {
        let payload = &bytes[self.payload.clone()];
        let mut reader = payload;
        for _ in 0..self.records {
            let offset = payload.len() - reader.len();
            read(&mut reader).map_err(|error| self.damage(offset, error.to_string()))?;
        }

        if reader.is_empty() {
            return Ok(());
        }
        let detail = format!("{} bytes follow after {} records", reader.len(), self.records);
        Err(self.damage(payload.len() - reader.len(), detail))
    }
}
