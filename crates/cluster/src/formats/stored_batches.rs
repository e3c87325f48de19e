//! A file format for command batches, used to save deferred writes across a restart.
//!
//! The file holds a magic tag, then each batch's length and its encoding as in the log, and finally
//! a CRC-32C of everything before it.

use bytes::Bytes;
use tollkeeper_engine::batch::CommandBatch;
use tollkeeper_engine::codec::{ByteReader, ByteWriter};

use crate::formats::entry::{decode_batch, encode_batch};

const TAG: &[u8] = b"TOLLGRP1";

pub fn encode(batches: &[CommandBatch]) -> Vec<u8> {
    let mut file = TAG.to_vec();
    for batch in batches {
        file.write_bytes(&encode_batch(batch));
    }
    file.write_u32(crc32c::crc32c(&file));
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
    while !rest.is_empty() {
        let bytes = Bytes::copy_from_slice(rest.read_bytes()?);
        decode_batch(bytes, batches.push_mut(CommandBatch::default())).ok()?;
    }
    Some(batches)
}
