//! Parses the JSON form of a check, and maps its names to the slots and meters of a policy handle.
//! No I/O.

pub(super) mod fast_parse;

use std::borrow::Cow;

use serde_json::{Map, Value};
use tollkeeper_engine::quota::UNITS_MAX;
use tollkeeper_policy::{HASH, Handle, Policy, REQUESTS, Request, SlotUse, parse_hash};

use super::json::{Fields, excerpt, invalid_field};
use super::response::HttpError;

pub(super) const FIELDS: [&str; 6] = ["api", "method", "path", "class", "attributes", "cost"];

const SUBJECT_FIELDS: [&str; 4] = ["api", "method", "path", "attributes"];

/// A check as the client sent it. Peeks, adjustments and explanations have the same fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckRequest<'b> {
    pub(super) api: Text<'b>,
    pub(super) target: Target<'b>,
    pub(super) attributes: Vec<(Text<'b>, Text<'b>)>,
    /// Pairs of a meter name and its units.
    pub costs: Vec<(String, u64)>,
}

/// A string that may be borrowed from the body.
type Text<'b> = Cow<'b, str>;

/// The part of the API that a request applies to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Target<'b> {
    Route {
        method: Text<'b>,
        path: Text<'b>,
    },
    Class(Text<'b>),
    /// All requests of a subject, optionally narrowed by method or path.
    Subject {
        method: Option<String>,
        path: Option<String>,
    },
}

/// A check whose values and costs are in the order of its handle's slots and meters.
pub struct PreparedCheck<'a> {
    pub handle: &'a Handle,
    pub(super) values: Vec<Option<&'a [u8]>>,
    pub(super) costs: Vec<u64>,
}

impl PreparedCheck<'_> {
    pub fn request(&self) -> Request<'_> {
        Request { values: &self.values, costs: &self.costs }
    }
}

impl<'b> CheckRequest<'b> {
    /// Parses a body that contains only the fields of a check.
    pub fn parse(body: &'b [u8]) -> Result<Self, HttpError> {
        fast_parse::parse(body).map_or_else(|| Self::from_fields(Fields::parse(body)?), Ok)
    }

    /// Parses a check. The caller must first remove any fields of its own, because unknown fields
    /// are an error.
    pub fn from_fields(fields: Fields) -> Result<Self, HttpError> {
        let mut fields = fields.reject_unknown(&FIELDS)?;
        Ok(Self {
            api: fields.take_required_text("api")?.into(),
            target: take_target(&mut fields)?,
            attributes: parse_attributes(fields.take("attributes"))?,
            costs: take_costs(&mut fields, "cost")?,
        })
    }

    /// Parses a query about a subject: an API, attributes, and optionally a method or path.
    pub fn from_subject_fields(fields: Fields) -> Result<Self, HttpError> {
        let mut fields = fields.reject_unknown(&SUBJECT_FIELDS)?;
        let api = fields.take_required_text("api")?.into();
        let method = fields.take_text("method")?;
        let path = fields.take_text("path")?;
        Ok(Self {
            api,
            target: Target::Subject { method, path },
            attributes: parse_attributes(fields.take("attributes"))?,
            costs: Vec::new(),
        })
    }

    /// Removes and returns the hash that substitutes for all attributes, if the request has one.
    pub fn take_hash(&mut self) -> Result<Option<u64>, HttpError> {
        let bad = |message| HttpError::bad_request("BAD_ATTRIBUTE", message);
        let hash = match &self.attributes[..] {
            [(name, hash)] if name == HASH => {
                parse_hash(hash.as_bytes()).map_err(|error| bad(error.to_string()))
            }
            all if all.iter().all(|(name, _)| name != HASH) => return Ok(None),
            _ => Err(bad(format!("`{HASH}` stands for all attributes, so leave the others out"))),
        };
        self.attributes.clear();
        hash.map(Some)
    }

    /// Rejects any attribute that no limit of `handle` reads, to catch typos in operators' queries.
    /// Gateways may send any attributes.
    pub fn reject_unknown_attributes(&self, handle: &Handle) -> Result<(), HttpError> {
        let slots = || handle.slots().iter().filter(|slot| slot.slot_use != SlotUse::Route);
        let known = |name: &str| slots().any(|slot| *slot.name == *name);
        let Some((name, _)) = self.attributes.iter().find(|(name, _)| !known(name)) else {
            return Ok(());
        };

        let names = || slots().map(|slot| &*slot.name);
        let help = tollkeeper_policy::did_you_mean(name, names());
        let help = help.map_or(String::new(), |help| format!("; {help}"));
        let name = excerpt(name);
        let names = join_names(names());
        let message =
            format!("no limit reads the attribute `{name}`{help} (attributes are {names})");
        Err(HttpError::bad_request("BAD_ATTRIBUTE", message))
    }

