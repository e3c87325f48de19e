//! Checks `openapi.json` against the responses of real servers.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};

use serde_json::{Value, json};
use tollkeeper_testkit::http::{self, Response};
use tollkeeper_testkit::{Daemon, Directory, Fleet, eventually, until};

use crate::frontends::http_and_redis::{serve, serve_policy};

const MEDIA: &str = include_str!("../../../examples/policies/media.toml");

const JSON: &str = "content-type: application/json";

/// Fields that answers keep for programs of earlier releases. Only
/// `upgrade-notes/0.1.0.md` names them.
const OLD_FIELDS: [&str; 1] = ["/v1/cluster/snapshot.snapshot"];

pub(crate) fn page() -> Value {
    serde_json::from_str(include_str!("../../../docs/openapi.json")).unwrap()
}

/// The method, path and description of each operation of the port `--http` or `--admin`.
pub(crate) fn operations<'p>(page: &'p Value, port: &str) -> Vec<(String, &'p str, &'p Value)> {
    let mut found = Vec::new();
    for (path, item) in page["paths"].as_object().unwrap() {
        let servers = item.get("servers").unwrap_or(&page["servers"]).as_array().unwrap();
        if servers.iter().any(|server| server["description"] == port) {
            let all = item.as_object().unwrap().iter();
            let all = all.filter(|(key, _)| !["servers", "parameters"].contains(&key.as_str()));
            found.extend(
                all.map(|(method, operation)| (method.to_uppercase(), path.as_str(), operation)),
            );
        }
    }
    found
}

/// The body of an operation's first example. It is empty if the operation takes none.
fn example(page: &Value, operation: &Value) -> String {
    let Some(request) = operation.pointer("/requestBody/content/application~1json") else {
        return String::new();
    };
    let first = || &request["examples"].as_object().unwrap().values().next().unwrap()["value"];
    let example = request.get("example").unwrap_or_else(first);
    validate(page, &request["schema"], example, "example").unwrap();
    example.to_string()
}

/// Asserts that the page describes the status, the media type and the body of an answer.
fn assert_described(page: &Value, method: &str, path: &str, found: &Response) {
    let responses = &page["paths"][path][method.to_lowercase()]["responses"];
    let statuses = [found.status.to_string(), format!("{}XX", found.status / 100)];
    let response = statuses.iter().find_map(|status| responses.get(status));
    let mut response = response.unwrap_or_else(|| panic!("{path} does not list {found:?}"));
    if let Some(name) = response["$ref"].as_str() {
        response = page.pointer(&name[1..]).unwrap();
    }
    let media = found.header("content-type").unwrap().split(';').next().unwrap();
    assert!(response["content"][media].is_object(), "{path} does not list {media}");
    if media == "application/json" {
        validate(page, &response["content"][media]["schema"], &found.json(), path).unwrap();
    }
}

/// Sends a request to an admin port, and asserts that the page describes the answer.
fn send_and_validate(
    page: &Value,
    admin: SocketAddr,
    method: &str,
    path: &str,
    body: &str,
) -> Response {
    let found = http::send_request(admin, method, path, &[JSON], body).unwrap();
    assert_described(page, method, path, &found);
    found
}

/// A standalone node, with a data directory and the APIs that the page's examples use.
fn serve_examples(directory: &Directory) -> Daemon {
    directory.write("media.toml", MEDIA);
    directory.write("studio.toml", include_str!("../../../examples/policies/studio.toml"));
    let kept = "plan = { per = ['account'], calendar = '9/month', keep = '400day' }";
    directory.write("shop.toml", &format!("schema = 1\n[api.shop.limit]\n{kept}"));
    let prepaid = "credits = { per = ['account'], prepaid = true }";
    directory.write("store.toml", &format!("schema = 1\n[api.store.limit]\n{prepaid}"));
    let policy = directory.0.display().to_string();
    let proxy = ["--http-trusted", "127.0.0.1", "--http-headers", "account=X-Account"];
    serve_policy(&policy, &[&["--data", &format!("{policy}/data")], &proxy[..]].concat())
}

