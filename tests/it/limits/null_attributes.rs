//! Tests that JSON routes treat an attribute that is `null` as absent, unless that widens a
//! selector.
//!
//! Regression: such a request was rejected, although most serializers write `null` for no value.

use serde_json::{Value, json};
use tollkeeper_testkit::Directory;
use tollkeeper_testkit::http::post;

use crate::frontends::http_and_redis::serve_policy;

const POLICY: &str = r#"schema = 1
[api.shop]
log_attrs = ["user"]
limit.users = { on = { user = "*" }, per = ["user"], calendar = "50/year", keep = "400day" }
limit.guests = { on = { user = false }, level = 9 }
limit.teams = { on = { team = "*" }, per = ["team"], level = 9 }
limit.pairs = { on = { team = "*" }, per = ["user", "team"], level = 9 }
"#;

#[test]
fn an_attribute_that_is_null_is_absent() {
    let directory = Directory::new("null-attributes");
    let daemon = serve_policy(&directory.write("policy.toml", POLICY), &[]);
    let (http, admin) = (daemon.address_for("http"), daemon.admin);
    let request = |attributes: &Value, more: &Value| {
        let mut body =
            json!({"api": "shop", "method": "GET", "path": "/", "attributes": attributes});
        body.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        body
    };

    for (attributes, remaining) in [(json!({"user": null}), 8), (Value::Null, 7)] {
        let report = post(http, "/v1/check", &request(&attributes, &json!({})).to_string()).json();
        assert_eq!(report["limits"].as_array().map(Vec::len), Some(1), "{report}");
        assert_eq!(report["limits"][0]["remaining"], remaining, "{report}");
    }

    let ann = json!({"user": "ann", "team": null});
    let plain = request(&ann, &json!({}));
    let history = |attributes: Value| json!({"api": "shop", "attributes": attributes});
    let nobody = json!({"user": null});
    let block =
        |key: &Value| json!({"api": "shop", "limit": "users", "key": key, "quota": "block"});
    for (address, route, body, status) in [
        (http, "/v1/check", plain.clone(), 200),
        (http, "/v1/peek", plain.clone(), 200),
        (http, "/v1/report", plain.clone(), 200),
        (http, "/v1/reserve", plain.clone(), 200),
        (http, "/v1/adjust", request(&ann, &json!({"by": -1})), 200),
        (admin, "/v1/explain", plain.clone(), 200),
        (admin, "/v1/usage", plain, 200),
        (admin, "/v1/reset", request(&ann, &json!({"limit": "users.year", "reason": "r"})), 200),
        (admin, "/v1/history/totals", history(ann.clone()), 200),
        (admin, "/v1/history/totals", history(json!({})), 200),
        (admin, "/v1/history/erase", history(json!({"user": "ann"})), 200),
        (admin, "/v1/overrides", block(&ann), 200),
        // A missing value must not select other customers.
        (admin, "/v1/overrides", block(&nobody), 400),
        (
            admin,
            "/v1/overrides",
            json!({"api": "shop", "limit": "pairs", "key": ann, "quota": "block"}),
            400,
        ),
        (admin, "/v1/reset", request(&nobody, &json!({"limit": "guests", "reason": "r"})), 400),
        (admin, "/v1/history/totals", history(nobody.clone()), 400),
        (admin, "/v1/history/denials", history(nobody.clone()), 400),
        (admin, "/v1/history/totals", history(json!({"user": null, "tier": "pro"})), 400),
        (admin, "/v1/history/erase", history(nobody.clone()), 400),
        (admin, "/v1/history/erase", history(ann.clone()), 400),
    ] {
        let response = post(address, route, &body.to_string());
        assert_eq!(response.status, status, "{route} {body}: {response:?}");
    }
}

#[test]
fn a_null_does_not_select_all_redis_keys() {
    let directory = Directory::new("null-redis-key");
    let daemon = serve_policy(&directory.write("policy.toml", POLICY), &[]);
    for (attributes, status) in [
        (json!({}), 200),
        (json!({"key": "ann", "project": null}), 200),
        (json!({"key": null}), 400),
    ] {
        let body = json!({"api": "redis", "attributes": attributes});
        let response = post(daemon.admin, "/v1/usage", &body.to_string());
        assert_eq!(response.status, status, "{body}: {response:?}");
    }
}
