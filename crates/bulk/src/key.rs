//! The text form of a key in one cell: `*` for all keys, or pairs such as
//! `team=t9 route="GET /v1/a"`.

use serde_json::{Map, Value};

pub(crate) const ALL_KEYS: &str = "*";

/// Returns a string or an integer as text, and `None` for any other value. Floats are rejected
/// because they may be long ids that were rounded.
pub(crate) fn scalar(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(number) if !number.is_f64() => Some(number.to_string()),
        _ => None,
    }
}

/// Formats an object as `name=value` pairs, or a scalar as itself. Returns `None` for any other
/// value. Values with whitespace or quotes are written as JSON strings.
pub(crate) fn format_key(key: &Value) -> Option<String> {
    let Value::Object(pairs) = key else { return scalar(key) };

    let mut words = Vec::new();
    for (name, value) in pairs {
        let value = scalar(value)?;
        let needs_quotes =
            value.is_empty() || value.contains(|c: char| c.is_whitespace() || c == '"');
        let text = if needs_quotes { Value::from(value).to_string() } else { value };
        words.push(format!("{name}={text}"));
    }
    Some(words.join(" "))
}

/// Parses `name=value` pairs. Returns `None` if the text is malformed or repeats a name.
pub(crate) fn parse_key(text: &str) -> Option<Map<String, Value>> {
    let mut pairs = Map::new();
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        let (name, after) = rest.split_once('=')?;
        let (value, length) = if after.starts_with('"') {
            let mut strings = serde_json::Deserializer::from_str(after).into_iter::<String>();
            (strings.next()?.ok()?, strings.byte_offset())
        } else {
            let value = after.split(char::is_whitespace).next().filter(|word| !word.is_empty())?;
            (value.to_owned(), value.len())
        };

        let is_name = !name.is_empty() && !name.contains(char::is_whitespace);
        if !is_name || pairs.insert(name.to_owned(), value.into()).is_some() {
            return None;
        }
        rest = after[length..].trim_start();
    }
    Some(pairs)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_key_is_read_as_it_was_written() {
        let key = json!({ "team": "a=b", "route": "GET /\"x\"", "user": "" });
        let text = format_key(&key).unwrap();
        assert_eq!(text, r#"team=a=b route="GET /\"x\"" user="""#);
        assert_eq!(parse_key(&text).map(Value::Object), Some(key));
        for wrong in ["t9", "team=", "team=a b", "team=a b c=d", "a=1 a=2", "a=\"b"] {
            assert_eq!(parse_key(wrong), None, "{wrong}");
        }
    }
}
