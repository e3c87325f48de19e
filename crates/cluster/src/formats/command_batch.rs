//! The encoding of a [`CommandBatch`] in a log entry.
//!
//! A batch consists of a header, its templates, and one record for each command or run of identical
//! checks. A template holds everything about a charge except its key and cost, so that charges can
//! share it. A record starts with its *op*, the byte that identifies the kind of command.
//!
//! For example, 100 consecutive identical checks, each with one charge and no idempotency key, take
//! 70 bytes: the header (8), one template (32), and one record with a count of 100 (4) and its
//! charge (26).

use bytes::Bytes;
use tollkeeper_engine::batch::{COMMANDS_MAX, Command, CommandBatch, Operands};
use tollkeeper_engine::billing::totals::{TotalsEvent, from_epoch_secs, to_epoch_secs};
use tollkeeper_engine::charge::{CHARGES_MAX, Charge};
use tollkeeper_engine::codec::{ByteReader, ByteWriter};
use tollkeeper_engine::permit::PermitId;
use tollkeeper_engine::quota::{Quota, UNITS_MAX};
use tollkeeper_engine::reservation::Step;
use tollkeeper_engine::session::{IdempotencyKey, RequestId};
use tollkeeper_engine::shares::{ShareHolderId, ShareHolderStep};
use tollkeeper_engine::store::Call;
use tollkeeper_engine::store::effects::EffectsRecord;
use tollkeeper_engine::time::{Nanos, Now, UtcTime};

use crate::formats::amendment::{decode_amendment, encode_amendment};
use crate::formats::malformed::Malformed::{self, Truncated};
use crate::formats::malformed::malformed;
use crate::formats::template::{
    TEMPLATE_BYTES, decode_template, encode_template, has_same_template,
};
use crate::formats::versions::version_tag_by_templates;

/// The number of records (4 bytes), the number of templates (2), and the version tag (2), which
/// gives the apply version that the batch needs.
const BODY_HEADER_BYTES: usize = 8;
const TEMPLATE_COUNT_OFFSET: usize = 4;
const VERSION_TAG_BYTES: usize = 2;

/// The op (1 byte), the number of charges (1), and the count of identical commands that the record
/// represents (2).
const RECORD_HEADER_BYTES: usize = 4;
const COUNT_OFFSET: usize = 2;

/// The key (16 bytes), the cost (8), and the index of the template (2).
pub(crate) const CHARGE_BYTES: usize = 26;

/// The session (8 bytes) and the sequence number (8).
const NUMBERED_ID_BYTES: usize = 16;

pub(crate) const OP_CHECK: u8 = 1;
pub(crate) const OP_AMEND: u8 = 2;
pub(crate) const OP_RELEASE: u8 = 3;
pub(crate) const OP_RENEW: u8 = 4;
pub(crate) const OP_OPEN_SESSION: u8 = 5;
const OP_RESERVATION: u8 = 6;
const OP_SHARE_HOLDER: u8 = 7;
const OP_TOTALS_EVENTS: u8 = 8;
const OP_REVOKE: u8 = 9;
const OP_CALL: u8 = 16;
const OP_EVALUATE: u8 = 17;
const OP_EFFECTS: u8 = 18;

/// Set in an op if a session and a sequence number follow.
pub(crate) const WITH_ID: u8 = 0x80;

/// Set in an op if an idempotency key chosen by the caller follows.
const WITH_IDEMPOTENCY_KEY: u8 = 0x40;

