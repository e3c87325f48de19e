//! Wraps, encodes and compresses test logs as container runtimes and other tools do.

use std::io::Write;

use serde_json::{Value, json};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wrapper {
    Docker,
    Cri,
    Journald,
    CloudWatch,
    Prefix(&'static str),
}

pub(super) const HOST: Wrapper = Wrapper::Prefix("shop.example.com:443 ");

pub(super) const WRAPPERS: &[Wrapper] = &[
    Wrapper::Docker,
    Wrapper::Cri,
    Wrapper::Journald,
    Wrapper::CloudWatch,
    Wrapper::Prefix("\x1b[36mweb-1  | \x1b[0m"),
    Wrapper::Prefix("Dec  7 08:00:00 10.9.9.9 gate[7]: "),
    Wrapper::Prefix("[pod/gate-5d/gate] "),
    HOST,
];

/// Wraps each line. A wrapper that splits long lines does so after `part_chars`.
pub(super) fn wrapped(text: &str, wrapper: Wrapper, part_chars: usize) -> String {
    let mut out = String::new();
    for line in text.lines() {
        let letters: Vec<char> = line.chars().collect();
        let mut parts: Vec<String> = letters.chunks(part_chars).map(String::from_iter).collect();
        if parts.is_empty() || matches!(wrapper, Wrapper::CloudWatch | Wrapper::Prefix(_)) {
            parts = vec![line.to_owned()];
        }
        for (index, part) in parts.iter().enumerate() {
            out += &wrapped_part(part, wrapper, index + 1 == parts.len());
            out.push('\n');
        }
    }
    out
}

fn wrapped_part(part: &str, wrapper: Wrapper, is_last: bool) -> String {
    let time = "2026-12-28T09:00:00.123456789+01:00";
    match wrapper {
        Wrapper::Docker => {
            let log = format!("{part}{}", if is_last { "\n" } else { "" });
            json!({ "log": log, "stream": "stdout", "time": time }).to_string()
        }
        Wrapper::Cri => format!("{time} stdout {} {part}", if is_last { 'F' } else { 'P' }),
        Wrapper::Journald => {
            let message = if part.contains('\x1b') { json!(part.as_bytes()) } else { json!(part) };
            let mut entry =
                json!({ "__REALTIME_TIMESTAMP": "1798444800000000", "MESSAGE": message });
            if !is_last {
                entry["CONTAINER_PARTIAL_MESSAGE"] = json!("true");
            }
            entry.to_string()
        }
        Wrapper::CloudWatch => {
            json!({ "timestamp": 1, "message": part, "ingestionTime": 2 }).to_string()
        }
        Wrapper::Prefix(prefix) => format!("{prefix}{part}"),
    }
}

pub(super) const DOCUMENTS: usize = 6;

/// JSON lines as an array or the like. Other lines stay as they are.
pub(super) fn as_document(text: &str, variant: usize) -> String {
    let values: Result<Vec<Value>, _> = text.lines().map(serde_json::from_str).collect();
    match (variant, values) {
        (0, Ok(values)) => json!(values).to_string(),
        (1, Ok(values)) => format!("{:#}\n", json!(values)),
        (2, Ok(values)) => {
            let envelope = |records| format!("{}\n", json!({ "records": records, "next": ["]"] }));
            values.chunks(3).map(envelope).collect()
        }
        (3, Ok(values)) => values.iter().map(|value| format!("{value:#}\n")).collect(),
        (4, Ok(values)) => values.iter().map(Value::to_string).collect(),
        _ => text.to_owned(),
    }
}

pub(super) const ENCODINGS: usize = 5;

/// A text as some program saves it.
pub(super) fn saved(text: &str, variant: usize) -> Vec<u8> {
    match variant {
        0 => text.into(),
        1 => format!("\u{feff}{}", text.replace('\n', "\r\n")).into(),
        2 => text.trim_end().replace('\n', "\r").into(),
        3 => format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
        _ => text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
    }
}

pub(super) type Packer = fn(&[u8]) -> Vec<u8>;

pub(super) const PACKERS: [Packer; 4] = [gzip, zstd, bzip2, xz];

pub(super) fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut compressed = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
    compressed.write_all(bytes).unwrap();
    compressed.finish().unwrap()
}

/// Compresses `bytes` after a leading skippable frame, as pzstd does.
fn zstd(bytes: &[u8]) -> Vec<u8> {
    let frame =
        ruzstd::encoding::compress_to_vec(bytes, ruzstd::encoding::CompressionLevel::Fastest);
    [b"\x50\x2a\x4d\x18\x01\0\0\0\0", &frame[..]].concat()
}

fn bzip2(bytes: &[u8]) -> Vec<u8> {
    let mut compressed = bzip2::write::BzEncoder::new(Vec::new(), bzip2::Compression::fast());
    compressed.write_all(bytes).unwrap();
    compressed.finish().unwrap()
}

fn xz(bytes: &[u8]) -> Vec<u8> {
    let mut compressed =
        lzma_rust2::XzWriter::new(Vec::new(), lzma_rust2::XzOptions::with_preset(0)).unwrap();
    compressed.write_all(bytes).unwrap();
    compressed.finish().unwrap()
}
