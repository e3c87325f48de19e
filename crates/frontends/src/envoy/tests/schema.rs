//! Compares the hand-written messages with the protobuf descriptors that an Envoy binary embeds.
//!
//! For each field that Envoy declares, the test encodes a sample value, and requires that decoding
//! and encoding keep the value, under the same name. After [`VERSION`] is raised, a field that
//! the newer Envoy adds therefore fails the test until it is implemented or listed in
//! [`NEVER_SENT`].

use std::collections::BTreeMap;
use std::io::{BufRead, Write};
use std::path::{Path, PathBuf};
use std::process::Command;

use prost::Message;
use prost::encoding::{WireType, decode_varint, encode_key, encode_varint};

use super::super::proto::{
    HealthCheckRequest, HealthCheckResponse, RateLimitRequest, RateLimitResponse,
};

/// The version of Envoy that CI installs. Other versions have other fields.
const VERSION: &str = "1.40";

/// The files that declare the messages, and the types of their fields.
const FILES: [&str; 7] = [
    "envoy/service/ratelimit/v3/rls.proto",
    "envoy/extensions/common/ratelimit/v3/ratelimit.proto",
    "envoy/type/v3/ratelimit_unit.proto",
    "envoy/config/core/v3/base.proto",
    "google/protobuf/duration.proto",
    "google/protobuf/wrappers.proto",
    "src/proto/grpc/health/v1/health.proto",
];

/// The optional fields of a response that Tollkeeper does not use. No request field may be listed.
const NEVER_SENT: [&str; 5] = [
    "RateLimitResponse.statuses.duration_until_reset.nanos",
    "RateLimitResponse.statuses.quota",
    "RateLimitResponse.response_headers_to_add.raw_value",
    "RateLimitResponse.request_headers_to_add",
    "RateLimitResponse.quota",
];

/// The type of the dynamic metadata, which is declared as bytes and has its own encoder.
const STRUCT: &str = ".google.protobuf.Struct";

/// The field numbers up to this one are probed for fields that Envoy does not have.
const PROBED_NUMBER_MAX: u32 = 31;

// The values of `FieldDescriptorProto.Type` and `FieldDescriptorProto.Label`.
const INT64: i32 = 3;
const UINT64: i32 = 4;
const INT32: i32 = 5;
const BOOL: i32 = 8;
const STRING: i32 = 9;
const MESSAGE: i32 = 11;
const BYTES: i32 = 12;
const UINT32: i32 = 13;
const ENUM: i32 = 14;
const REPEATED: i32 = 3;

/// The number of `FileDescriptorProto.syntax`, the last field of an embedded descriptor.
const SYNTAX: u64 = 12;

#[test]
fn the_messages_match_the_descriptors_of_envoy() {
    let Some(schema) = installed_schema() else {
        // The harness captures `eprintln!`, and hides the text if the test passes.
        let _ = writeln!(
            std::io::stderr(),
            "SKIPPED envoy::tests::schema: there is no envoy binary of version {VERSION}"
        );
        return;
    };

    let missing = [
        schema.missing_fields::<RateLimitRequest>(".envoy.service.ratelimit.v3.RateLimitRequest"),
        schema.missing_fields::<RateLimitResponse>(".envoy.service.ratelimit.v3.RateLimitResponse"),
        schema.missing_fields::<HealthCheckRequest>(".grpc.health.v1.HealthCheckRequest"),
        schema.missing_fields::<HealthCheckResponse>(".grpc.health.v1.HealthCheckResponse"),
    ];
    assert_eq!(missing.concat(), NEVER_SENT);
}

#[test]
fn a_wrapper_script_named_envoy_has_no_schema() {
    assert!(Schema::from_binary(b"#!/bin/sh\nexec /opt/envoy/bin/envoy \"$@\"\n").is_none());
}

