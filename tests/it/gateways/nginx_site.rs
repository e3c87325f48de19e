//! Applies the nginx guide's recipes to an existing site, and compares all of the site's responses
//! with those of an unchanged copy.
//!
//! Regression: the recipe without Lua split each location, which changed `index` after `alias`,
//! `Location` headers, the redirect from `/x` to `/x/`, `error_page 401` and `limit_except`.

use std::net::SocketAddr;

use tollkeeper_testkit::http::Response;
use tollkeeper_testkit::{Directory, eventually, reserve};

use super::balancer::Client;
use super::counters::Counters;
use super::front::{PATIENT, front_with, installed};
use super::guides::{GUIDE_NGINX, block};
use super::upstream::upstream;
use super::{Gateway, NGINX, NGINX_LUA, NGINX_NJS, ROOT};

const SITE_FILES: [(&str, &str); 5] = [
    ("site/index.html", "home"),
    ("site/file.txt", "file"),
    ("50x.html", "sorry"),
    ("404.html", "not here"),
    ("page.html", r#"<!--# include virtual="/site/file.txt" -->"#),
];

/// The headers that depend on the time or on how the body is framed, and those of the policy.
const IGNORED_HEADERS: [&str; 4] = ["date:", "expires:", "transfer-encoding:", "x-ratelimit-"];

/// Returns the changes that add the site's locations to the Lua example's server.
fn with_lua(site: &str) -> Vec<(&'static str, String)> {
    vec![("location / {", format!("{site}\nlocation @replaced {{"))]
}

/// Returns the guide's steps for a server in front of the site. The test has no TLS.
fn without_lua(site: &str, port: u16) -> Vec<(&'static str, String)> {
    let step = |text| block("nginx", text).replace("443", &port.to_string()).replace(" ssl;", ";");
    let own_server = format!("server {{ {} {site} }}", step("set_real_ip_from"));
    vec![
        ("location @app {", format!("{} location @replaced {{", step("$scheme://site"))),
        ("access_log off;", format!("access_log off; {} {own_server}", step("upstream site"))),
    ]
}

/// Returns the status line, the sorted headers and the body.
fn comparable(response: &Response) -> (Vec<&str>, &str) {
    let is_compared =
        |line: &&str| !IGNORED_HEADERS.iter().any(|name| line.to_lowercase().starts_with(name));
    let mut head: Vec<&str> = response.head.lines().filter(is_compared).collect();
    head.sort_unstable();
    (head, &response.body)
}

fn test_gateway(gateway: &Gateway) {
    let Some(binary) = installed(gateway) else { return };
    let test = std::thread::current().name().unwrap().replace(':', "-");
    let directory = Directory::new(&format!("{test}-files"));
    std::fs::create_dir_all(directory.0.join("site/directory")).unwrap();
    for (name, text) in SITE_FILES {
        directory.write(name, text);
    }
    let counters = Counters::start(&directory, gateway);

    // All servers share a port, so that the redirects of both copies are equal.
    let port = reserve(1)[0].port();
    let fixture = std::fs::read_to_string(format!("{ROOT}/tests/fixtures/gateways/site.conf"))
        .unwrap()
        .replace("PORT", &port.to_string())
        .replace("FILES", directory.0.to_str().unwrap());
    let (shared, site) = fixture.split_once("\n# The site\n").unwrap();
    let has_lua = gateway.directory == NGINX_LUA.directory;
    let mut steps = if has_lua { with_lua(site) } else { without_lua(site, port) };
    let original = format!("server {{ listen 127.0.0.3:{port}; {site} }}");
    steps.push(("access_log off;", format!("access_log off;\n{shared} {original}")));
    let listen = ("listen 127.0.0.1:", format!("listen 127.0.0.1:{port}; listen 127.0.0.1:"));

    let steps = [&listen].into_iter().chain(&steps).map(|(old, new)| (*old, new.as_str()));
    let changes: Vec<_> = PATIENT.into_iter().chain(steps).collect();
    let _front = front_with(gateway, &binary, &counters.daemon, upstream(), &changes);

    let requests = site.lines().filter(|line| line.starts_with("#>") || line.starts_with("#!"));
    for (index, line) in requests.enumerate() {
        let team = format!("team-{index}");
        let [before, after] =
            [3, 1].map(|host| send(([127, 0, 0, host], port).into(), line, &team));
        assert_eq!(before.status.to_string(), line[3..6], "{line}: {before:?}");
        assert_eq!(comparable(&after), comparable(&before), "{line}");

        let checks = u64::from(!has_lua || line.starts_with("#>"));
        eventually(|| {
            let used = counters.used(&team, line.split(' ').nth(2).unwrap());
            let counts = [used["calls"], used["reports"], used["open"]];
            if counts == [checks, checks, 0] { Ok(()) } else { Err(format!("{line}: {used:?}")) }
        });
    }
}

/// Sends the request that a line of the fixture describes.
fn send(address: SocketAddr, line: &str, team: &str) -> Response {
    let line = line[7..].replace("LONG", &"x".repeat(4000));
    let mut parts = line.split(" | ");
    let request = parts.next().unwrap();
    let team = format!("x-team: {team}");
    let headers: Vec<&str> = parts.chain([team.as_str()]).collect();
    Client::numbered(1).send_to(address, request, &headers)
}

macro_rules! tests {
    ($($name:ident: $gateway:ident),*) => {$(
        #[test]
        #[ignore = "needs a gateway; .ci/run runs it"]
        fn $name() {
            test_gateway(&$gateway);
        }
    )*};
}

tests!(nginx: NGINX, nginx_lua: NGINX_LUA, nginx_njs: NGINX_NJS, nginx_of_the_guide: GUIDE_NGINX);