/// Encodes `batch`. Consecutive identical checks without an id, as for a hot key, fold into one
/// record.
pub fn encode_batch(batch: &CommandBatch) -> Bytes {
    let mut templates = Templates::default();
    let mut body = Vec::with_capacity(
        HEAD_BYTES_RESERVED
            + batch.commands.len() * (RECORD_HEADER_BYTES + NUMBERED_ID_BYTES)
            + batch.charges.len() * CHARGE_BYTES,
    );
    body.resize(HEAD_BYTES_RESERVED, 0);
    let mut records = 0_u32;
    let mut run: Option<Run<'_>> = None;
    for (command, Operands { charges, step, payload }) in batch.iter_ref() {
        let is_foldable = matches!(command, Command::Check { id: None, .. });
        if is_foldable
            && let Some(run) = &mut run
            && run.accepts(charges)
        {
            run.count += 1;
            body[run.offset + COUNT_OFFSET..run.offset + RECORD_HEADER_BYTES]
                .copy_from_slice(&run.count.to_le_bytes());
            continue;
        }

        records += 1;
        run = is_foldable.then_some(Run { offset: body.len(), count: 1, charges });
        match *command {
            Command::Check { id, .. } => encode_header(OP_CHECK, charges.len(), id, &mut body),
            _ => encode_command(command, &mut body),
        }
        for charge in charges {
            encode_charge(charge, templates.index_of(charge), &mut body);
        }
        if let Some(step) = step {
            step.write(&mut body);
        } else if !payload.is_empty() {
            body.extend_from_slice(payload);
        }
    }

    let mut head = Vec::with_capacity(BODY_HEADER_BYTES + templates.0.len() * TEMPLATE_BYTES);
    head.write_u32(records);
    // The cast cannot matter: a batch with more than 65,535 templates is too large to be proposed.
    head.write_u16(templates.0.len() as u16);
    head.write_u16(version_tag_by_templates(batch, templates.0.iter().copied()).into());
    for template in templates.0 {
        encode_template(template, &mut head);
    }

    let Some(start) = HEAD_BYTES_RESERVED.checked_sub(head.len()) else {
        head.extend_from_slice(&body[HEAD_BYTES_RESERVED..]);
        return head.into();
    };
    body[start..HEAD_BYTES_RESERVED].copy_from_slice(&head);
    Bytes::from(body).slice(start..)
}

/// The space before the records for the header and the templates, which are known only afterwards.
/// With more templates, the records are copied.
const HEAD_BYTES_RESERVED: usize = BODY_HEADER_BYTES + 4 * TEMPLATE_BYTES;

/// The last record, if later checks can fold into it.
struct Run<'b> {
    /// Where the record starts in the body.
    offset: usize,
    count: u16,
    charges: &'b [Charge],
}

impl Run<'_> {
    #[inline]
    fn accepts(&self, charges: &[Charge]) -> bool {
        let is_same = |(first, next): (&Charge, &Charge)| {
            first.key == next.key && first.cost == next.cost && has_same_template(first, next)
        };
        self.charges.iter().zip(charges).all(is_same)
            && self.charges.len() == charges.len()
            && self.count < u16::MAX
    }
}

/// The first charge with each template of a batch. A template is encoded only once, at the end.
#[derive(Default)]
struct Templates<'b>(Vec<&'b Charge>);

impl<'b> Templates<'b> {
    /// Returns the index of the charge's template, which is added if it is new.
    #[inline]
    fn index_of(&mut self, charge: &'b Charge) -> usize {
        self.0.iter().rposition(|known| has_same_template(known, charge)).unwrap_or_else(|| {
            self.0.push(charge);
            self.0.len() - 1
        })
    }
}

/// Appends the start of a record: the op, the number of charges, a count of 1, and the request id.
#[inline(always)]
fn encode_header(op: u8, charges: usize, id: Option<RequestId>, out: &mut Vec<u8>) {
    // A valid command has at most `CHARGES_MAX` charges, so their number fits in a byte.
    let header = |flag| [op | flag, charges as u8, 1, 0];
    match id {
        None => out.extend_from_slice(&header(0)),
        Some(RequestId::Numbered { session, sequence }) => {
            let mut encoded = [0; RECORD_HEADER_BYTES + NUMBERED_ID_BYTES];
            encoded[..RECORD_HEADER_BYTES].copy_from_slice(&header(WITH_ID));
            encoded[RECORD_HEADER_BYTES..]
                .copy_from_slice([session, sequence].map(u64::to_le_bytes).as_flattened());
            out.extend_from_slice(&encoded);
        }
        Some(RequestId::Key(id)) => {
            out.extend_from_slice(&header(WITH_IDEMPOTENCY_KEY));
            id.encode(out);
        }
    }
}