/// Validates a value against a schema of `openapi.json`. Knows only the keywords that this file
/// uses; any other fails the test. It is stricter than JSON Schema in one way: an object may have
/// only the fields that its schema describes.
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
        "number" => value.is_number(),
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
                _ if OLD_FIELDS.contains(&format!("{at}.{name}").as_str()) => continue,
                (Value::Null, Value::Null | Value::Bool(false)) => {
                    return Err(format!("{at}: {name} is extra"));
                }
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
    let page = page();
    let daemon = serve(&["--http-trusted", "127.0.0.1"]);
    let record_status = |seen: &mut BTreeSet<String>, path: &str, found: &Response| {
        assert_described(&page, "POST", path, found);
        seen.insert(found.status.to_string());
    };
    let json = [JSON];
    for (_, path, operation) in operations(&page, "--http") {
        let request = &operation["requestBody"]["content"]["application/json"];
        if request.is_null() {
            continue;
        }
        let mut seen = BTreeSet::new();
        for (name, example) in request["examples"].as_object().unwrap() {
            let example = &example["value"];
            validate(&page, &request["schema"], example, name).unwrap();
            let response = daemon.request("POST", path, &json, &example.to_string());
            assert_eq!(response.status, 200, "{path} {name}: {response:?}");
            record_status(&mut seen, path, &response);
        }
        for wrong in ["", "{}", "[]", r#"{"api":"media","pth":1}"#, r#"{"api":1}"#] {
            let response = daemon.request("POST", path, &json, wrong);
            assert_eq!(response.status, 400, "{path} {wrong}: {response:?}");
            record_status(&mut seen, path, &response);
        }
        if operation["responses"]["409"].is_object() {
            let mut example =
                request["examples"].as_object().unwrap().values().next().unwrap()["value"].clone();
            example["request_id"] = path.into();
            for team in ["first", "first", "other"] {
                example["attributes"]["team"] = team.into();
                record_status(
                    &mut seen,
                    path,
                    &daemon.request("POST", path, &json, &example.to_string()),
                );
            }
        }
        let response = daemon.request("GET", path, &[], "");
        assert_eq!(response.header("allow"), Some("POST"), "{response:?}");
        record_status(&mut seen, path, &response);
        let response = daemon.request("POST", path, &["content-type: text/plain"], "{}");
        record_status(&mut seen, path, &response);
        let response = daemon.request("POST", path, &json, &" ".repeat(512 * 1024 + 1));
        record_status(&mut seen, path, &response);
        let documented: BTreeSet<String> =
            operation["responses"].as_object().unwrap().keys().cloned().collect();
        // The answers to a request that is too slow, and to a client without rights, have their own
        // tests. 503 needs a cluster without a majority.
        let untested = ["401", "403", "408", "503"];
        let documented: BTreeSet<String> =
            documented.into_iter().filter(|status| !untested.contains(&status.as_str())).collect();
        assert_eq!(seen, documented, "{path}");
    }
}

#[test]
fn the_page_describes_the_admin_port_of_a_standalone_node() {
    let (page, directory) = (page(), Directory::new("openapi-alone"));
    let daemon = serve_examples(&directory);
    // Denials, so that the reports have offenders and a missing attribute.
    until("a team is denied", || {
        let costly =
            r#"{"api":"media","class":"images_post","attributes":{"team":"t1"},"cost":100}"#;
        http::post(daemon.admin, "/v1/check", costly);
        send_and_validate(&page, daemon.admin, "POST", "/v1/top", "{}").json()["denied"]
            != json!([])
    });
    assert_ne!(daemon.client_command(&["check", "media", "POST /v1/images"]).code, 0);
    daemon.client_command(&["check", "shop", "GET /", "account=acme"]).assert_success();
    let own = daemon.request("GET", "/v1/rate-limit/shop", &["x-account: acme"], "");
    assert_eq!(own.json()["limits"][0]["used"], 1);
    assert_described(&page, "GET", "/v1/rate-limit/{api}", &own);
    let mut operations = operations(&page, "--admin");
    // The other examples need the policy that this one replaces.
    operations.sort_by_key(|(_, path, _)| *path == "/v1/policy");
    for (method, path, operation) in operations {
        // A backup is not text, and a stream does not end. Both have tests of their own.
        if path == "/v1/backup" || path == "/v1/tail" {
            continue;
        }
        let found =
            send_and_validate(&page, daemon.admin, &method, path, &example(&page, operation));
        let needs_cluster = operation["tags"][0] == "cluster"
            && !["/v1/cluster/clock", "/v1/cluster/forgive"].contains(&path)
            && !path.starts_with("/v1/policy");
        let expected = if needs_cluster || operation["tags"][0] == "tests" { 409 } else { 200 };
        assert_eq!(found.status, expected, "{method} {path}: {found:?}");
    }
}