/// Reads the first `envoy` on the `PATH` that is Envoy's own binary, in the expected version.
fn installed_schema() -> Option<Schema> {
    std::env::split_paths(&std::env::var_os("PATH")?).find_map(|directory| {
        let program = directory.join("envoy").canonicalize().ok()?;
        let binary = packaged_binary(&program).unwrap_or(program);
        let schema = Schema::from_binary(&std::fs::read(&binary).ok()?)?;
        let version = Command::new(binary).arg("--version").output().ok()?.stdout;
        String::from_utf8_lossy(&version).contains(&format!("/{VERSION}.")).then_some(schema)
    })
}

/// Finds the binary of PyPI's package, which puts only a script on the `PATH`.
fn packaged_binary(script: &Path) -> Option<PathBuf> {
    let pythons = script.ancestors().nth(2)?.join("lib").read_dir().ok()?.flatten();
    let mut binaries = pythons.map(|python| python.path().join("site-packages/envoy/_bin/envoy"));
    binaries.find(|binary| binary.exists())
}

#[derive(Clone, Message)]
struct FileDescriptor {
    #[prost(string, tag = "2")]
    package: String,
    #[prost(message, repeated, tag = "4")]
    messages: Vec<MessageDescriptor>,
    #[prost(message, repeated, tag = "5")]
    enums: Vec<EnumDescriptor>,
}

#[derive(Clone, Message)]
struct MessageDescriptor {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, repeated, tag = "2")]
    fields: Vec<FieldDescriptor>,
    #[prost(message, repeated, tag = "3")]
    messages: Vec<MessageDescriptor>,
    #[prost(message, repeated, tag = "4")]
    enums: Vec<EnumDescriptor>,
}

#[derive(Clone, Message)]
struct FieldDescriptor {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(uint32, tag = "3")]
    number: u32,
    #[prost(int32, tag = "4")]
    label: i32,
    #[prost(int32, tag = "5")]
    kind: i32,
    #[prost(string, tag = "6")]
    type_name: String,
}

#[derive(Clone, Message)]
struct EnumDescriptor {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, repeated, tag = "2")]
    values: Vec<EnumValue>,
}

#[derive(Clone, Message)]
struct EnumValue {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(uint64, tag = "2")]
    number: u64,
}

/// Envoy's types by their full names.
#[derive(Default)]
struct Schema {
    messages: BTreeMap<String, Vec<FieldDescriptor>>,
    enums: BTreeMap<String, Vec<EnumValue>>,
}

/// One encoded field, with the name of its value if it is an enum.
struct Sample {
    bytes: Vec<u8>,
    variant: String,
}

impl Schema {
    /// Finds each descriptor by its first field, the file name, whose key is a newline byte.
    /// Returns `None` if the binary lacks one of [`FILES`].
    fn from_binary(mut rest: &[u8]) -> Option<Self> {
        let mut schema = Self::default();
        let mut wanted = FILES.map(|name| delimited(1, name.as_bytes())[1..].to_vec()).to_vec();
        while !wanted.is_empty() {
            if rest.skip_until(b'\n').unwrap() == 0 {
                return None;
            }
            let Some(found) = wanted.iter().position(|name| rest.starts_with(name)) else {
                continue;
            };

            rest = &rest[wanted.swap_remove(found).len()..];
            let file = FileDescriptor::decode(up_to_syntax(rest)).ok()?;
            schema.add(&format!(".{}", file.package), file.messages, file.enums);
        }
        Some(schema)
    }

    fn add(&mut self, scope: &str, messages: Vec<MessageDescriptor>, enums: Vec<EnumDescriptor>) {
        for EnumDescriptor { name, values } in enums {
            self.enums.insert(format!("{scope}.{name}"), values);
        }
        for MessageDescriptor { name, fields, messages, enums } in messages {
            let name = format!("{scope}.{name}");
            self.add(&name, messages, enums);
            self.messages.insert(name, fields);
        }
    }

    /// Returns the fields of the message `name` that `M` lacks, at any depth. Panics if `M` declares
    /// a field differently.
    fn missing_fields<M: Message + Default + std::fmt::Debug>(&self, name: &str) -> Vec<String> {
        let mut missing = Vec::new();
        self.compare::<M>(name, name.rsplit('.').next().unwrap(), &[], &mut missing);
        missing
    }