/// Appends a record up to its charges: the header and the op's own fields.
#[inline(never)]
fn encode_command(command: &Command, out: &mut Vec<u8>) {
    let (op, id) = match *command {
        Command::Check { id, .. } => (OP_CHECK, id),
        Command::Amend { id, .. } => (OP_AMEND, id),
        Command::Reservation { id, .. } => (OP_RESERVATION, id),
        Command::Release(_) => (OP_RELEASE, None),
        Command::ReleaseOnClose { id, .. } => (OP_RELEASE, Some(id)),
        Command::Renew(..) => (OP_RENEW, None),
        Command::OpenSession { .. } => (OP_OPEN_SESSION, None),
        Command::Call { .. } => (OP_CALL, None),
        Command::Evaluate { .. } => (OP_EVALUATE, None),
        Command::Effects { .. } => (OP_EFFECTS, None),
        Command::ShareHolder { .. } => (OP_SHARE_HOLDER, None),
        Command::TotalsEvents { .. } => (OP_TOTALS_EVENTS, None),
        Command::Revoke { id, .. } => (OP_REVOKE, Some(RequestId::Key(id))),
    };
    encode_header(op, command.charges(), id, out);
    match *command {
        Command::Amend { amend, .. } => encode_amendment(amend, out),
        Command::Release(permit) | Command::ReleaseOnClose { permit, .. } => {
            out.extend_from_slice(&permit.0)
        }
        Command::Renew(id, lease) => {
            out.extend_from_slice(&id.0);
            out.write_u64(lease.map_or(0, Nanos::get));
        }
        Command::Effects { bytes } | Command::TotalsEvents { bytes } => out.write_u32(bytes),
        Command::Call { bytes, bytes_max } | Command::Evaluate { bytes, bytes_max } => {
            out.write_u64(bytes_max);
            out.write_u32(bytes);
        }
        Command::OpenSession { owner } => out.write_u64(owner),
        Command::ShareHolder { holder, sequence: number, step, .. } => {
            let (code, operands) = step.to_words();
            out.push(code);
            out.write_u64s(&[holder.0, number]);
            out.write_u64s(&operands);
        }
        Command::Check { .. } | Command::Reservation { .. } => {}
        Command::Revoke { is_replay, .. } => out.push(is_replay.into()),
    }
}

#[inline]
fn encode_charge(charge: &Charge, template: usize, out: &mut Vec<u8>) {
    let [high, low] = charge.key.to_words();
    let mut encoded = [0; CHARGE_BYTES];
    encoded[..24].copy_from_slice([high, low, charge.cost].map(u64::to_le_bytes).as_flattened());
    encoded[24..].copy_from_slice(&(template as u16).to_le_bytes());
    out.extend_from_slice(&encoded);
}

/// Reads the request id, if the flags in `op` say that one follows.
fn decode_id(op: u8, bytes: &mut &[u8]) -> Result<Option<RequestId>, Malformed> {
    match op & (WITH_ID | WITH_IDEMPOTENCY_KEY) {
        0 => Ok(None),
        WITH_ID => decode_numbered_id(bytes).map(Some),
        WITH_IDEMPOTENCY_KEY if let Some(id) = IdempotencyKey::decode(bytes) => {
            Ok(Some(RequestId::Key(id)))
        }
        _ => Err(malformed("the op of a command", op)),
    }
}

#[inline]
fn decode_numbered_id(bytes: &mut &[u8]) -> Result<RequestId, Malformed> {
    let [session, sequence] = bytes.read_u64s().ok_or(Truncated)?;
    Ok(RequestId::Numbered { session, sequence })
}

/// Returns the number of templates in an encoded batch, or 0 if its header is truncated.
#[inline]
fn template_count(batch: &[u8]) -> usize {
    batch.get(TEMPLATE_COUNT_OFFSET..).and_then(|mut count| count.read_u16()).map_or(0, usize::from)
}

/// Returns whether an encoded batch comes from a share holder. The leader never refuses such a
/// batch's commands.
pub(crate) fn is_from_share_holder(batch: &[u8]) -> bool {
    batch.get(BODY_HEADER_BYTES + template_count(batch) * TEMPLATE_BYTES) == Some(&OP_SHARE_HOLDER)
}

/// Returns the well-formed templates of an encoded batch.
pub(crate) fn templates(batch: &[u8]) -> impl Iterator<Item = Charge> {
    let after_header = batch.get(BODY_HEADER_BYTES..).unwrap_or_default();
    let templates = after_header.as_chunks::<TEMPLATE_BYTES>().0.iter().take(template_count(batch));
    templates.filter_map(|template| decode_template(&mut template.as_slice()).ok())
}

/// Returns whether an encoded batch names a calendar window that it must not be charged to at `now`.
///
/// - The window has not opened. A node's time may be ahead of the log's, and opening the next
///   window early would renew the quota before the current window ends.
/// - The window and the next one have both ended.
/// - The window has ended since `submitted_at`. The caller may already have a fallback response in
///   that window, and its node may no longer be able to move the charge back or record a gap.
///
/// A batch that is submitted after its window has ended, such as a late deferred write, is accepted.
pub(crate) fn has_other_window(batch: &[u8], submitted_at: Option<UtcTime>, now: Now) -> bool {
    let has_ended_since_submission =
        |end: UtcTime| end <= now.calendar() && submitted_at.is_some_and(|at| at < end);
    templates(batch).any(|template| match template.quota {
        Quota::Calendar(calendar) | Quota::Prepaid(calendar) => {
            !calendar.is_valid_at(now)
                || calendar.boundaries().opens_at > to_epoch_secs(now.calendar())
                || has_ended_since_submission(from_epoch_secs(calendar.boundaries().ends_at))
        }
        _ => false,
    })
}