#[test]
fn the_page_describes_the_stream_of_requests() {
    let (page, daemon) = (page(), serve(&[]));
    let operation = &page["paths"]["/v1/tail"]["post"];
    let query = example(&page, operation);
    // The body of a response in HTTP/1.0 has no chunks.
    let head = format!("POST /v1/tail HTTP/1.0\r\nhost: localhost\r\n{JSON}\r\n");
    let mut stream = TcpStream::connect(daemon.admin).unwrap();
    write!(stream, "{head}content-length: {}\r\n\r\n{query}", query.len()).unwrap();

    let schema = &operation["responses"]["200"]["content"]["application/x-ndjson"]["schema"];
    let mut lines = BufReader::new(stream).lines().map(Result::unwrap);
    let mut expect = |kind: &str| {
        let event = lines.find(|line| line.starts_with('{')).unwrap();
        let event: Value = serde_json::from_str(&event).unwrap();
        assert!(event[kind].is_object(), "{event}");
        validate(&page, schema, &event, kind).unwrap();
    };
    expect("start");
    daemon.client_command(&["check", "media", "POST /v1/images", "team=t1"]).assert_success();
    expect("request");
    daemon.client_command(&["release", &"0".repeat(32)]);
    expect("follow_up");
}

#[test]
fn the_page_describes_the_routes_of_a_cluster() {
    let page = page();
    let mut fleet = Fleet::plan("openapi-cluster", MEDIA, 2);
    let [first, second] = [0, 1].map(|node| fleet.start(node));
    let (admin, peers) =
        (fleet.node_addresses[0].admin, [0, 1].map(|node| fleet.node_addresses[node].peers));
    let mut answered = BTreeSet::new();
    // The cluster refuses some requests for a moment, such as during an election.
    let mut succeed =
        |fleet: &Fleet, method: &str, path: &'static str, body: &dyn Fn() -> Value| {
            answered.insert(path);
            eventually(|| {
                let node = if fleet.running().is_empty() { 0 } else { fleet.leader() };
                let found = send_and_validate(
                    &page,
                    fleet.node_addresses[node].admin,
                    method,
                    path,
                    &body().to_string(),
                );
                if found.status == 200 { Ok(found.json()) } else { Err(found) }
            })
        };

    eventually(|| http::send_request(admin, "GET", "/livez", &[], ""));
    assert_eq!(
        send_and_validate(&page, admin, "GET", "/v1/cluster", "").json()["state"],
        "waiting"
    );
    for path in ["/readyz", "/v1/status"] {
        assert_eq!(send_and_validate(&page, admin, "GET", path, "").status, 503);
    }
    succeed(&fleet, "POST", "/v1/cluster/init", &|| json!({ "members": { "1": peers[0] } }));
    fleet.nodes[0] = Some(first.wait_ready());
    fleet.await_ready();
    succeed(&fleet, "POST", "/v1/cluster/add", &|| json!({ "node": 2, "peer": peers[1] }));
    until("the new node votes", || {
        succeed(&fleet, "POST", "/v1/cluster/promote", &|| json!({ "node": 2 }))["role"] == "voter"
    });
    fleet.nodes[1] = Some(second.wait_ready());
    fleet.await_ready();
    for path in [
        "/v1/top",
        "/v1/cluster/emergency",
        "/v1/cluster/forgive",
        "/v1/cluster/snapshot",
        "/v1/cluster/clock",
        "/v1/cluster/hash",
        "/v1/policy/deletions",
        "/v1/policy",
        "/v1/cluster/resume-priorities",
        "/v1/cluster/transfer",
    ] {
        let body = example(&page, &page["paths"][path]["post"]);
        succeed(&fleet, "POST", path, &|| body.parse().unwrap());
    }
    for path in ["/v1/cluster", "/v1/policy/history", "/v1/policy/traffic", "/v1/policy/outcomes"] {
        succeed(&fleet, "GET", path, &|| json!({}));
    }
    succeed(&fleet, "POST", "/v1/cluster/remove", &|| json!({ "node": 2 - fleet.leader() }));

    for (_, path, operation) in operations(&page, "--admin") {
        assert!(operation["tags"][0] != "cluster" || answered.contains(path), "{path}");
    }
}

