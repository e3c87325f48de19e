//! Reads JSON bodies strictly. An unknown field is an error. So is a field that appears twice,
//! because nobody can know which one the client means. Pure.

use std::fmt;

use serde::de::{Deserialize, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

use super::response::HttpError;

/// An error repeats at most this many characters of a client's value.
const EXCERPT_CHARS_MAX: usize = 64;

/// The fields of a JSON object. Handlers take them out one by one.
pub(super) struct Fields(pub(super) Map<String, Value>);

impl Fields {
    /// Reads a body, which must be an object.
    pub(super) fn parse(body: &[u8]) -> Result<Self, HttpError> {
        match parse(body) {
            Ok(Value::Object(fields)) => Ok(Self(fields)),
            Ok(other) => {
                let found = excerpt(&other.to_string());
                let message = format!("the body must be an object, but is {found}");
                Err(HttpError::bad_request("BAD_REQUEST", message))
            }
            Err(error) => {
                let message = format!("the body is not JSON: {error}");
                Err(HttpError::bad_request("BAD_REQUEST", message))
            }
        }
    }

    /// Refuses fields that are not in `allowed`.
    pub(super) fn only(self, allowed: &[&str]) -> Result<Self, HttpError> {
        match self.0.keys().find(|name| !allowed.contains(&name.as_str())) {
            None => Ok(self),
            Some(unknown) => {
                let (unknown, allowed) = (excerpt(unknown), allowed.join(", "));
                let message = format!("unknown field `{unknown}`: choose one of {allowed}");
                Err(HttpError::bad_request("BAD_REQUEST", message))
            }
        }
    }

    pub(super) fn take(&mut self, name: &str) -> Option<Value> {
        self.0.remove(name)
    }

    pub(super) fn take_text(&mut self, name: &str) -> Result<Option<String>, HttpError> {
        match self.take(name) {
            None => Ok(None),
            Some(Value::String(text)) => Ok(Some(text)),
            Some(other) => Err(wrong_field(name, &other, "a string")),
        }
    }

    pub(super) fn take_needed_text(&mut self, name: &str) -> Result<String, HttpError> {
        needed(name, self.take_text(name)?)
    }
}

/// The value of a field that a request must have.
pub(super) fn needed(name: &str, found: Option<String>) -> Result<String, HttpError> {
    found.ok_or_else(|| HttpError::bad_request("BAD_REQUEST", format!("field `{name}` is missing")))
}

/// The error for a field whose value is not allowed.
pub(super) fn wrong_field(name: &str, found: &Value, allowed: &str) -> HttpError {
    let found = excerpt(&found.to_string());
    HttpError::bad_request(
        "BAD_REQUEST",
        format!("field `{name}` must be {allowed}, but is {found}"),
    )
}

/// A client's value, short enough for an error message.
pub(super) fn excerpt(found: &str) -> String {
    match found.char_indices().nth(EXCERPT_CHARS_MAX) {
        None => crate::policy::printable(found).into_owned(),
        Some((end, _)) => format!("{}… ({} bytes)", excerpt(&found[..end]), found.len()),
    }
}

/// Reads one JSON value in which no object has a field twice.
fn parse(bytes: &[u8]) -> Result<Value, serde_json::Error> {
    serde_json::from_slice(bytes).map(|Strict(value)| value)
}

struct Strict(Value);

impl<'de> Deserialize<'de> for Strict {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(StrictVisitor).map(Self)
    }
}

struct StrictVisitor;

impl<'de> Visitor<'de> for StrictVisitor {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        let mut array = Vec::new();
        while let Some(Strict(item)) = items.next_element()? {
            array.push(item);
        }
        Ok(array.into())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Value, A::Error> {
        let mut object = Map::new();
        while let Some(name) = fields.next_key::<String>()? {
            let Strict(value) = fields.next_value()?;
            if object.contains_key(&name) {
                return Err(A::Error::custom(format!("field `{name}` appears twice")));
            }
            object.insert(name, value);
        }
        Ok(object.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_read_as_serde_json_reads_them() {
        for text in [r#"{"a":[1,-2,0.5,null,true,"x\n"],"b":{"a":{}}}"#, "[]", "\"\"", "7"] {
            let expected: Value = serde_json::from_str(text).unwrap();
            assert_eq!(parse(text.as_bytes()).unwrap(), expected);
        }
    }

    #[test]
    fn a_field_that_appears_twice_is_an_error_at_any_depth() {
        let error = parse(br#"{"a":{"team":"x","team":"y"}}"#).unwrap_err().to_string();
        assert!(error.starts_with("field `team` appears twice"), "{error}");
        assert!(parse(b"{\"a\":1} x").is_err());
        assert!(parse(b"{\"a\":\"\xff\"}").is_err());
        let deep = "[".repeat(10_000);
        assert!(parse(deep.as_bytes()).is_err());
    }
}
