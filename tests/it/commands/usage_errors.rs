//! Tests that the help is concise, and that common command-line mistakes produce errors that show
//! the correct usage.

use tollkeeper_testkit::{Daemon, Directory, StartingDaemon, command, run};

const BINARY_PORT: &str = "`--server 127.0.0.1:7440`";
const ADMIN_PORT: &str = "`--admin 127.0.0.1:7442`";

#[track_caller]
fn refused(line: &str, phrases: &[&str]) {
    let output = run(&mut command(line.split(' ')));
    assert_eq!((output.code, output.stdout.as_str()), (2, ""), "{line}");
    for phrase in phrases {
        assert!(output.stderr.contains(phrase), "{line}: {phrase:?} is not in {output:?}");
    }
}

#[test]
fn help_groups_the_commands() {
    for word in ["--help", "-h", "help"] {
        let help = run(&mut command([word])).assert_success().stdout;
        assert!(help.contains("\n\nBasic commands:\n  demo  "), "{help}");
        assert!(help.split("\n\n").all(|block| block.lines().count() <= 8), "{help}");
    }
}

#[test]
fn the_short_help_of_serve_fits_a_screen() {
    let short = run(&mut command(["serve", "-h"])).assert_success().stdout;
    assert!(short.lines().count() <= 24 && short.lines().all(|line| line.len() <= 100), "{short}");
    assert!(short.contains("--policy <") && short.contains("serve --help"), "{short}");
    let long = run(&mut command(["serve", "--help"])).assert_success().stdout;
    assert!(long.contains("--fsync <") && long.contains("TOLLKEEPER_POLICY"), "{long}");
}

#[test]
fn wrong_arguments_get_the_right_form() {
    for (line, form) in [
        ("serve policy.toml", "`--policy policy.toml`"),
        ("serve ./data", "`--data ./data`"),
        ("serve --http", "`--http 127.0.0.1:7443`"),
        ("serve --http 7443", "`--http 127.0.0.1:7443`"),
        ("serve --resp :7000", "`--resp 127.0.0.1:7000`"),
        ("serve --rls localhost:7000", "`--rls 127.0.0.1:7000`"),
        ("serve --admin http://[::1]:7000/", "`--admin [::1]:7000`"),
        ("serve --listen 127.0.0.2", "`--listen 127.0.0.2:7440`"),
        ("serve --port 7000", "`--listen 127.0.0.1:7440`"),
        ("serve --redis 7000", "`--resp IP:PORT`"),
        ("status --server 127.0.0.1:7000", ADMIN_PORT),
        ("cluster status --server=127.0.0.1:7000", ADMIN_PORT),
        ("status 127.0.0.1:7000", ADMIN_PORT),
        ("status --admin http://localhost:7000/metrics", "`--admin localhost:7000`"),
        ("status --admin https://localhost:7000", "needs `--tls DIR`"),
        ("status --admin http://localhost:7000 --tls client", "write https"),
        ("cluster emergency media off --admin 127.0.0.1:7000,127.0.0.1:7001", "for each node"),
        ("check media / --admin 127.0.0.1:7000", BINARY_PORT),
        ("check media / --server 7000", "`--server 127.0.0.1:7000`"),
        ("check media / ada", "name=value, such as"),
        ("check media / --zzz a", "`zzz=VALUE`"),
        ("check media GET /a", "in quotes"),
        ("check media", "in quotes"),
        ("check media team=a", "before the attributes"),
        ("explain media team=a", "before the attributes"),
        ("check policy.toml", "`tollkeeper policy check policy.toml`"),
        ("policy check --policy a.toml", "without `--policy`"),
        ("cluster transfer --for soon", "--for: "),
        ("cluster emergency media allow --for 5", "--for: "),
        ("override set media.read team=a off --reason r --who w --for soon", "--for: "),
        ("policy zzz", "`policy` has the commands"),
        ("apply a.toml", "`tollkeeper policy apply`"),
        ("start", "`tollkeeper serve`"),
        ("identity put api_key=k acount=a", "account=acme"),
        // Clap's own tips remain.
        ("serve --polcy a", "'--policy'"),
        ("check media / --cots 1", "'--cost'"),
    ] {
        refused(line, &[form]);
    }
}

