//! Strict parsing of JSON bodies. Unknown fields are errors, and so are duplicate fields, because
//! they are ambiguous. No I/O.

use std::fmt;

use serde::de::{Deserialize, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};
use tollkeeper_engine::hex;
use tollkeeper_engine::permit::PermitId;

use super::response::HttpError;

/// The maximum number of characters of a client's value that an error message quotes.
const EXCERPT_CHARS_MAX: usize = 64;

/// The maximum number of values in a body. Once parsed, a short value takes up to 60 times the
/// memory of its text.
const VALUES_MAX: usize = 16_384;

/// The fields of a JSON object, which handlers remove one by one.
pub struct Fields(pub Map<String, Value>);

impl Fields {
    /// Parses a body, which must be a JSON object.
    pub fn parse(body: &[u8]) -> Result<Self, HttpError> {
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

    pub fn reject_unknown(self, allowed: &[&str]) -> Result<Self, HttpError> {
        match self.0.keys().find(|name| !allowed.contains(&name.as_str())) {
            None => Ok(self),
            Some(unknown) => {
                let unknown = excerpt(unknown);
                let allowed = allowed.join(", ");
                let message = format!("unknown field `{unknown}`: choose one of {allowed}");
                Err(HttpError::bad_request("BAD_REQUEST", message))
            }
        }
    }

    pub fn take(&mut self, name: &str) -> Option<Value> {
        self.0.remove(name)
    }

    /// Removes an optional field. Fails if the field is not a string.
    pub fn take_text(&mut self, name: &str) -> Result<Option<String>, HttpError> {
        match self.take(name) {
            None => Ok(None),
            Some(Value::String(text)) => Ok(Some(text)),
            Some(other) => Err(invalid_field(name, &other, "a string")),
        }
    }

    /// Removes a field. Fails if the field is missing or not a string.
    pub fn take_required_text(&mut self, name: &str) -> Result<String, HttpError> {
        required(name, self.take_text(name)?)
    }
}

/// Returns `found`, or an error saying that the field `name` is missing.
pub fn required(name: &str, found: Option<String>) -> Result<String, HttpError> {
    found.ok_or_else(|| HttpError::bad_request("BAD_REQUEST", format!("field `{name}` is missing")))
}

/// Returns the error for an invalid field. `allowed` completes the phrase "must be ...".
pub fn invalid_field(name: &str, found: &Value, allowed: &str) -> HttpError {
    let found = excerpt(&found.to_string());
    HttpError::bad_request(
        "BAD_REQUEST",
        format!("field `{name}` must be {allowed}, but is {found}"),
    )
}

/// Truncates and escapes a client's value for use in an error message.
pub fn excerpt(found: &str) -> String {
    match found.char_indices().nth(EXCERPT_CHARS_MAX) {
        None => tollkeeper_policy::printable(found).into_owned(),
        Some((end, _)) => format!("{}… ({} bytes)", excerpt(&found[..end]), found.len()),
    }
}

/// Counts the occurrences of `delimiters` in JSON text, ignoring those inside strings.
pub fn count_delimiters(bytes: &[u8], delimiters: &[u8]) -> usize {
    let mut is_in_string = false;
    let mut is_escaped = false;
    let mut count = 0;
    for byte in bytes {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' => is_escaped = is_in_string,
            b'"' => is_in_string = !is_in_string,
            _ => count += usize::from(!is_in_string && delimiters.contains(byte)),
        }
    }
    count
}

/// Parses one JSON value, rejecting duplicate keys and more than [`VALUES_MAX`] values.
fn parse(bytes: &[u8]) -> Result<Value, serde_json::Error> {
    if bytes.len() > VALUES_MAX && count_delimiters(bytes, b"{[,") > VALUES_MAX {
        return Err(Error::custom(format!("it has more than {VALUES_MAX} values")));
    }
    serde_json::from_slice(bytes).map(|StrictValue(value)| value)
}

/// A JSON value in which no object has duplicate keys.
struct StrictValue(Value);

impl<'de> Deserialize<'de> for StrictValue {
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
        while let Some(StrictValue(item)) = items.next_element()? {
            array.push(item);
        }
        Ok(array.into())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Value, A::Error> {
        let mut object = Map::new();
        while let Some(name) = fields.next_key::<String>()? {
            let StrictValue(value) = fields.next_value()?;
            if object.contains_key(&name) {
                return Err(A::Error::custom(format!("field `{name}` appears twice")));
            }
            object.insert(name, value);
        }
        Ok(object.into())
    }
}

pub(super) fn permit_id(value: &Value) -> Result<PermitId, HttpError> {
    let id = value.as_str().and_then(|text| hex::parse(text.as_bytes())).map(PermitId);
    id.ok_or_else(|| invalid_field("permit", value, "32 hexadecimal digits"))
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

    /// Regression: a few bodies of small objects took hundreds of megabytes, and ended a small
    /// node.
    #[test]
    fn a_body_has_a_maximum_of_values_but_its_strings_may_have_any_commas() {
        let list = |count| format!("[{}0]", "0,".repeat(count - 1));
        assert!(parse(list(VALUES_MAX).as_bytes()).is_ok());
        let error = parse(list(VALUES_MAX + 1).as_bytes()).unwrap_err();
        assert_eq!(error.to_string(), "it has more than 16384 values");
        assert!(parse(format!(r#"["\\", "\"{}"]"#, "{,".repeat(VALUES_MAX)).as_bytes()).is_ok());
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