/// A principal with only the rights that the page names may use a route. One that lacks any of
/// them may not, even with all other rights.
#[test]
fn the_page_names_the_permissions_of_each_route() {
    const RIGHTS: [&str; 7] = ["check", "peek", "inline", "permits", "adjust", "credits", "admin"];
    let (page, directory) = (page(), Directory::new("openapi-rights"));
    let daemon = serve_examples(&directory);
    let root = daemon
        .admin_command(&["principal", "add", "root", "--rights", "all"])
        .assert_success()
        .stdout;
    let root = directory.write("root.token", &root);
    let mut tokens = BTreeMap::new();
    let mut token_with = |rights: &[&str]| {
        let rights = rights.join(",");
        let name = rights.replace(',', "-");
        let add = ["principal", "add", &name, "--rights", &rights, "--token-file", &root];
        let token = tokens.entry(name.clone());
        token
            .or_insert_with(|| daemon.admin_command(&add).assert_success().stdout.trim().to_owned())
            .clone()
    };
    for (port, address) in [("--http", daemon.address_for("http")), ("--admin", daemon.admin)] {
        for (method, path, operation) in operations(&page, port) {
            // A valid query would start a stream that does not end.
            let body = if path == "/v1/tail" { String::new() } else { example(&page, operation) };
            let is_let_in = |header: &str| {
                let path = path.replace("{api}", "media");
                // A backup is not text, so request only its headers.
                let method = if path == "/v1/backup" { "HEAD" } else { &method };
                let request = format!(
                    "{method} {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n{JSON}\r\n\
                     {header}\r\ncontent-length: {}\r\n\r\n{body}",
                    body.len()
                );
                !["401", "403"].contains(&&http::send(address, request.as_bytes())[9..12])
            };
            let Some(security) = operation["security"][0].as_object() else {
                assert!(is_let_in("authorization: Bearer of-nobody"), "{path}");
                continue;
            };
            let (scheme, needed) = security.iter().next().unwrap();
            let header =
                if scheme == "token" { "authorization: Bearer" } else { "tollkeeper-token:" };
            let mut may = |rights: &[&str]| is_let_in(&format!("{header} {}", token_with(rights)));
            let needed = needed.as_array().unwrap().iter().map(|right| right.as_str().unwrap());
            let needed: Vec<&str> = needed.collect();
            // A principal has at least one right, and no route needs `inline`.
            assert!(may(&[&needed[..], &["inline"]].concat()), "{method} {path}");
            // Only a node that waits to join can create a cluster. Others tell everybody so.
            for withheld in needed.iter().filter(|_| path != "/v1/cluster/init") {
                let mut others: Vec<&str> =
                    RIGHTS.into_iter().filter(|permission| permission != withheld).collect();
                // `admin` includes `credits`.
                others.retain(|right| *right != "admin" || *withheld != "credits");
                assert!(!may(&others), "{method} {path} does not need `{withheld}`");
            }
        }
    }
}