    /// Looks up the handle in `policy`, and orders the values and costs for that handle. Attributes
    /// that the handle does not read are ignored.
    pub fn prepare<'a>(&'a self, policy: &'a Policy) -> Result<PreparedCheck<'a>, HttpError> {
        let for_api = |error: HttpError| error.for_api(&self.api);
        let handle = self.handle(policy).map_err(for_api)?;
        let mut values = vec![None; handle.slots().len()];
        for (slot, value) in handle.slots().iter().zip(&mut values) {
            *value =
                self.slot_value(&slot.name, slot.slot_use).map_err(for_api)?.map(str::as_bytes);
        }
        Ok(PreparedCheck { handle, values, costs: self.costs_for(handle).map_err(for_api)? })
    }

    /// Returns the handle of the request's class if it names one, and otherwise that of its API.
    pub fn handle<'p>(&self, policy: &'p Policy) -> Result<&'p Handle, HttpError> {
        let class = match &self.target {
            Target::Route { .. } | Target::Subject { .. } => None,
            Target::Class(class) => Some(&**class),
        };
        policy.find_handle(&self.api, class).ok_or_else(|| self.unknown_handle_error(policy, class))
    }

    fn unknown_handle_error(&self, policy: &Policy, class: Option<&str>) -> HttpError {
        let api = excerpt(&self.api);
        if policy.find_handle(&self.api, None).is_none() {
            let known = join_names(policy.apis());
            let message = format!("the policy has no API `{api}`: choose one of {known}");
            return HttpError::bad_request("UNKNOWN_API", message);
        }

        let class = excerpt(class.unwrap_or_default());
        let known = join_names(policy.classes(&self.api));
        let message = format!("API `{api}` has no class `{class}`: choose one of {known}");
        HttpError::bad_request("UNKNOWN_CLASS", message)
    }

    fn slot_value(&self, name: &str, slot_use: SlotUse) -> Result<Option<&str>, HttpError> {
        let attribute = self.attributes.iter().find(|(known, _)| known == name);
        let attribute = attribute.map(|(_, value)| &**value);
        let (method, path) = match &self.target {
            _ if slot_use != SlotUse::Route => return Ok(attribute),
            Target::Class(_) => return Ok(attribute),
            Target::Route { method, path } => (Some(&**method), Some(&**path)),
            Target::Subject { method, path } => (method.as_deref(), path.as_deref()),
        };
        if attribute.is_some() {
            let message = format!("`{name}` must be a field of the request, not an attribute");
            return Err(HttpError::bad_request("BAD_REQUEST", message));
        }
        Ok(if name == "method" { method } else { path })
    }

    /// Returns the costs in meter order, or an empty vector if the client sent none. An omitted
    /// meter defaults to 1 for `requests`, and to 0 otherwise.
    fn costs_for(&self, handle: &Handle) -> Result<Vec<u64>, HttpError> {
        if self.costs.is_empty() {
            return Ok(Vec::new());
        }
        let costs = handle.meters().by_meter(handle.meters().default_costs(), &self.costs);
        costs.map_err(|name| unknown_meter(handle, name))
    }
}

pub(super) fn unknown_meter(handle: &Handle, name: &str) -> HttpError {
    let name = excerpt(name);
    let known = join_names(handle.meters().iter().map(|meter| &**meter));
    let message = format!("no limit reads the meter `{name}`: choose one of {known}");
    HttpError::bad_request("BAD_COST", message)
}

fn join_names<'a>(names: impl Iterator<Item = &'a str>) -> String {
    let names: Vec<&str> = names.collect();
    if names.is_empty() { "none".to_owned() } else { names.join(", ") }
}

fn take_target(fields: &mut Fields) -> Result<Target<'static>, HttpError> {
    let mut take_text = |name| fields.take_text(name).map(|text| text.map(Cow::Owned));
    match (take_text("method")?, take_text("path")?, take_text("class")?) {
        (Some(method), Some(path), None) => Ok(Target::Route { method, path }),
        (None, None, Some(class)) => Ok(Target::Class(class)),
        (method, path, class) => {
            let given = [
                ("method", method.is_some()),
                ("path", path.is_some()),
                ("class", class.is_some()),
            ];
            let found =
                join_names(given.into_iter().filter(|(_, given)| *given).map(|(name, _)| name));
            let message =
                format!("a check needs either `method` and `path`, or `class`, but it has {found}");
            Err(HttpError::bad_request("BAD_REQUEST", message))
        }
    }
}

