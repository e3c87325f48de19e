//! Adds each directive that can end a request to the site of the Caddy example.
//!
//! `acme_server` is left out, because it installs a root certificate in the machine's trust store,
//! even with `skip_install_trust`. Caddy runs that directive last.
//!
//! Regression: the check was in a `route` block, which Caddy runs after `handle` and `handle_path`.

use tollkeeper_testkit::{Directory, http};

use super::counters::Counters;
use super::front::{PATIENT, front_with, installed};
use super::upstream::upstream;
use super::{CADDY, ROOT};

/// The paths of the fixture's directives, each with the status of an allowed request, and whether
/// that status is reported. `abort` sends no response.
const LIMITED: [(&str, Option<u16>, bool); 16] = [
    ("/handle/a", Some(200), true),
    ("/handle_path/a", Some(200), true),
    ("/route/a", Some(200), true),
    ("/invoke/a", Some(200), false),
    ("/reverse_proxy/a", Some(200), true),
    ("/rewrite/a", Some(200), true),
    ("/uri/a", Some(200), true),
    ("/method/a", Some(200), true),
    ("/respond/a", Some(202), false),
    ("/error/a", Some(410), false),
    ("/abort/a", None, false),
    ("/metrics/a", Some(200), false),
    ("/file_server/a", Some(200), false),
    ("/php_fastcgi/a.php", Some(502), false),
    ("/handle/redir", Some(302), false),
    ("/handle/basic_auth", Some(401), false),
];

/// The directives that Caddy runs before the check, as the examples' README says.
const NOT_LIMITED: [(&str, u16); 3] =
    [("/redir/a", 302), ("/basic_auth/a", 401), ("/forward_auth/a", 401)];

#[test]
#[ignore = "needs a gateway; .ci/run runs it"]
fn each_directive_is_checked_once_with_the_path_of_the_client() {
    let Some(binary) = installed(&CADDY) else { return };
    let directory = Directory::new("caddy-directives");
    std::fs::create_dir_all(directory.0.join("file_server")).unwrap();
    directory.write("file_server/a", "file");
    let routes = LIMITED.map(|(path, ..)| format!("GET {path}"));
    let limits = format!(
        "once = {{ on = {routes:?}, per = ['team'], bucket = '1/week' }}\n\
         routed = {{ on = {routes:?}, per = ['team'], bucket = '1/week burst 1000', charge = 'reported' }}\n"
    );
    let counters = Counters::start_with_limits(&directory, &CADDY, &limits);

    let application = upstream();
    let fixture = std::fs::read_to_string(format!("{ROOT}/tests/fixtures/gateways/site.caddyfile"));
    let fixture = fixture.unwrap().replace("APPLICATION", &application.to_string());
    let fixture = fixture.replace("FILES", directory.0.to_str().unwrap());
    let (definitions, site) = fixture.split_once("\n\n# The site\n").unwrap();
    let definitions = format!("{definitions}\n(limit) {{");
    // The example's `reverse_proxy` must leave some requests to the directives that run after it.
    let (catch_all, matched) =
        (format!("proxy {application}"), format!("proxy @proxied {application}"));
    let changes =
        [(&*catch_all, &*matched), ("import limit\n", site), ("(limit) {", &*definitions)];
    let changes = [&changes[..], &PATIENT].concat();
    let front = front_with(&CADDY, &binary, &counters.daemon, application, &changes);
    let status = |team: &str, target: &str| {
        let header = format!("x-team: {team}");
        let response = http::send_request(front.address, "GET", target, &[&header], "");
        response.ok().map(|response| response.status)
    };

    for (path, allowed, is_reported) in LIMITED {
        assert_eq!([status(path, path), status(path, path)], [allowed, Some(429)], "{path}");
        assert_eq!(status(path, &format!("http://x{path}")), Some(429), "{path}");
        let used = counters.used_on(path, "GET", path);
        assert_eq!((used["calls"], used["routed"]), (1, u64::from(is_reported)), "{path}");
    }
    for (path, expected) in NOT_LIMITED {
        assert_eq!(status(path, path), Some(expected), "{path}");
        assert_eq!(counters.used(path, "GET")["calls"], 0, "{path}");
    }

    assert_eq!(status("forged", "/identified/a"), Some(200));
    let calls = ["forged", "authenticated"].map(|team| counters.used(team, "GET")["calls"]);
    assert_eq!(calls, [0, 1]);
}