/// Replaces the contents of `batch` with the decoded commands, reusing its allocations.
pub fn decode_batch(bytes: Bytes, batch: &mut CommandBatch) -> Result<(), Malformed> {
    let mut bytes = &bytes[..];
    batch.clear();

    let records = bytes.read_u32().ok_or(Truncated)?;
    let templates = bytes.read_u16().ok_or(Truncated)?;
    let tag = bytes.read_u16().ok_or(Truncated)?;
    let templates: Vec<Charge> =
        (0..templates).map(|_| decode_template(&mut bytes)).collect::<Result<_, _>>()?;

    for _ in 0..records {
        match *bytes {
            // Fast path. Every node decodes every check, and nearly all have a count of 1 (the
            // bytes `1, 0`) and either no id or a numbered one.
            [op, charges, 1, 0, ref rest @ ..]
                if op & !WITH_ID == OP_CHECK
                    && usize::from(charges) <= CHARGES_MAX
                    && batch.commands.len() < COMMANDS_MAX =>
            {
                bytes = rest;
                let id = if op == OP_CHECK { None } else { Some(decode_numbered_id(&mut bytes)?) };
                decode_charges(&mut bytes, charges.into(), &templates, &mut batch.charges)?;
                batch.commands.push(Command::Check { charges: charges.into(), id });
            }
            _ => decode_command(&mut bytes, &templates, batch)?,
        }
    }

    if tag != u16::from(version_tag_by_templates(batch, &templates)) {
        return Err(malformed("the apply version tag", tag));
    }
    if bytes.is_empty() { Ok(()) } else { Err(Malformed::TrailingBytes(bytes.len())) }
}

/// Decodes one record, and appends its command to `batch` as many times as its count says.
fn decode_command(
    bytes: &mut &[u8],
    templates: &[Charge],
    batch: &mut CommandBatch,
) -> Result<(), Malformed> {
    let [op, charges] = bytes.read_array().ok_or(Truncated)?;
    let count = bytes.read_u16().ok_or(Truncated)?;
    let id = decode_id(op, bytes)?;
    if usize::from(charges) > CHARGES_MAX {
        return Err(malformed("the number of charges", charges));
    }

    let charges = u16::from(charges);
    let command = match op & !(WITH_ID | WITH_IDEMPOTENCY_KEY) {
        OP_CHECK => Command::Check { charges, id },
        OP_AMEND => Command::Amend { charges, amend: decode_amendment(bytes)?, id },
        OP_REVOKE if let Some(RequestId::Key(id)) = id => {
            Command::Revoke { charges, id, is_replay: bytes.read_u8().ok_or(Truncated)? != 0 }
        }
        OP_RESERVATION if count == 1 => Command::Reservation { charges, id },
        OP_RELEASE => Command::release_on_close(decode_permit(bytes)?, id),
        OP_RENEW => {
            let permit = decode_permit(bytes)?;
            let lease = bytes.read_u64().ok_or(Truncated)?;
            Command::Renew(permit, (lease != 0).then(|| Nanos::new(lease)))
        }
        OP_SHARE_HOLDER if count == 1 && id.is_none() => {
            let code = bytes.read_u8().ok_or(Truncated)?;
            let [share_holder, sequence] = bytes.read_u64s().ok_or(Truncated)?;
            let step = ShareHolderStep::from_words(code, bytes.read_u64s().ok_or(Truncated)?);
            let step = step.ok_or_else(|| malformed("the step of a share holder", code))?;
            Command::ShareHolder { charges, holder: ShareHolderId(share_holder), sequence, step }
        }
        op @ OP_CALL..=OP_EFFECTS if count == 1 => {
            decode_redis_command(op, bytes, &mut batch.payload)?
        }
        OP_TOTALS_EVENTS if count == 1 => decode_totals_events(bytes, &mut batch.payload)?,
        OP_OPEN_SESSION => Command::OpenSession { owner: bytes.read_u64().ok_or(Truncated)? },
        other => return Err(malformed("the op of a command", other)),
    };

    if batch.commands.len() + usize::from(count) > COMMANDS_MAX || count == 0 {
        return Err(malformed("the count of a command", count));
    }

    let begin = batch.charges.len();
    decode_charges(bytes, command.charges(), templates, &mut batch.charges)?;
    if let Command::Reservation { .. } = command {
        let step = Step::read(bytes, command.charges());
        let position = batch.commands.len() as u64;
        batch.steps.push(step.ok_or_else(|| malformed("the step of the command", position))?);
    }

    let end = batch.charges.len();
    debug_assert_eq!(end - begin, command.charges(), "a command has all its charges");
    batch.commands.push(command);
    for _ in 1..count {
        batch.commands.push(command);
        batch.charges.extend_from_within(begin..end);
    }
    Ok(())
}