fn parse_attributes<'b>(found: Option<Value>) -> Result<Vec<(Text<'b>, Text<'b>)>, HttpError> {
    let fields = match found {
        None | Some(Value::Null) => return Ok(Vec::new()),
        Some(Value::Object(fields)) => fields,
        Some(other) => return Err(invalid_field("attributes", &other, "an object of strings")),
    };
    present_attributes(fields).map(|(name, value)| parse_attribute(name, value)).collect()
}

/// Returns the attributes that have a value. An attribute that is `null` counts as absent.
pub fn present_attributes(all: Map<String, Value>) -> impl Iterator<Item = (String, Value)> {
    all.into_iter().filter(|(_, value)| !value.is_null())
}

fn parse_attribute<'b>(name: String, value: Value) -> Result<(Text<'b>, Text<'b>), HttpError> {
    match attribute_text(value) {
        Ok(text) => Ok((name.into(), text.into())),
        Err(other) => {
            let allowed = "a string, a boolean, null, or a number that can be represented exactly";
            Err(invalid_field(&format!("attributes.{}", excerpt(&name)), &other, allowed))
        }
    }
}

/// Converts an attribute value to a string, so that `401`, `401.0` and `"401"` are equal. Returns
/// `value` as the error if it is not a valid attribute value.
pub fn attribute_text(value: Value) -> Result<String, Value> {
    match value {
        Value::String(text) => Ok(text),
        Value::Bool(flag) => Ok(flag.to_string()),
        Value::Number(number) if !number.is_f64() => Ok(number.to_string()),
        // A larger float has been rounded, so different subjects could share a counter.
        other => match other.as_f64().filter(|number| number.abs() < UNITS_MAX as f64) {
            // Adding 0.0 turns -0 into 0.
            Some(number) => Ok((number + 0.0).to_string()),
            None => Err(other),
        },
    }
}

/// Removes and parses a field that holds either a number per meter, or a single number for the
/// `requests` meter.
pub(super) fn take_costs(
    fields: &mut Fields,
    field: &str,
) -> Result<Vec<(String, u64)>, HttpError> {
    match fields.take(field) {
        None => Ok(Vec::new()),
        Some(Value::Object(fields)) => fields
            .into_iter()
            .map(|(name, found)| {
                let cost = parse_units(&format!("{field}.{}", excerpt(&name)), &found)?;
                Ok((name, cost))
            })
            .collect(),
        Some(found) => Ok(vec![(REQUESTS.to_owned(), parse_units(field, &found)?)]),
    }
}

