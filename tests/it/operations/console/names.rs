//! Tests the console's name suggestions, and its response to a search for an unknown name.

use serde_json::json;
use tollkeeper_testkit::{Daemon, Directory, eventually, http};

const POLICY: &str = "schema = 1
[api.blog]
log_attrs = ['user']
limit.posts = { per = ['user'], sliding = '2/day' }
[api.feed]
log_attrs = ['token']
limit.reads = { per = ['token'], sliding = '2/day' }
limit.mails = { per = ['mail'], sliding = '2/day' }
[api.maps]
log_attrs = ['team']
limit.tiles = { per = ['team'], calendar = '1000/day', keep = '35day' }
[api.shop]
subject.account = ['badge']
log_attrs = ['badge']
limit.orders = { per = ['account'], sliding = '100/day' }
[api.talk]
limit.credits = { per = ['org'], prepaid = true }
";

const ADMIN: &str = "the-token-of-the-admin";

struct Server {
    daemon: Daemon,
    token_file: String,
    directory: Directory,
}

impl Server {
    /// Each customer has another kind of trace.
    fn start(name: &str) -> Self {
        let directory = Directory::new(name);
        let (policy, token_file) =
            (directory.write("p.toml", POLICY), directory.write("token", ADMIN));
        let data = directory.0.join("data");
        let daemon = Daemon::start_with(&[
            "--policy",
            &policy,
            "--admin-token-file",
            &token_file,
            "--data",
            data.to_str().unwrap(),
        ]);
        daemon.client_command(&[
            "check",
            "feed",
            "/",
            "token=glo-secret",
            "mail=glo-secret",
            "--count",
            "9",
        ]);
        daemon.client_command(&["check", "blog", "/", "user=globex", "--count", "9"]);
        daemon.client_command(&["check", "maps", "/", "team=glossy"]).assert_success();

        let server = Self { daemon, token_file, directory };
        server.run("identity put badge=glo-secret account=Gloria");
        server.run("override set blog.posts user=glove 5/day");
        server.run("override set feed.mails mail=glo-secret 5/day");
        server.run("credits grant talk.credits org=paid 50 --id order-1");
        server
    }

    fn run(&self, line: &str) -> String {
        let words: Vec<_> = line.split(' ').chain(["--token-file", &self.token_file]).collect();
        self.daemon.admin_command(&words).assert_success().stdout
    }

    fn page(&self, token: &str, page: &str, who: &str) -> String {
        let headers = ["content-type: application/json", &format!("authorization: Bearer {token}")];
        let query = json!({ "page": page, "who": who }).to_string();
        let answer =
            http::send_request(self.daemon.admin, "POST", "/v1/console", &headers, &query).unwrap();
        assert_eq!(answer.status, 200, "{}", answer.body);
        answer.body
    }

    fn suggested(&self, token: &str, start: &str) -> Vec<String> {
        let list = self.page(token, "suggestions", start);
        let names = list.split('>').filter_map(|text| text.strip_suffix("</a"));
        names.map(str::to_owned).collect()
    }
}

#[test]
fn only_admins_get_suggestions_and_none_is_a_secret() {
    let server = Server::start("console-suggestions");
    eventually(|| {
        let names = server.suggested(ADMIN, "gLo");
        (names == ["account=Gloria", "user=globex", "team=glossy", "user=glove"])
            .then_some(())
            .ok_or(names)
    });
    assert_eq!(server.suggested(ADMIN, "team=g"), ["team=glossy"]);
    for start in ["", "lob", "glo-", "token=g", "badge=g", "mail=g"] {
        assert_eq!(server.page(ADMIN, "suggestions", start), "", "{start}");
    }
    assert!(server.page(ADMIN, "subject", "globx").contains(">user=globex</a>"));

    server.run("principal add ops --rights all");
    let added = server.run("principal add support --rights peek --json");
    let added: serde_json::Value = serde_json::from_str(&added).unwrap();
    let support = added["token"].as_str().unwrap();
    assert_eq!(server.page(support, "suggestions", "glo"), "");
    assert!(!server.page(support, "subject", "globx").contains("globex"));
}

/// Regression: a search for `Globex` said in green that all limits had capacity, while `globex` was
/// denied.
#[test]
fn only_a_name_with_a_trace_is_shown_as_healthy() {
    let server = Server::start("console-unknown");
    server.run("override set blog.posts * 3/day");
    for unknown_subject in ["user=Globex", "team=glos", "account=gloria", "org=unpaid"] {
        let page = server.page(ADMIN, "subject", unknown_subject);
        assert!(page.contains("No usage or record") && !page.contains("notice good"), "{page}");
    }
    for customer in ["account=Gloria", "badge=glo-secret", "team=glossy", "user=glove", "org=paid"]
    {
        let (_, bare) = customer.split_once('=').unwrap();
        let page = server.page(ADMIN, "subject", customer);
        assert!(page.contains("All limits have capacity"), "{page}");
        let page = server.page(ADMIN, "subject", bare);
        assert!(bare == "glo-secret" || page.contains(&format!("<h1>{customer}")), "{page}");
    }
}

#[test]
#[ignore = "imports many keys; .ci/run runs it"]
fn a_search_among_many_customers_stops_and_says_so() {
    let server = Server::start("console-many");
    let rows: String = (0..101_000).map(|number| format!("k{number},a{number}\n")).collect();
    let file = server.directory.write("keys.csv", &format!("badge,account\n{rows}"));
    server.run(&format!("identity import {file}"));

    assert_eq!(server.suggested(ADMIN, "a").len(), 8);
    assert!(server.page(ADMIN, "suggestions", "a").contains("too many customers"));
    assert!(
        server.page(ADMIN, "subject", "account=nobody").contains("too many keys to check quickly")
    );
}
