//! Flattens a JSON object into fields with dotted names, such as `request.method`, without building
//! a tree.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};

use crate::error::LineError;
use crate::fields::names::NAME_BYTES_MAX;

/// Calls `on_field` with the name and text of each scalar. `null` is passed as an empty value.
///
/// Only the first element of an array is visited, except that `X-Forwarded-For` arrays are joined
/// with commas. Returns the names of the arrays whose other elements were skipped.
pub(super) fn split(
    line: &[u8],
    on_field: &mut dyn FnMut(&[u8], &[u8]),
) -> Result<Vec<Vec<u8>>, LineError> {
    // `from_utf8_lossy` is much slower than `from_utf8`, even on valid text.
    let line = str::from_utf8(line).map_or_else(|_| String::from_utf8_lossy(line), Into::into);
    let mut parser = serde_json::Deserializer::from_str(&line);
    let mut visitor =
        FieldVisitor { name: Vec::with_capacity(64), on_field, truncated_arrays: Vec::new() };
    parser
        .deserialize_map(&mut visitor)
        .and_then(|()| parser.end())
        .map_err(|_| LineError::Json)?;
    Ok(visitor.truncated_arrays)
}

struct FieldVisitor<'t> {
    truncated_arrays: Vec<Vec<u8>>,
    /// The dotted name of the current value.
    name: Vec<u8>,
    on_field: &'t mut dyn FnMut(&[u8], &[u8]),
}

/// A visitor that appends an object key to a dotted name.
struct KeyAppender<'n>(&'n mut Vec<u8>);

impl<'de> DeserializeSeed<'de> for KeyAppender<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, parser: D) -> Result<(), D::Error> {
        parser.deserialize_str(self)
    }
}

impl Visitor<'_> for KeyAppender<'_> {
    type Value = ();

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("a name")
    }

    fn visit_str<E>(self, key: &str) -> Result<(), E> {
        if !self.0.is_empty() {
            self.0.push(b'.');
        }
        self.0.extend_from_slice(key.as_bytes());
        Ok(())
    }
}

impl<'de> DeserializeSeed<'de> for &mut FieldVisitor<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, parser: D) -> Result<(), D::Error> {
        parser.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for &mut FieldVisitor<'_> {
    type Value = ();

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("a value")
    }

    fn visit_str<E>(self, text: &str) -> Result<(), E> {
        (self.on_field)(&self.name, text.as_bytes());
        Ok(())
    }

    fn visit_bool<E: serde::de::Error>(self, value: bool) -> Result<(), E> {
        self.visit_str(&value.to_string())
    }

    fn visit_u64<E: serde::de::Error>(self, number: u64) -> Result<(), E> {
        self.visit_str(&number.to_string())
    }

    fn visit_i64<E: serde::de::Error>(self, number: i64) -> Result<(), E> {
        self.visit_str(&number.to_string())
    }

    fn visit_f64<E: serde::de::Error>(self, number: f64) -> Result<(), E> {
        // `Debug` keeps a trailing `.0`, which shows that a time has subsecond resolution.
        self.visit_str(&format!("{number:?}"))
    }

    fn visit_unit<E: serde::de::Error>(self) -> Result<(), E> {
        self.visit_str("")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut values: A) -> Result<(), A::Error> {
        if is_forwarded_for(&self.name) {
            let mut lines = Vec::new();
            while let Some(line) = values.next_element::<Option<String>>()? {
                lines.extend(line);
            }
            return self.visit_str(&lines.join(","));
        }

        let has_first = values.next_element_seed(&mut *self)?.is_some();
        let has_more = has_first && values.next_element::<IgnoredAny>()?.is_some();
        if has_more {
            if self.name.len() <= NAME_BYTES_MAX {
                self.truncated_arrays.push(self.name.clone());
            }
            while values.next_element::<IgnoredAny>()?.is_some() {}
        }
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        let outer_name_length = self.name.len();
        while fields.next_key_seed(KeyAppender(&mut self.name))?.is_some() {
            fields.next_value_seed(&mut *self)?;
            self.name.truncate(outer_name_length);
        }
        Ok(())
    }
}

fn is_forwarded_for(name: &[u8]) -> bool {
    const END: &[u8] = b"forwarded-for";
    name[name.len().saturating_sub(END.len())..].eq_ignore_ascii_case(END)
}
