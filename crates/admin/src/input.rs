//! Parses request bodies, with errors that name the field and the allowed values.

use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use tollkeeper_frontends::http::check_request::{attribute_text, present_attributes};
use tollkeeper_frontends::http::json::{Fields, excerpt, invalid_field};
use tollkeeper_frontends::http::request::HttpRequest;
use tollkeeper_frontends::http::response::HttpError;
use tollkeeper_policy::maxima::LAYERS_MAX;

const ALL_KEYS: &str = "*";

/// The attributes of an override's key. `None` means all keys.
pub(super) type OverrideKey = Option<Vec<(String, String)>>;

pub(super) fn invalid_request(message: impl ToString) -> HttpError {
    HttpError::bad_request("BAD_REQUEST", message.to_string())
}

/// Parses a JSON object that has only the fields in `allowed`. Null fields count as absent.
pub(super) fn parse_fields(request: &HttpRequest, allowed: &[&str]) -> Result<Fields, HttpError> {
    let mut fields = Fields::parse(&request.body)?.reject_unknown(allowed)?;
    fields.0.retain(|_, value| !value.is_null());
    Ok(fields)
}

/// Deserializes a body that has only the fields in `allowed`. Checks their types first, because
/// serde's errors do not name the field.
pub(super) fn parse<T: DeserializeOwned>(
    request: &HttpRequest,
    allowed: &[&str],
) -> Result<T, HttpError> {
    let Fields(fields) = parse_fields(request, allowed)?;
    for (name, found) in &fields {
        let are_names = found.as_array().is_some_and(|all| all.iter().all(Value::is_string));
        match &**name {
            "apis" if !are_names => return Err(invalid_field(name, found, "an array of names")),
            "on_top" if !found.is_boolean() => {
                return Err(invalid_field(name, found, "true or false"));
            }
            "layer" if found.as_u64().is_none_or(|layer| layer > LAYERS_MAX.into()) => {
                return Err(invalid_field(
                    name,
                    found,
                    &format!("a number from 0 to {LAYERS_MAX}"),
                ));
            }
            "apis" | "key" | "on_top" | "layer" => {}
            _ if !found.is_string() => return Err(invalid_field(name, found, "a string")),
            _ => {}
        }
    }

    serde_json::from_value(fields.into()).map_err(|error| invalid_request(error.to_string()))
}

/// Parses an override's key. All keys must be requested explicitly with `"*"`, because an omitted
/// field may be a mistake.
pub(super) fn parse_key(found: Option<Value>) -> Result<OverrideKey, HttpError> {
    let wrong_key =
        || invalid_request("field `key` must be an object of strings, or \"*\" for all keys");
    let pair = |(name, value)| Some((name, attribute_text(value).ok()?));
    match found {
        Some(Value::String(text)) if text == ALL_KEYS => Ok(None),
        Some(Value::Object(attributes)) => {
            let key: OverrideKey = present_attributes(attributes).map(pair).collect();
            key.filter(|key| !key.is_empty()).map(Some).ok_or_else(wrong_key)
        }
        _ => Err(wrong_key()),
    }
}

/// Fails if an attribute is `null`. For selectors that would select more without that attribute.
pub(super) fn reject_null_attributes(attributes: &Map<String, Value>) -> Result<(), HttpError> {
    let Some((name, _)) = attributes.iter().find(|(_, value)| value.is_null()) else {
        return Ok(());
    };
    let message = format!("the value of `{}` must be a string, but is null", excerpt(name));
    Err(HttpError::bad_request("BAD_ATTRIBUTE", message))
}

pub(super) fn deserialize<T: DeserializeOwned>(request: &HttpRequest) -> Result<T, HttpError> {
    serde_json::from_slice(&request.body)
        .map_err(|error| invalid_request(format!("invalid request body: {error}")))
}