fn parse_units(name: &str, found: &Value) -> Result<u64, HttpError> {
    match found.as_u64() {
        Some(units) if units <= UNITS_MAX => Ok(units),
        _ => {
            let allowed = format!("a whole number from 0 to {UNITS_MAX}");
            let error = invalid_field(name, found, &allowed);
            Err(HttpError::bad_request("BAD_COST", error.report.message))
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tollkeeper_engine::key::Seed;
    use tollkeeper_policy::{BUILT_IN, Source};

    use super::*;

    fn policy(text: &str) -> Policy {
        let seed = Seed::new([7; 16]);
        Policy::compile(&[Source { name: "p", text }], &seed).unwrap()
    }

    fn error_of(body: &str) -> String {
        let policy = policy(BUILT_IN.text);
        let error = match CheckRequest::parse(body.as_bytes()) {
            Err(error) => error.report,
            Ok(check) => match check.prepare(&policy) {
                Err(error) => error.report,
                Ok(_) => panic!("{body} was taken"),
            },
        };
        format!("{}: {}", error.code, error.message)
    }

    #[test]
    fn values_are_in_the_order_of_the_handle() {
        let policy = policy(BUILT_IN.text);
        let body = r#"{"api":"media","method":"POST","path":"/v1/images","cost":2,
            "attributes":{"unknown":"u","team":"t1"}}"#;
        let check = CheckRequest::parse(body.as_bytes()).unwrap();
        let prepared = check.prepare(&policy).unwrap();
        let (api, team) = (prepared.handle, prepared.handle.slot("team").unwrap());
        assert_eq!((api.api(), api.class()), ("media", None));
        assert_eq!(prepared.values[..2], [Some(&b"POST"[..]), Some(&b"/v1/images"[..])]);
        assert_eq!(prepared.values[team], Some(&b"t1"[..]));
        assert_eq!(prepared.costs, [2]);

        let body = r#"{"api":"media","class":"read"}"#;
        let check = CheckRequest::parse(body.as_bytes()).unwrap();
        let prepared = check.prepare(&policy).unwrap();
        assert_eq!(prepared.handle.class(), Some("read"));
        assert!(prepared.costs.is_empty() && prepared.values.iter().all(Option::is_none));
    }

    #[test]
    fn an_error_names_the_field_with_its_value_and_what_is_allowed() {
        for (body, expected) in [
            ("", "BAD_REQUEST: the body is not JSON: EOF while parsing a value at line 1 column 0"),
            ("[1]", "BAD_REQUEST: the body must be an object, but is [1]"),
            (r#"{"class":"read"}"#, "BAD_REQUEST: field `api` is missing"),
            (r#"{"api":7,"class":"read"}"#, "BAD_REQUEST: field `api` must be a string, but is 7"),
            (
                r#"{"api":"media","class":"read","pth":1}"#,
                "BAD_REQUEST: unknown field `pth`: choose one of api, method, path, class, attributes, cost",
            ),
            (
                r#"{"api":"media","method":"GET"}"#,
                "BAD_REQUEST: a check needs either `method` and `path`, or `class`, but it has method",
            ),
            (
                r#"{"api":"media","class":"read","attributes":{"team":[7]}}"#,
                "BAD_REQUEST: field `attributes.team` must be a string, a boolean, null, or a number \
                 that can be represented exactly, but is [7]",
            ),
            (
                r#"{"api":"media","class":"read","cost":-1}"#,
                "BAD_COST: field `cost` must be a whole number from 0 to 9007199254740992, but is -1",
            ),
            (
                r#"{"api":"media","class":"read","cost":{"requests":9007199254740993}}"#,
                "BAD_COST: field `cost.requests` must be a whole number from 0 to 9007199254740992, but is 9007199254740993",
            ),
            (
                r#"{"api":"media","class":"read","cost":{"bytes":1}}"#,
                "BAD_COST: no limit reads the meter `bytes`: choose one of requests",
            ),
            (
                r#"{"api":"media","class":"read","cost":[1]}"#,
                "BAD_COST: field `cost` must be a whole number from 0 to 9007199254740992, but is [1]",
            ),
            (
                r#"{"api":"x","class":"read"}"#,
                "UNKNOWN_API: the policy has no API `x`: choose one of media",
            ),
            (
                r#"{"api":"media","class":"x"}"#,
                "UNKNOWN_CLASS: API `media` has no class `x`: choose one of",
            ),
            (
                r#"{"api":"media","method":"GET","path":"/","attributes":{"path":"/x"}}"#,
                "BAD_REQUEST: `path` must be a field of the request, not an attribute",
            ),
        ] {
            let found = error_of(body);
            assert!(found.starts_with(expected), "{found}\nis not\n{expected}");
        }
        let long = format!("{{\"api\":\"{}\",\"class\":\"x\"}}", "é".repeat(1000));
        assert!(error_of(&long).len() < 300);
    }

    #[test]
    fn numbers_and_booleans_are_their_text() {
        let text = |json: &str| attribute_text(serde_json::from_str(json).unwrap()).ok();
        for json in ["401", "401.0", "4.01e2", "\"401\""] {
            assert_eq!(text(json).unwrap(), "401");
        }
        for json in ["true", "false", "-7", "1.5", "18446744073709551615"] {
            assert_eq!(text(json).unwrap(), json);
        }
        assert_eq!(text("-0.0").unwrap(), "0");
        for json in ["null", "{}", "18446744073709551617", "1e300"] {
            assert_eq!(text(json), None);
        }
    }

    proptest! {
        #[test]
        fn no_body_panics(body in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = CheckRequest::parse(&body);
        }

        #[test]
        fn no_object_panics(
            api in "(media|x)?",
            class in prop::option::of("(read|files_post|[a-z]{0,3})"),
            cost in any::<i64>(),
        ) {
            let policy = policy(BUILT_IN.text);
            let body = serde_json::json!({"api": api, "class": class, "cost": cost});
            if let Ok(check) = CheckRequest::parse(body.to_string().as_bytes()) {
                let _ = check.prepare(&policy).map(|prepared| prepared.costs);
            }
        }
    }
}