    /// Compares the message `name`, which the field numbers in `parents` lead to.
    fn compare<M: Message + Default + std::fmt::Debug>(
        &self,
        name: &str,
        path: &str,
        parents: &[u32],
        missing: &mut Vec<String>,
    ) {
        let nest = |bytes: &[u8]| {
            parents.iter().rfold(bytes.to_vec(), |inner, number| delimited(*number, &inner))
        };
        let decode = |bytes: &[u8]| M::decode(&*nest(bytes)).ok();
        let is_skipped =
            |bytes: &[u8]| decode(bytes).is_some_and(|m| m.encode_to_vec() == nest(&[]));
        let empty = format!("{:#?}", decode(&[]).unwrap());
        let fields = &self.messages[name];

        for number in 1..=PROBED_NUMBER_MAX {
            let is_known = fields.iter().any(|field| field.number == number);
            assert!(is_known || is_skipped(&varint(number, 1)), "{path} has no field {number}");
        }

        for field in fields {
            let path = format!("{path}.{}", field.name);
            let samples = self.samples(field);
            if is_skipped(&samples[0].bytes) {
                missing.push(path);
                continue;
            }

            for Sample { bytes, variant } in samples {
                let message = decode(&bytes).unwrap_or_else(|| panic!("{path} has another type"));
                assert_eq!(message.encode_to_vec(), nest(&bytes), "{path} loses data");

                let shown = format!("{message:#?}");
                let (line, _) = shown.lines().zip(empty.lines()).find(|(a, b)| a != b).unwrap();
                let expected = format!("{}: {variant}", field.name);
                assert!(folded(line).starts_with(&folded(&expected)), "{path}: {expected}: {line}");
            }
            if field.kind == MESSAGE && field.type_name != STRUCT {
                let parents = [parents, &[field.number]].concat();
                self.compare::<M>(&field.type_name, &path, &parents, missing);
            }
        }
    }

    /// Returns the field with the widest value of its type, or with each value of its enum.
    fn samples(&self, field: &FieldDescriptor) -> Vec<Sample> {
        let number = field.number;
        let count = if field.label == REPEATED { 2 } else { 1 };
        let bytes = match field.kind {
            INT32 | INT64 | UINT64 => varint(number, u64::MAX),
            UINT32 => varint(number, u32::MAX.into()),
            BOOL => varint(number, 1),
            STRING => delimited(number, b"text"),
            BYTES => delimited(number, b"\xFF"),
            MESSAGE => delimited(number, &[]),
            ENUM => {
                let values = self.enums[&field.type_name].iter().filter(|value| value.number > 0);
                let sample = |value: &EnumValue| Sample {
                    bytes: varint(number, value.number),
                    variant: value.name.clone(),
                };
                return values.map(sample).collect();
            }
            other => panic!("the field `{}` has the new type {other}", field.name),
        };
        vec![Sample { bytes: bytes.repeat(count), variant: String::new() }]
    }
}

/// Returns the descriptor's fields at the start of `bytes`. The binary does not store their length.
fn up_to_syntax(bytes: &[u8]) -> &[u8] {
    let mut rest = bytes;
    loop {
        let key = decode_varint(&mut rest).unwrap();
        let value = decode_varint(&mut rest).unwrap();
        if key & 7 == WireType::LengthDelimited as u64 {
            rest = &rest[value as usize..];
        }
        if key >> 3 == SYNTAX {
            return &bytes[..bytes.len() - rest.len()];
        }
    }
}

/// Makes `OVER_LIMIT` equal to `OverLimit`.
fn folded(text: &str) -> String {
    text.trim().replace('_', "").to_lowercase()
}

fn varint(number: u32, value: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode_key(number, WireType::Varint, &mut bytes);
    encode_varint(value, &mut bytes);
    bytes
}

fn delimited(number: u32, value: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode_key(number, WireType::LengthDelimited, &mut bytes);
    encode_varint(value.len() as u64, &mut bytes);
    bytes.extend_from_slice(value);
    bytes
}
