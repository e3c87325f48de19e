//! Tests that the URL dialects parse as intended, that ambiguous addresses are rejected, and that
//! errors never reveal a password.

use proptest::prelude::*;
use proptest::sample::{select, subsequence};
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};
use tollkeeper_engine::test_effort::test_effort;

use super::{Address, AddressError, Endpoint, Login};

/// Each generated password begins and ends with it.
const SECRET: &str = "hunter2";

/// What a user means, and how the client spells it.
#[derive(Clone, Debug)]
struct Settings {
    scheme: &'static str,
    hosts: Vec<(&'static str, Option<u16>)>,
    user: Option<String>,
    password: Option<String>,
    escapes_password: bool,
    database: Option<u32>,
    database_spelling: &'static str,
    master_spelling: &'static str,
    options: Vec<&'static str>,
}

fn settings() -> impl Strategy<Value = Settings> {
    let schemes = &[
        "redis",
        "REDIS",
        "rediss",
        "valkey",
        "valkeys",
        "redis+ssl",
        "redis+cluster",
        "async+redis",
        "sentinel",
        "redis+sentinel",
        "redis-sentinel",
        "rediss-sentinel",
    ][..];
    let host = select(&["cache", "a-1.example", "redis_1", "10.0.0.5", "::1", "fd00::6379"][..]);
    let options = &["protocol=3", "socket_timeout=0.5", "clientName=a@b", "family=0", "db="][..];
    let parts = (
        select(schemes),
        prop::collection::vec((host, prop::option::of(1..=u16::MAX)), 1..4),
        prop::option::of("[ -~]{1,6}"),
        prop::option::of("[a-c0-9@:/?#&=+,;% é]{0,8}"),
        any::<bool>(),
        prop::option::of(0..100_u32),
        select(&["/N", "/N/", "/0N", "?db=N", "/?db=N", "?database=N", "/N?db=N"][..]),
        select(&["", "#main", "master_name=main", "sentinelMasterId=main"][..]),
        subsequence(options, 0..=options.len()),
    );
    parts.prop_map(|parts| Settings {
        scheme: parts.0,
        hosts: parts.1,
        user: parts.2,
        password: parts.3.map(|middle| format!("{SECRET}{middle}{SECRET}")),
        escapes_password: parts.4,
        database: parts.5,
        database_spelling: parts.6,
        master_spelling: parts.7,
        options: parts.8,
    })
}

fn escape(text: &str) -> String {
    let escaped = text.bytes().map(|byte| match byte {
        b'a'..=b'z' | b'0'..=b'9' => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    });
    escaped.collect()
}

impl Settings {
    fn url(&self) -> String {
        let mut url = format!("{}://", self.scheme);
        url += &escape(self.user.as_deref().unwrap_or_default());
        match &self.password {
            Some(password) if self.escapes_password || password.contains('%') => {
                url += &format!(":{}@", escape(password));
            }
            Some(password) => url += &format!(":{password}@"),
            None if self.user.is_some() => url += "@",
            None => {}
        }

        let hosts = self.hosts.iter().map(|(host, port)| {
            let port = port.map(|port| format!(":{port}")).unwrap_or_default();
            if host.contains(':') { format!("[{host}]{port}") } else { format!("{host}{port}") }
        });
        url += &hosts.collect::<Vec<_>>().join(",");

        let mut end = match self.database {
            Some(number) => self.database_spelling.replace('N', &number.to_string()),
            None => String::new(),
        };
        for option in self.options.iter().chain([&self.master_spelling]) {
            if option.contains('=') {
                end.push(if end.contains('?') { '&' } else { '?' });
            }
            end += option;
        }
        url + &end
    }

    fn address(&self) -> Address {
        let has_sentinel_scheme = self.scheme.ends_with("sentinel");
        let default_port = if has_sentinel_scheme { 26379 } else { 6379 };
        let endpoints =
            self.hosts.iter().map(|(host, port)| tcp(host, port.unwrap_or(default_port)));
        Address {
            endpoints: endpoints.collect(),
            has_tls: ["rediss", "valkeys", "redis+ssl", "rediss-sentinel"].contains(&self.scheme),
            database: self.database,
            login: login(self.user.as_deref(), self.password.as_deref()),
            has_sentinel_scheme,
            master: (!self.master_spelling.is_empty()).then(|| "main".to_owned()),
            ..Address::default()
        }
    }
}

fn tcp(host: &str, port: u16) -> Endpoint {
    Endpoint::Tcp { host: host.to_owned(), port }
}

fn login(user: Option<&str>, password: Option<&str>) -> Login {
    Login { user: user.map(Into::into), password: password.map(Into::into) }
}

fn runner() -> TestRunner {
    let config = Config {
        cases: test_effort(1000, 100_000),
        failure_persistence: None,
        ..Config::default()
    };
    TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha))
}

