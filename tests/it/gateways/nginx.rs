//! Tests the example for nginx without extra modules, and the setup advice that the server logs for
//! it.

use tollkeeper_testkit::Directory;

use crate::frontends::serve_policy;

const POLICY: &str = r#"schema = 1
[api.a]
subject.account = ["api_key"]
attribute.api_key = { bearer = true }
headers.always.X-Left = "{binding.remaining}"
limit.busy = { on = "/busy", bucket = "1/day", status = 503 }
limit.plan = { on = "/plan", per = ["account"], bucket = "1/day" }
"#;

#[test]
#[ignore = "needs a gateway; .ci/run runs it"]
fn an_allow_leads_to_a_named_location_and_the_log_says_what_nginx_cannot_do() {
    let directory = Directory::new("nginx-route");
    let policy = directory.write("policy.toml", POLICY);
    let daemon = serve_policy(&policy, &["--http-trusted", "127.0.0.1"]);
    let send = |query: &str, path: &str| {
        let uri = format!("x-forwarded-uri: {path}");
        let headers = ["x-forwarded-method: GET", &uri, "authorization: Bearer unknown"];
        daemon.request("GET", &format!("/v1/authorize/a/nginx?{query}"), &headers, "")
    };
    for wrong in ["", "then=/admin", "then=@a%0d%0ax:y"] {
        assert_eq!(send(wrong, "/busy").error().0, "BAD_REQUEST", "{wrong}");
    }
    let allowed = send("then=@app&headers=RateLimit", "/busy");
    assert_eq!((allowed.status, allowed.header("x-accel-redirect")), (200, Some("@app")));
    daemon.wait_for_log("nginx drops the header `X-Left` of allowed requests");
    let denied = send("then=@app", "/busy");
    assert_eq!((denied.status, denied.header("x-accel-redirect")), (429, None));

    assert_eq!(send("then=@app", "/plan").status, 400);
    let advice = daemon.wait_for_log("tollkeeper identity put");
    assert!(!advice.contains("--http-headers"), "{advice}");
}
