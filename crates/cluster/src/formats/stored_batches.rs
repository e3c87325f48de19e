//! A file format for command batches, used to save deferred writes across a restart.
//!
//! The file holds a magic tag, then each batch's length and its encoding as in the log, and finally
//! a CRC-32C of everything before it.

use bytes::{Bytes, BytesMut};
use tollkeeper_engine::batch::CommandBatch;

use crate::formats::entry::{decode_batch, encode_batch};

const TAG: &[u8] = b"TOLLGRP1";

pub fn encode(batches: &[CommandBatch]) -> Vec<u8> {
    let mut file = TAG.to_vec();
    for batch in batches {
        let mut bytes = BytesMut::new();
        encode_batch(batch, &mut bytes);
        file.extend((bytes.len() as u32).to_le_bytes());
        file.extend_from_slice(&bytes);
    }
    file.extend(crc32c::crc32c(&file).to_le_bytes());
    file
}

/// Returns `None` if the file is corrupt.
pub fn decode(file: &[u8]) -> Option<Vec<CommandBatch>> {
    let (checked, sum) = file.split_last_chunk()?;
    let mut rest = checked.strip_prefix(TAG)?;
    if crc32c::crc32c(checked).to_le_bytes() != *sum {
        return None;
    }

    let mut batches = Vec::new();
    while let Some((length, after)) = rest.split_first_chunk() {
        let (bytes, after) = after.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        decode_batch(Bytes::copy_from_slice(bytes), batches.push_mut(CommandBatch::default()))
            .ok()?;
        rest = after;
    }
    rest.is_empty().then_some(batches)
}