#[inline(always)]
fn decode_charges(
    bytes: &mut &[u8],
    count: usize,
    templates: &[Charge],
    charges: &mut Vec<Charge>,
) -> Result<(), Malformed> {
    let encoded = bytes.read_slice(count * CHARGE_BYTES).ok_or(Truncated)?;
    // Chunks of a known size need no further bounds checks.
    for mut fields in encoded.as_chunks::<CHARGE_BYTES>().0.iter().map(|charge| &charge[..]) {
        let key = fields.read_key().ok_or(Truncated)?;
        let cost = fields.read_u64().ok_or(Truncated)?;
        let index = fields.read_u16().ok_or(Truncated)?;
        if cost > UNITS_MAX {
            return Err(malformed("a cost", cost));
        }

        let template = templates.get(usize::from(index));
        let template = template.ok_or_else(|| malformed("the template of a charge", index))?;
        // Unlike `push`, this copies the template only once.
        charges.extend_from_slice(core::slice::from_ref(template));
        if let Some(charge) = charges.last_mut() {
            (charge.key, charge.cost) = (key, cost);
        }
    }
    Ok(())
}

/// Decodes a command for the Redis store, and appends its payload to `batch_calls`.
fn decode_redis_command(
    op: u8,
    bytes: &mut &[u8],
    batch_calls: &mut Vec<u8>,
) -> Result<Command, Malformed> {
    debug_assert!((OP_CALL..=OP_EFFECTS).contains(&op), "the op is one of the store");

    let bytes_max = if op == OP_EFFECTS { 0 } else { bytes.read_u64().ok_or(Truncated)? };
    let mut calls = bytes.read_bytes().ok_or(Truncated)?;
    let length = calls.len() as u32;
    batch_calls.extend_from_slice(calls);

    match op {
        OP_EVALUATE => Ok(Command::Evaluate { bytes: length, bytes_max }),
        OP_EFFECTS => {
            if !EffectsRecord::decode(calls).is_some_and(|record| record.is_valid()) {
                return Err(malformed("the length of malformed effects", length));
            }
            Ok(Command::Effects { bytes: length })
        }
        _ => {
            while let Some(&program) = calls.first() {
                Call::decode(&mut calls).ok_or_else(|| malformed("a Redis store call", program))?;
            }
            Ok(Command::Call { bytes: length, bytes_max })
        }
    }
}

/// Decodes a `TotalsEvents` command, and appends its events to `batch_calls`.
fn decode_totals_events(
    bytes: &mut &[u8],
    batch_calls: &mut Vec<u8>,
) -> Result<Command, Malformed> {
    let mut events = bytes.read_bytes().ok_or(Truncated)?;
    let length = events.len() as u32;
    batch_calls.extend_from_slice(events);

    while let Some(&kind) = events.first() {
        TotalsEvent::decode(&mut events)
            .ok_or_else(|| malformed("the kind of a totals event", kind))?;
    }
    Ok(Command::TotalsEvents { bytes: length })
}

fn decode_permit(bytes: &mut &[u8]) -> Result<PermitId, Malformed> {
    bytes.read_array().map(PermitId).ok_or(Truncated)
}

/// Skips over the records of an encoded batch. Returns `None` if a record is truncated, is not a
/// check, or has an idempotency key chosen by the caller.
#[inline]
pub(super) fn skip_checks(mut body: &[u8]) -> Option<()> {
    let records = body.read_u32()?;
    let templates = body.read_u16()?;
    body = body.get(VERSION_TAG_BYTES + usize::from(templates) * TEMPLATE_BYTES..)?;

    for _ in 0..records {
        let &[op, charges] = body.first_chunk()?;
        if op & !WITH_ID != OP_CHECK {
            return None;
        }
        let id_bytes = if op & WITH_ID == 0 { 0 } else { NUMBERED_ID_BYTES };
        body = body.get(RECORD_HEADER_BYTES + id_bytes + usize::from(charges) * CHARGE_BYTES..)?;
    }
    Some(())
}