#[test]
fn mistakes_in_the_environment_get_warnings() {
    let misspelled = "TOLLKEEPER_POLCY is unknown, and is ignored; did you mean TOLLKEEPER_POLICY?";
    let variables = [("TOLLKEEPER_LOG", "warning"), ("TOLLKEEPER_POLCY", "secret")];
    let mut serve = command(["serve", "--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0"]);
    let daemon = StartingDaemon::spawn(serve.envs(variables)).wait_ready();
    daemon.wait_for_log("TOLLKEEPER_LOG is ignored");
    assert!(!daemon.wait_for_log(misspelled).contains("secret"));

    let mut status = command(["status", "--admin", &daemon.admin.to_string()]);
    let stderr = run(status.envs(variables)).assert_success().stderr;
    assert_eq!(stderr, format!("tollkeeper: the variable {misspelled}\n"));
}

/// Regression: the error named only a flag that the user had not typed.
#[test]
fn an_invalid_variable_is_named() {
    for (line, variable, value, tip) in [
        ("status", "TOLLKEEPER_TLS", "", "TOLLKEEPER_TLS is empty"),
        ("check a /", "TOLLKEEPER_TOKEN_FILE", "", "TOLLKEEPER_TOKEN_FILE is empty"),
        ("cluster status", "TOLLKEEPER_ADMIN", "7442", "TOLLKEEPER_ADMIN is invalid"),
        ("status", "TOLLKEEPER_ADMIN", "7442", ADMIN_PORT),
        ("serve", "TOLLKEEPER_MAX_KEYS", "many", "TOLLKEEPER_MAX_KEYS is invalid"),
    ] {
        let output = run(command(line.split(' ')).env(variable, value));
        assert!(output.code == 2 && output.stderr.contains(tip), "{line}: {output:?}");
    }

    // A flag overrides its variable.
    let output = run(command(["status", "--token-file="]).env("TOLLKEEPER_TOKEN_FILE", "token"));
    assert!(output.code == 2 && !output.stderr.contains("TOLLKEEPER_"), "{output:?}");
}

/// Regression: these errors did not say what was wrong with the file or the directory.
#[test]
fn unusable_credentials_are_explained() {
    let directory = Directory::new("unusable-credentials");
    let token = directory.write("token", "0123456789abcdef0123456789abcdef\n");
    let daemon = Daemon::start_with(&["--admin-token-file", &token]);
    let show = format!("policy show --running --admin {}", daemon.admin);

    let two_lines = directory.write("two-lines", "first\nsecond\n");
    refused(&format!("{show} --token-file {two_lines}"), &["only a token, on one line"]);
    let empty = directory.write("empty", "");
    refused(&format!("{show} --token-file {empty}"), &["credentials from --token-file"]);
    for (file, problem) in [(&empty, "is empty"), (&two_lines, "has more than one line")] {
        for output in [
            daemon.admin_command(&["status", "--token-file", file]),
            daemon.client_command(&["check", "media", "GET /", "team=a", "--token-file", file]),
        ] {
            let warning = format!("the token file {file} {problem}");
            assert_eq!(output.stderr.matches(&warning).count(), 1, "{output:?}");
        }
    }
    refused(&format!("{show} --tls {token}.d"), &["the directory does not exist"]);
}

#[test]
fn a_policy_given_as_config_gets_its_flag() {
    let directory = Directory::new("policy-as-config");
    let policy = directory.write("policy.toml", "schema = 1\n[api.a]\n");
    refused(&format!("serve --config {policy}"), &[&format!("`--policy {policy}`")]);
}

#[test]
fn the_port_of_another_protocol_gets_the_right_port() {
    let any = "127.0.0.1:0";
    let daemon = Daemon::start_with(&["--http", any, "--resp", any, "--rls", any]);
    let [http, resp, rls] = ["http", "resp", "rls"].map(|name| daemon.address_for(name));
    for (port, found) in
        [(daemon.admin, "admin port"), (http, "HTTP"), (resp, "Redis"), (rls, "gRPC")]
    {
        refused(&format!("check media / team=a --server {port}"), &[found, BINARY_PORT]);
    }
    refused(&format!("bench --requests 1 --server {}", daemon.admin), &[BINARY_PORT]);
    for port in [daemon.address, http, resp, rls] {
        refused(&format!("status --admin {port}"), &[ADMIN_PORT]);
    }
}

#[test]
fn a_name_that_the_policy_lacks_gets_the_right_form() {
    let daemon = Daemon::start();
    for (request, form) in [
        ("media / taem=a", "did you mean `team`?"),
        ("media / team=a cost=5", "`--cost 5`"),
        ("media / team=a requests=5", "`--cost requests=5`"),
        ("media GET team=a", "\"GET /items\""),
        ("medai / team=a", "`tollkeeper policy show --running`"),
    ] {
        refused(&format!("check {request} --server {}", daemon.address), &[form]);
    }
}
