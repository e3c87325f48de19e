//! Tests the ingress-nginx example in a plain nginx.
//!
//! This module emulates the controller: it surrounds the snippets in `values.yaml` with the
//! directives from the template of ingress-nginx 1.15.

use tollkeeper_testkit::{Directory, lock_exclusive, until};

use super::front::{Files, files, front, front_with, installed, send_request};
use super::guides::block;
use super::nodes::daemon;
use super::upstream::upstream;
use super::{Gateway, NGINX_LUA, ROOT, one_node};

pub(super) const INGRESS: Gateway =
    Gateway { directory: "ingress-nginx", prepare: act_as_controller, ..NGINX_LUA };

/// From the annotations `auth-url` and `auth-response-headers`.
const AUTH: &str = "auth_request /_auth; auth_request_set $authHeader0 $upstream_http_x_team; \
                    proxy_set_header X-Team $authHeader0;";

/// From `auth-url` and `satisfy`.
const SATISFY_ANY: &str = "auth_request /_auth; satisfy any;";

/// From `custom-http-errors`.
const CUSTOM_ERRORS: &str = "proxy_intercept_errors on; error_page 429 = @custom_error;";

fn act_as_controller(files: &mut Files) {
    let values = &files["values.yaml"];
    let locations = [
        ("/", "media", ""),
        ("/private", "media", AUTH),
        ("/errors", "media", CUSTOM_ERRORS),
        ("/any", "media", SATISFY_ANY),
        ("/unlisted", "unlisted", ""),
        ("/unlisted/any", "unlisted", SATISFY_ANY),
    ];
    let locations = locations.map(|(path, name, annotations)| {
        template("location.conf")
            .replace("PATH", path)
            .replace("INGRESS", name)
            .replace("ANNOTATIONS", annotations)
    });
    let config = template("nginx.conf")
        .replace("LOCATIONS", &locations.concat())
        .replace("MAP_HASH_BUCKET_SIZE", map_hash_bucket_size(values))
        .replace("HTTP_SNIPPET", &snippet(values, "http-snippet"))
        .replace("LOCATION_SNIPPET", &snippet(values, "location-snippet"));
    files.insert("nginx.conf".to_owned(), config);
    for module in ["balancer", "lua_ingress", "monitor"] {
        files.insert(format!("{module}.lua"), template("controller.lua"));
    }

    for text in files.values_mut() {
        *text = outside_kubernetes(text);
    }
}

fn map_hash_bucket_size(values: &str) -> &str {
    let size = values.lines().find_map(|line| line.trim().strip_prefix("map-hash-bucket-size: "));
    // This is the controller's default.
    size.unwrap_or("64").trim_matches('"')
}

/// The variables and Lua handlers of a location that belongs to the Ingress `name`.
pub(super) fn handlers(name: &str) -> String {
    let location = template("location.conf").replace("INGRESS", name);
    let is_kept = |line: &&str| line.contains("set $") || line.contains("_by_lua");
    let own: String = location.split_inclusive('\n').filter(is_kept).collect();
    own + &snippet(&files(&INGRESS)["values.yaml"], "location-snippet")
}

fn template(name: &str) -> String {
    std::fs::read_to_string(format!("{ROOT}/tests/fixtures/ingress-nginx/{name}")).unwrap()
}

/// The text of a key of the ConfigMap.
fn snippet(values: &str, key: &str) -> String {
    let (_, rest) = values.split_once(&format!("\n    {key}: |\n")).expect(key);
    rest.split_inclusive('\n').map_while(|line| line.strip_prefix("      ")).collect()
}

/// Replaces the paths of volumes and the names of pods.
fn outside_kubernetes(text: &str) -> String {
    let mut text = text
        .replace("/etc/nginx/tollkeeper", "gateway")
        .replace("require(\"tollkeeper.", "require(\"");
    for pod in 0..3 {
        let name = format!("tollkeeper-{pod}.tollkeeper-nodes.ingress-nginx.svc.cluster.local");
        text = text.replace(&name, &format!("127.0.0.{}", pod + 1));
    }
    text
}

/// The directives for the ConfigMap's `enable-real-ip` and `proxy-real-ip-cidr`.
pub(super) fn real_ip(keys: &str) -> String {
    let network = keys.strip_prefix("enable-real-ip: \"true\"\nproxy-real-ip-cidr: ").unwrap();
    let network = network.trim();
    format!("real_ip_header X-Forwarded-For; real_ip_recursive on; set_real_ip_from {network};\n")
}

#[test]
#[ignore = "needs a gateway; .ci/run runs it"]
fn the_client_gets_the_status_headers_and_body_of_the_policy() {
    let Some(binary) = installed(&INGRESS) else { return };
    let _exclusive = lock_exclusive();
    let daemon = daemon(&format!("{ROOT}/examples/policies/media.toml"));
    let front = front(&INGRESS, &binary, &daemon, upstream());

    one_node::burst(&INGRESS, front.address);
    one_node::refuse_unknown_keys(&INGRESS, &binary);
    one_node::deny_without_server(&INGRESS, &binary);
}

#[test]
#[ignore = "needs a gateway; .ci/run runs it"]
fn annotations_and_other_ingresses_keep_working() {
    const POLICY: &str = r#"schema = 1
[api.media.limit]
teams = { on = "/private", per = ["team"], bucket = "1/day" }
paths = { on = ["/errors", "/unlisted"], per = ["route"], bucket = "1/day" }
jobs  = { on = "/jobs", concurrent = 1, lease = "1hour" }
"#;
    let Some(binary) = installed(&INGRESS) else { return };
    let directory = Directory::new("ingress-annotations");
    let daemon = daemon(&directory.write("policy.toml", POLICY));
    let verified_team = block("ingress-nginx", "authHeader0");
    let changes = [("team = ngx.var.http_x_team,", verified_team.as_str())];
    let front = front_with(&INGRESS, &binary, &daemon, upstream(), &changes);
    let status =
        |path, headers: &[&str]| send_request(front.address, path, headers).unwrap().status;

    assert_eq!(["/private", "/any", "/unlisted/any"].map(|path| status(path, &[])), [401; 3]);
    assert_eq!(status("/private", &["cookie: a=1"]), 200);
    assert_eq!(status("/private", &["cookie: a=1", "x-team: forged"]), 429);

    assert_eq!([(); 2].map(|()| status("/errors", &[])), [200, 429]);
    assert_eq!([(); 2].map(|()| status("/unlisted", &[])), [200, 200]);

    (0..3).for_each(|_| until("the permit is free", || status("/jobs", &[]) == 200));
}

/// Regression: from 47 characters on, nginx refused the controller's whole configuration.
#[test]
#[ignore = "needs a gateway; .ci/run runs it"]
fn an_ingress_with_the_longest_name_is_limited() {
    const POLICY: &str = "schema = 1\napi.media.limit.once = { on = '/once', bucket = '1/day' }";
    let Some(binary) = installed(&INGRESS) else { return };
    let directory = Directory::new("ingress-long-name");
    let daemon = daemon(&directory.write("policy.toml", POLICY));
    let namespace = "0".repeat(63);
    let name = format!("{}a", "a-1.".repeat(63));
    let changes = [
        ("default/media media;", &*format!("{namespace}/{name} media;")),
        ("set $namespace default;", &format!("set $namespace {namespace};")),
        ("set $ingress_name media;", &format!("set $ingress_name {name};")),
    ];
    let front = front_with(&INGRESS, &binary, &daemon, upstream(), &changes);
    let statuses = [(); 2].map(|()| send_request(front.address, "/once", &[]).unwrap().status);
    assert_eq!(statuses, [200, 429]);
}
