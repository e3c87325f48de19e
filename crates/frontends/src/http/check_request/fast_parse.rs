//! A fast parser for typical checks, at a third of the cost of building a `serde_json::Value`.
//!
//! A typical check has only the fields of [`CheckFields`], each at most once:
//! `{"api":"shop","class":"read","attributes":{"user":"ann"},"cost":2}`. Anything else is left to the general parser in `check_request`,
//! which also produces the error messages. No I/O.

use std::borrow::Cow;
use std::fmt;

use serde::de::{Deserialize, Deserializer, Error, MapAccess, Visitor};
use tollkeeper_engine::quota::UNITS_MAX;
use tollkeeper_policy::REQUESTS;

use super::{CheckRequest, Target};

/// The maximum number of fields in an object. This bounds the quadratic check for duplicates.
const FIELDS_MAX: usize = 32;

/// Returns `None` if the body is invalid, or has a fractional number or too many attributes.
pub(in crate::http) fn parse(body: &[u8]) -> Option<CheckRequest<'_>> {
    let mut json = serde_json::Deserializer::from_str(core::str::from_utf8(body).ok()?);
    let check = json.deserialize_map(CheckVisitor).ok()?;
    json.end().ok().map(|()| check)
}

fn unsupported<E: Error>() -> E {
    E::custom("not supported by the fast path")
}

struct CheckVisitor;

impl<'a> Visitor<'a> for CheckVisitor {
    type Value = CheckRequest<'a>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a check")
    }

    fn visit_map<A: MapAccess<'a>>(self, mut fields: A) -> Result<Self::Value, A::Error> {
        let mut found = CheckFields::default();
        while let Some(name) = fields.next_key::<&str>()? {
            let field = match name {
                "api" => &mut found.api,
                "method" => &mut found.method,
                "path" => &mut found.path,
                "class" => &mut found.class,
                "attributes" => &mut found.attributes,
                "cost" => &mut found.cost,
                _ => return Err(unsupported()),
            };
            if field.replace(fields.next_value::<Json<'a>>()?).is_some() {
                return Err(unsupported());
            }
        }
        check(found).ok_or_else(unsupported)
    }
}

#[derive(Default)]
struct CheckFields<'a> {
    api: Option<Json<'a>>,
    method: Option<Json<'a>>,
    path: Option<Json<'a>>,
    class: Option<Json<'a>>,
    attributes: Option<Json<'a>>,
    cost: Option<Json<'a>>,
}

fn check(fields: CheckFields<'_>) -> Option<CheckRequest<'_>> {
    let CheckFields { api, method, path, class, attributes, cost } = fields;
    let Json::Text(api) = api? else { return None };
    let target = match (method, path, class) {
        (Some(Json::Text(method)), Some(Json::Text(path)), None) => Target::Route { method, path },
        (None, None, Some(Json::Text(class))) => Target::Class(class),
        _ => return None,
    };

    let attributes = match attributes {
        None => Vec::new(),
        Some(Json::Object(fields)) => fields
            .into_iter()
            .map(|(name, value)| Some((name, value.text()?)))
            .collect::<Option<_>>()?,
        Some(_) => return None,
    };

    let costs = match cost {
        None => Vec::new(),
        Some(Json::Object(fields)) => fields
            .into_iter()
            .map(|(name, value)| Some((name.into(), value.units()?)))
            .collect::<Option<_>>()?,
        Some(cost) => vec![(REQUESTS.to_owned(), cost.units()?)],
    };
    Some(CheckRequest { api, target, attributes, costs })
}

/// The subset of JSON that typical checks use. Strings without escapes are borrowed from the body.
enum Json<'a> {
    Text(Cow<'a, str>),
    Bool(bool),
    Integer(u64),
    Object(Vec<(Cow<'a, str>, Json<'a>)>),
}

impl<'a> Json<'a> {
    fn text(self) -> Option<Cow<'a, str>> {
        match self {
            Self::Text(text) => Some(text),
            Self::Bool(flag) => Some(flag.to_string().into()),
            Self::Integer(number) => Some(number.to_string().into()),
            Self::Object(_) => None,
        }
    }

    fn units(self) -> Option<u64> {
        match self {
            Self::Integer(units @ ..=UNITS_MAX) => Some(units),
            _ => None,
        }
    }
}