#[test]
fn a_url_means_what_its_writer_meant() {
    let outcome = runner().run(&settings(), |settings| {
        let url = settings.url();
        prop_assert_eq!(Address::parse(&url), Ok(settings.address()), "{}", url);
        Ok(())
    });
    outcome.unwrap();
}

#[test]
fn an_unknown_option_is_refused_by_its_name() {
    let names = select(&["keyPrefix", "namespace", "path", "port", "dbs"][..]);
    let outcome = runner().run(&(settings(), names), |(mut settings, name)| {
        settings.options.push("NAME=1");
        let url = settings.url().replace("NAME", name);
        prop_assert_eq!(Address::parse(&url), Err(AddressError::UnknownOption(name.to_owned())));
        Ok(())
    });
    outcome.unwrap();
}

#[test]
fn a_typing_error_shows_no_password() {
    let typos = (settings(), any::<prop::sample::Index>(), "[ -~é]?");
    let outcome = runner().run(&typos, |(settings, position, typed)| {
        let mut letters: Vec<char> = settings.url().chars().collect();
        // Without its @, a login cannot be told from a host.
        let positions: Vec<usize> = (0..letters.len()).filter(|at| letters[*at] != '@').collect();
        let position = *position.get(&positions);
        letters.splice(position..=position, typed.chars());

        let url = String::from_iter(letters);
        let rendered = match Address::parse(&url) {
            Ok(address) => format!("{:?} {:?}", address.endpoints, address.master),
            Err(error) => error.to_string(),
        };
        prop_assert!(!rendered.contains(SECRET), "{} shows {}", url, rendered);
        Ok(())
    });
    outcome.unwrap();
}

#[test]
fn other_forms_mean_the_same_as_a_plain_url() {
    for (form, plain) in [
        ("cache", "redis://cache:6379"),
        ("me:a:b@c@cache/3", "redis://me:a%3Ab%40c@cache/3"),
        ("//cache:7000/", "redis://cache:7000"),
        ("7000", "redis://localhost:7000"),
        ("redis://", "redis://localhost"),
        ("::1", "redis://[::1]"),
        ("::1:7000", "redis://[::1]:7000"),
        ("redis://cache?ssl=True", "rediss://cache"),
        ("redis://a?addr=b:7000", "redis://a,b:7000"),
        ("redis://a?password=b@c+d", "redis://a?password=b%40c%20d"),
        ("sentinel://:p@a/1;sentinel://:p@b/1;sentinel://c", "redis-sentinel://:p@a,b,c/1"),
        ("tcp://a?auth=b@c&database=2", "redis://a/2?password=b%40c"),
        ("tcp://a?auth[user]=me&auth[pass]=b@c", "redis://a?username=me&password=b%40c"),
        ("redis+sentinel://a/main/1", "redis-sentinel://a:26379/1#main"),
        ("/run/r.sock?db=2", "unix:///run/r.sock?db=2"),
        ("unix:/run/r.sock", "unix:///run/r.sock"),
        ("/run/a://b@c", "unix:///run/a://b@c"),
        ("/run/r.sock?password=a://b@c", "unix:///run/r.sock?password=a://b%40c"),
        ("redis+socket:///run/r.sock?virtual_host=2", "redis-socket:///run/r.sock?database=2"),
    ] {
        assert_eq!(Address::parse(form).unwrap(), Address::parse(plain).unwrap(), "{form}");
    }

    let socket = Address::parse("unix://me:a%2F@/run/redis@1/r%20.sock?db=2").unwrap();
    assert_eq!(socket.endpoints, [Endpoint::Unix("/run/redis@1/r .sock".into())]);
    assert_eq!((socket.login, socket.database), (login(Some("me"), Some("a/")), Some(2)));
}

#[test]
fn what_is_unclear_is_refused() {
    for (text, error) in [
        ("", AddressError::TooLong),
        ("http://cache", AddressError::Scheme("http".to_owned())),
        ("cache:6379,password=a@b", AddressError::ConnectionString),
        ("redis://cache:70000", AddressError::Port),
        ("redis://:password", AddressError::Port),
        ("/edis://:password@cache", AddressError::Host),
        ("unix://run/r.sock", AddressError::Socket),
        ("redis://cache/two", AddressError::Database),
        ("redis://cache/-1", AddressError::Database),
        ("redis://cache/0/sessions", AddressError::Database),
        ("redis://cache/1?db=2", AddressError::Conflict("the database")),
        ("sentinel://a/1;sentinel://b/2", AddressError::Conflict("the database")),
        ("rediss://cache?ssl=false", AddressError::Conflict("TLS")),
        ("redis://cache?password=a&b", AddressError::MalformedOption),
        ("redis://cache?tls=maybe", AddressError::NotBoolean("tls".to_owned())),
    ] {
        assert_eq!(Address::parse(text), Err(error), "{text}");
    }
}
