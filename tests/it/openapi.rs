//! Checks that `openapi.json` describes what the server does.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::frontends::serve;
use crate::http::Response;

/// Validates a value against a schema of `openapi.json`. Knows only the keywords that this file
/// uses; any other fails the test.
fn validate(page: &Value, schema: &Value, value: &Value, at: &str) -> Result<(), String> {
    if let Some(name) = schema["$ref"].as_str() {
        let pointer = name.strip_prefix('#').unwrap();
        let schema = page.pointer(pointer).ok_or_else(|| format!("no {name}"))?;
        return validate(page, schema, value, at);
    }
    if let Some(choices) = schema["oneOf"].as_array() {
        let fits = choices.iter().filter(|choice| validate(page, choice, value, at).is_ok());
        let count = fits.count();
        return if count == 1 { Ok(()) } else { Err(format!("{at}: {count} choices fit {value}")) };
    }
    const KNOWN: [&str; 14] = [
        "type",
        "properties",
        "required",
        "additionalProperties",
        "description",
        "enum",
        "items",
        "minimum",
        "maximum",
        "minItems",
        "maxItems",
        "pattern",
        "$ref",
        "oneOf",
    ];
    for word in schema.as_object().unwrap().keys() {
        assert!(KNOWN.contains(&word.as_str()), "{at}: {word}");
    }
    let is = |name: &str| match name {
        "object" => value.is_object(),
        "array" => value.is_array(),
        "string" => value.is_string(),
        "integer" => value.is_i64() || value.is_u64(),
        "boolean" => value.is_boolean(),
        "null" => value.is_null(),
        other => panic!("{at}: {other}"),
    };
    let fits = match &schema["type"] {
        Value::String(name) => is(name),
        Value::Array(names) => names.iter().any(|name| is(name.as_str().unwrap())),
        other => panic!("{at}: {other}"),
    };
    if !fits {
        return Err(format!("{at}: {value} is not a {}", schema["type"]));
    }
    if schema["enum"].as_array().is_some_and(|allowed| !allowed.contains(value)) {
        return Err(format!("{at}: {value} is not one of {}", schema["enum"]));
    }
    if let (Some(number), Some(minimum)) = (value.as_i64(), schema["minimum"].as_i64())
        && number < minimum
    {
        return Err(format!("{at}: {number} is below {minimum}"));
    }
    if let Some(fields) = value.as_object() {
        for (name, value) in fields {
            let schema = match (&schema["properties"][name], &schema["additionalProperties"]) {
                (Value::Null, Value::Bool(false)) => return Err(format!("{at}: {name} is extra")),
                (Value::Null, other) => other,
                (known, _) => known,
            };
            validate(page, schema, value, &format!("{at}.{name}"))?;
        }
        for name in schema["required"].as_array().into_iter().flatten() {
            if !fields.contains_key(name.as_str().unwrap()) {
                return Err(format!("{at}: {name} is missing"));
            }
        }
    }
    for (index, item) in value.as_array().into_iter().flatten().enumerate() {
        validate(page, &schema["items"], item, &format!("{at}[{index}]"))?;
    }
    Ok(())
}

#[test]
fn the_openapi_page_describes_what_the_server_does() {
    let page: Value = serde_json::from_str(include_str!("../../docs/openapi.json")).unwrap();
    let daemon = serve(&["--http-trusted", "127.0.0.1"]);
    let note = |seen: &mut BTreeSet<String>, path: &str, found: &Response| {
        let status = found.status.to_string();
        let response = &page["paths"][path]["post"]["responses"][&status];
        assert!(response.is_object(), "{path} gave an answer that is not on the page: {found:?}");
        let schema = &response["content"]["application/json"]["schema"];
        validate(&page, schema, &found.json(), path).unwrap();
        seen.insert(status);
    };
    let json = ["content-type: application/json"];
    for (path, operations) in page["paths"].as_object().unwrap() {
        let request = &operations["post"]["requestBody"]["content"]["application/json"];
        if request.is_null() {
            continue;
        }
        let mut seen = BTreeSet::new();
        for (name, example) in request["examples"].as_object().unwrap() {
            let example = &example["value"];
            validate(&page, &request["schema"], example, name).unwrap();
            let response = daemon.request("POST", path, &json, &example.to_string());
            assert_eq!(response.status, 200, "{path} {name}: {response:?}");
            note(&mut seen, path, &response);
        }
        for wrong in ["", "{}", "[]", r#"{"api":"media","pth":1}"#, r#"{"api":1}"#] {
            let response = daemon.request("POST", path, &json, wrong);
            assert_eq!(response.status, 400, "{path} {wrong}: {response:?}");
            note(&mut seen, path, &response);
        }
        let response = daemon.request("GET", path, &[], "");
        assert_eq!(response.header("allow"), Some("POST"), "{response:?}");
        note(&mut seen, path, &response);
        let response = daemon.request("POST", path, &["content-type: text/plain"], "{}");
        note(&mut seen, path, &response);
        let response = daemon.request("POST", path, &json, &" ".repeat(65_537));
        note(&mut seen, path, &response);
        let documented: BTreeSet<String> =
            operations["post"]["responses"].as_object().unwrap().keys().cloned().collect();
        // The answers to a request that is too slow, and to a client without rights, have their own
        // tests. 503 needs a cluster without a majority.
        let untested = ["401", "403", "408", "503"];
        let documented: BTreeSet<String> =
            documented.into_iter().filter(|status| !untested.contains(&status.as_str())).collect();
        assert_eq!(seen, documented, "{path}");
    }
    // The page has exactly the paths that the server has.
    let nowhere = daemon.request("GET", "/nowhere", &[], "");
    assert_eq!(nowhere.status, 404);
    let paths = nowhere.body.split_once("there are ").unwrap().1.split_once('"').unwrap().0;
    let served: BTreeSet<String> =
        paths.split(", ").map(|path| path.replace("API", "{api}")).collect();
    let documented: BTreeSet<String> = page["paths"].as_object().unwrap().keys().cloned().collect();
    assert_eq!(served, documented);
}