impl<'a> Deserialize<'a> for Json<'a> {
    fn deserialize<D: Deserializer<'a>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(JsonVisitor)
    }
}

struct JsonVisitor;

impl<'a> Visitor<'a> for JsonVisitor {
    type Value = Json<'a>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value of a check")
    }

    fn visit_bool<E>(self, flag: bool) -> Result<Json<'a>, E> {
        Ok(Json::Bool(flag))
    }

    fn visit_u64<E>(self, number: u64) -> Result<Json<'a>, E> {
        Ok(Json::Integer(number))
    }

    fn visit_borrowed_str<E>(self, text: &'a str) -> Result<Json<'a>, E> {
        Ok(Json::Text(text.into()))
    }

    fn visit_str<E>(self, text: &str) -> Result<Json<'a>, E> {
        Ok(Json::Text(text.to_owned().into()))
    }

    fn visit_map<A: MapAccess<'a>>(self, mut fields: A) -> Result<Json<'a>, A::Error> {
        let mut object: Vec<(Cow<'a, str>, Json<'a>)> = Vec::new();
        while let Some((name, value)) = fields.next_entry::<&str, _>()? {
            if object.len() == FIELDS_MAX || object.iter().any(|(known, _)| known == name) {
                return Err(unsupported());
            }
            object.push((name.into(), value));
        }
        Ok(Json::Object(object))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;
    use crate::http::json::Fields;

    fn in_general(body: &str) -> Option<CheckRequest<'static>> {
        Fields::parse(body.as_bytes()).and_then(CheckRequest::from_fields).ok()
    }

    fn object(fields: &[(&str, String)]) -> String {
        let fields: Vec<_> =
            fields.iter().map(|(name, value)| format!("\"{name}\": {value}")).collect();
        format!("{{{}}}", fields.join(","))
    }

    fn value() -> impl Strategy<Value = String> {
        let all = r#""a" "" "é" "\/\n\u00e9" "\ud800" 0 7 -0 -7 1.0 9007199254740992
            9007199254740993 18446744073709551616 true false null [] {}"#;
        select(all.split_whitespace().map(str::to_owned).collect::<Vec<_>>())
    }

    fn value_or_object() -> impl Strategy<Value = String> {
        let field = (select(&["a", "b", "c", r"\u0061"][..]), value());
        prop_oneof![value(), prop::collection::vec(field, 0..3).prop_map(|all| object(&all))]
    }

    /// A valid check with some more fields, in any order.
    fn body() -> impl Strategy<Value = String> {
        let names = "api method path class attributes attributes attributes cost cost cost costs x";
        let more = (select(names.split(' ').collect::<Vec<_>>()), value_or_object());
        let needed = select(vec![&["api", "class"][..], &["api", "method", "path"], &["api"]]);
        let fields = (needed, prop::collection::vec(more, 0..3)).prop_map(|(needed, more)| {
            needed.iter().map(|name| (*name, format!("\"{name}\""))).chain(more).collect::<Vec<_>>()
        });
        (fields.prop_shuffle(), select(&["", "", "\n", "x"][..]))
            .prop_map(|(fields, end)| object(&fields) + end)
    }

    #[test]
    fn what_gateways_send_is_common() {
        for body in [
            r#"{"api":"a","method":"GET","path":"\/x","attributes":{"t":"é","n":7,"f":true}}"#,
            r#" {"cost": 2, "class": "read", "api": "a"} "#,
            r#"{"api":"a","class":"read","attributes":{},"cost":{"tokens":9,"requests":0}}"#,
        ] {
            assert_eq!(parse(body.as_bytes()).unwrap(), in_general(body).unwrap());
        }
    }

    proptest! {
        #[test]
        fn a_typical_check_is_what_the_slow_path_reads(bodies in prop::collection::vec(body(), 16)) {
            for body in &bodies {
                if let Some(check) = parse(body.as_bytes()) {
                    prop_assert_eq!(Some(check), in_general(body));
                }
            }
        }
    }
}
