//! Checks that the manual lists exactly the settings, routes, metrics and alerts that exist, and
//! has no broken links.
//!
//! The lists of settings and metrics are generated. Run their tests with
//! `TOLLKEEPER_TEST_REWRITE=1` to regenerate them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use tollkeeper::config::{Config, RawSettings};
use tollkeeper_testkit::{Directory, Fleet, command, http, run};

use crate::compatibility::releases::last_release_fixture;
use crate::docs::openapi::{operations, page};
use crate::frontends::http_and_redis::{serve, serve_policy};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

const SETTINGS: &str = include_str!("../../../docs/reference/settings.md");

/// The rest of a page is generated.
const GENERATED: &str = "<!-- tests/it/docs/manual.rs generates the rest of this page. -->\n\n";

type Names = BTreeSet<String>;

#[track_caller]
fn assert_same(documented: &Names, real: &Names) {
    assert!(!real.is_empty(), "the test has found nothing in the program");
    let missing: Vec<_> = real.difference(documented).collect();
    let extra: Vec<_> = documented.difference(real).collect();
    assert!(
        missing.is_empty() && extra.is_empty(),
        "the manual lacks {missing:#?}, and the program lacks {extra:#?}"
    );
}

/// Compares the generated part of a page of the reference, or rewrites it.
fn assert_generated(name: &str, lines: &[String]) {
    let path = Path::new(ROOT).join("docs/reference").join(name);
    let page = fs::read_to_string(&path).unwrap();
    let (written, generated) = page.split_once(GENERATED).unwrap();
    if std::env::var_os("TOLLKEEPER_TEST_REWRITE").is_some() {
        return fs::write(path, format!("{written}{GENERATED}{}\n", lines.join("\n"))).unwrap();
    }
    let difference = generated.lines().zip(lines).find(|(old, new)| old != new);
    assert!(
        generated.lines().eq(lines),
        "rewrite {name} with TOLLKEEPER_TEST_REWRITE=1: {difference:#?}"
    );
}

/// Keeps Markdown from reading a star outside backticks as emphasis.
fn escaped(text: &str) -> String {
    let parts = text.split('`').enumerate();
    let parts =
        parts.map(|(index, part)| part.replace('*', if index % 2 == 0 { "\\*" } else { "*" }));
    parts.collect::<Vec<_>>().join("`")
}

/// The rows of all tables whose first column has this title. The cells have no backticks.
fn rows(page: &str, title: &str) -> Vec<Vec<String>> {
    let tables = page.split("\n\n").filter(|block| block.starts_with(&format!("| {title} |")));
    let cells =
        |row: &str| row.split('|').skip(1).map(|cell| cell.trim().replace('`', "")).collect();
    tables.flat_map(|table| table.lines().skip(2)).map(cells).collect()
}

/// Each text between `start` and the next of the characters `ends`.
fn between<'t>(text: &'t str, start: &str, ends: &[char]) -> Vec<&'t str> {
    text.split(start).skip(1).filter_map(|rest| rest.split(ends).next()).collect()
}

fn help(words: &[&str]) -> String {
    run(command(words).arg("--help")).assert_success().stdout
}

/// Each flag in a help text, with its description on one line.
fn flags(help: &str) -> BTreeMap<String, String> {
    let flags = help.split("\n  -").flat_map(|part| part.split("\n      --").skip(1));
    let flag = |text: &str| {
        let mut words = text.split_whitespace();
        (format!("--{}", words.next().unwrap()), words.collect::<Vec<_>>().join(" "))
    };
    flags.map(flag).collect()
}

fn variable(description: &str) -> &str {
    between(description, "[env: ", &['=', ']']).pop().unwrap_or_default()
}

#[test]
fn the_manual_has_the_settings_of_serve() {
    let (mut lines, mut config_keys) = (Vec::new(), Names::new());
    for (flag, text) in flags(&help(&["serve"])) {
        // The page states these rules once, with their exceptions.
        let key = flag[2..].replace('-', "_");
        let is_only_flag = ["restore", "for_tests"].contains(&key.as_str());
        let usual = format!("TOLLKEEPER_{}", key.to_uppercase());
        assert_eq!(variable(&text), if is_only_flag { "" } else { &usual });
        if !is_only_flag && key != "config" {
            config_keys.insert(key);
        }

        let text = text.split(" [env: ").next().unwrap();
        lines.push(match text.strip_prefix('<').and_then(|text| text.split_once("> ")) {
            Some((value, meaning)) => format!("- `{flag} {value}`: {}", escaped(meaning)),
            None => format!("- `{flag}`: {}", escaped(text)),
        });
    }
    assert_generated("settings.md", &lines);

    let error = RawSettings::parse("f.toml", "unknown = 1").unwrap_err().to_string();
    let keys = error.split_once("expected one of").unwrap().1.split('`').skip(1).step_by(2);
    assert_same(&config_keys, &keys.map(str::to_owned).collect());
}

#[test]
fn the_config_file_of_the_manual_is_valid() {
    let file = RawSettings::parse("f.toml", between(SETTINGS, "```toml", &['`'])[0]).unwrap();
    assert_eq!(Config::resolve(RawSettings::default(), file).unwrap().capacity.keys_max, 1_000_000);
}

#[test]
fn the_manual_has_the_variables_of_the_other_commands() {
    let (mut commands, mut real) = (vec![String::new()], Names::new());
    while let Some(words) = commands.pop() {
        let help = help(&words.split_whitespace().collect::<Vec<_>>());
        let flags = flags(&help).into_iter().filter(|(_, text)| !variable(text).is_empty());
        real.extend(flags.map(|(flag, text)| format!("{} {flag}", variable(&text))));
        let is_list = |block: &&str| {
            block.lines().next().is_some_and(|title| title.to_lowercase().ends_with("commands:"))
        };
        let names =
            help.split("\n\n").filter(is_list).flat_map(|list| between(list, "\n  ", &[' ']));
        let names = names.filter(|name| !["", "help", "serve"].contains(name));
        commands.extend(names.map(|name| format!("{words} {name}")));
    }
    let rows = rows(SETTINGS, "variable");
    assert_same(&rows.iter().map(|row| format!("{} {}", row[0], row[1])).collect(), &real);
}

/// The routes of a port. Its 404 lists all paths, and the 405 of a path lists its methods.
fn routes(address: SocketAddr) -> Names {
    let (_, message) = http::get(address, "/nowhere").error();
    let paths = message.split_once("there are ").unwrap().1.split(", ");
    let mut routes = Names::new();
    for path in paths {
        let answer =
            http::send_request(address, "PATCH", &path.replace("{api}", "media"), &[], "").unwrap();
        // OpenAPI cannot say "every method", so the page has such a route under GET.
        let methods = answer.header("allow").unwrap_or("GET").split(", ");
        routes.extend(methods.map(|method| format!("{method} {path}")));
    }
    routes
}

#[test]
fn the_manual_has_the_routes_of_both_ports() {
    let (page, daemon) = (page(), serve(&[]));
    for (port, address) in [("--http", daemon.address_for("http")), ("--admin", daemon.admin)] {
        let documented = operations(&page, port).into_iter();
        let documented = documented.map(|(method, path, _)| format!("{method} {path}"));
        assert_same(&documented.collect(), &routes(address));
    }
}

/// Each metric that has a value on a page for Prometheus, as a line of the reference: its name,
/// labels and type, and the first sentence of its help.
fn metrics(page: &str) -> Names {
    let (mut found, mut metric) = (Names::new(), "");
    for line in page.lines().filter(|line| !line.is_empty() && !line.starts_with("# HELP")) {
        if let Some(name_and_type) = line.strip_prefix("# TYPE ") {
            metric = name_and_type;
            continue;
        }
        let labels = line.split_once('{').map_or("", |(_, labels)| labels).split("\",");
        let labels = labels.filter_map(|label| Some(label.split_once('=')?.0));
        let labels: Vec<&str> = labels.filter(|label| *label != "le").collect();
        let labels = format!("{{{}}}", labels.join(",")).replace("{}", "");
        let (name, kind) = metric.split_once(' ').unwrap();
        // The sum and the count of a summary lack its label.
        if kind == "summary" && labels.is_empty() {
            continue;
        }
        let help = between(page, &format!("# HELP {name} "), &['\n'])[0];
        let meaning = help.split_inclusive(". ").next().unwrap().trim_end();
        found.insert(format!("- `{name}{labels}` ({kind}): {}", escaped(meaning)));
    }
    found
}

#[test]
fn the_manual_has_all_metrics_with_their_types_and_labels() {
    // Some metrics have values only with a rule, certificates, a snapshot, or another node.
    const POLICY: &str = r#"schema = 1
        [api.shop]
        deny = [{ when = { user = "mallory" } }]
        limit.orders = { per = ["user"], bucket = "1/s" }"#;
    let directory = Directory::new("manual-metrics");
    for words in [&["cert", "ca"][..], &["cert", "node", "127.0.0.1"]] {
        run(command(words).current_dir(&directory.0)).assert_success();
    }
    let [tls, data] = ["node", "data"].map(|name| directory.0.join(name).display().to_string());
    let policy = directory.write("policy.toml", POLICY);
    let standalone = serve_policy(&policy, &["--tls", &tls, "--data", &data]);
    standalone.admin_command(&["snapshot", "now"]).assert_success();
    let fleet = Fleet::plan("manual-metrics-cluster", POLICY, 2).started(2);
    let of_cluster = fleet.wait_for("a node has a response from its peer", |fleet| {
        Some(http::get(fleet.node_addresses[0].admin, "/metrics").body)
            .filter(|body| body.contains("tollkeeper_cluster_peer_round_trip_seconds_count{peer="))
    });
    let real = &metrics(&http::get(standalone.admin, "/metrics").body) | &metrics(&of_cluster);
    let lines = Vec::from_iter(real);
    assert_generated("metrics.md", &lines);

    // The source has also those that need yet another setup.
    let source = include_str!("../../../crates/platform/src/metrics/catalog.rs");
    let is_name = |text: &&str| {
        (text.starts_with("tollkeeper_") || text.starts_with("process_")) && !text.contains(' ')
    };
    let names = source.split('"').filter(is_name).map(str::to_owned);
    assert_same(
        &lines.iter().map(|line| between(line, "`", &['{'])[0].to_owned()).collect(),
        &names.collect(),
    );
}

#[test]
fn the_manual_has_the_alerts() {
    let rules = include_str!("../../../deploy/monitoring/alerts.yml").split("- alert: ").skip(1);
    let alert = |rule: &str| {
        format!("{} {}", rule.lines().next().unwrap(), between(rule, "severity: ", &['}'])[0])
    };
    let page = include_str!("../../../docs/operating/alerts.md");
    let documented = rows(page, "alert").into_iter().map(|row| row[..2].join(" "));
    assert_same(&documented.collect(), &rules.map(alert).collect());
}

/// The text files of the repository, by their paths in it. Leaves out what tools put there.
fn text_files() -> BTreeMap<String, String> {
    let (mut directories, mut files) = (vec![Path::new(ROOT).to_owned()], BTreeMap::new());
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).unwrap().map(Result::unwrap) {
            let (path, name) = (entry.path(), entry.file_name().to_string_lossy().into_owned());
            if entry.file_type().unwrap().is_dir() {
                let is_foreign = name.starts_with('.')
                    || ["target", "node_modules", "corpus"].contains(&name.as_str())
                    || ["CACHEDIR.TAG", "pyvenv.cfg"]
                        .iter()
                        .any(|marker| path.join(marker).exists());
                directories.extend((!is_foreign).then_some(path));
            } else if let Ok(text) = fs::read_to_string(&path) {
                files.insert(path.strip_prefix(ROOT).unwrap().display().to_string(), text);
            }
        }
    }
    files
}

/// A Markdown page without its blocks of code.
fn prose(page: &str) -> String {
    let mut is_code = false;
    let is_prose = |line: &&str| {
        let is_fence = line.trim_start().starts_with("```");
        is_code ^= is_fence;
        !is_code && !is_fence
    };
    page.lines().filter(is_prose).collect::<Vec<_>>().join("\n")
}

/// Returns the anchors that GitHub generates for a page's headings, and those of `<a id>` tags.
fn anchors(page: &str) -> Names {
    let prose = prose(page);
    let mut anchors = Names::new();
    for line in prose.lines().filter(|line| line.starts_with('#')) {
        let title = line.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        let anchor = title.replace(
            |candidate: char| !candidate.is_alphanumeric() && !"-_".contains(candidate),
            "",
        );
        let repeated = (1..).map(|number| format!("{anchor}-{number}"));
        let free = [anchor.clone()]
            .into_iter()
            .chain(repeated)
            .find(|candidate| !anchors.contains(candidate));
        anchors.extend(free);
    }
    anchors.extend(between(&prose, "<a id=\"", &['"']).into_iter().map(str::to_owned));
    anchors
}

/// The targets of a page's links and images that are in the repository.
fn links(page: &str) -> Vec<String> {
    let prose = prose(page);
    let paragraphs =
        prose.split("\n\n").map(|paragraph| paragraph.split('`').step_by(2).collect::<String>());
    let text = paragraphs.collect::<Vec<_>>().join("\n");
    let defined = text.lines().filter(|line| line.starts_with('['));
    let defined = defined.flat_map(|line| between(line, "]: ", &[' ']));
    let all = between(&text, "](", &[')', ' ']).into_iter().chain(defined);
    all.filter(|target| !target.contains(':')).map(str::to_owned).collect()
}

/// The pages that a text names by their path, such as `docs/operating/node.md#health-checks`.
fn named_pages(text: &str) -> Vec<&str> {
    let words =
        text.split(|character: char| !character.is_alphanumeric() && !"/.-_#:".contains(character));
    let paths = words.filter(|word| !word.contains("://"));
    let paths =
        paths.filter_map(|word| Some(word[word.find("docs/")?..].trim_end_matches(['.', ':'])));
    paths.filter(|path| path.contains(".md")).collect()
}

/// Whether a link in the file `from` leads to a file, and to a heading if it names one.
fn leads_somewhere(from: &str, link: &str) -> bool {
    let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
    let from = Path::new(ROOT).join(from);
    let target = if path.is_empty() { from } else { from.with_file_name(path) };
    if anchor.is_empty() || target.extension().is_none_or(|extension| extension != "md") {
        return target.exists();
    }
    fs::read_to_string(target).is_ok_and(|page| anchors(&page).contains(anchor))
}

#[test]
fn every_link_resolves() {
    let mut broken = Vec::new();
    for (file, text) in text_files() {
        if file.ends_with(".md") {
            let links = links(&text).into_iter().filter(|link| !leads_somewhere(&file, link));
            broken.extend(links.map(|link| format!("{file}: {link}")));
        }
        let shipped = ["src/", "crates/", "clients/", "protocol/", "deploy/", "examples/", "docs/"];
        if shipped.iter().any(|top| file.starts_with(top)) {
            let pages = named_pages(&text).into_iter();
            let pages = pages.filter(|page| !leads_somewhere("README.md", page));
            broken.extend(pages.map(|page| format!("{file}: {page}")));
        }
    }
    assert!(broken.is_empty(), "these lead nowhere:\n{}", broken.join("\n"));
}

#[test]
fn the_first_page_leads_to_all_others() {
    let files = text_files();
    let links_to = |index: &str, target: &str| {
        files.get(index).is_some_and(|index| {
            links(index).iter().any(|link| link.split('#').next() == Some(target))
        })
    };
    let pages = files.keys().filter_map(|file| file.strip_prefix("docs/"));
    let pages: Vec<_> = pages.filter(|page| page.contains('/') && page.ends_with(".md")).collect();
    assert!(pages.len() > 30, "the test has not found the manual");
    for page in pages {
        // A page may be listed in its directory's index instead.
        let (directory, name) = page.rsplit_once('/').unwrap();
        let is_listed = links_to("docs/README.md", page)
            || links_to(&format!("docs/{directory}/README.md"), name);
        assert!(is_listed, "no index lists {page}");
    }
}

#[test]
fn the_first_pages_stay_short() {
    let files = text_files();
    let words = |page: &str| files[page].split_whitespace().count();
    let start =
        ["install", "tutorial", "concepts"].map(|page| words(&format!("docs/start/{page}.md")));
    assert!(
        words("README.md") + start.iter().sum::<usize>() <= 4500 && start[2] <= 1500,
        "{start:?}"
    );
}

/// The list has the links to the manual in the release's binary, alerts, packages and OpenAPI file.
#[test]
fn the_links_of_the_last_release_still_resolve() {
    for link in fs::read_to_string(last_release_fixture("links.txt")).unwrap().lines() {
        assert!(leads_somewhere("docs/README.md", link), "{link}");
    }
}

#[test]
fn the_check_of_links_finds_broken_ones() {
    let page = "# A `b`: c\n[one\ntwo](x.md#y) `[no](code)` [web](https://example.com)\n\
                ```\n# no\n[no](code)\n```\n## A b c\n<a id=\"old\"></a>\n[three]: z.md";
    assert_eq!(links(page), ["x.md#y", "z.md"]);
    assert_eq!(anchors(page), ["a-b-c", "a-b-c-1", "old"].map(str::to_owned).into());
    assert_eq!(named_pages("see `docs/a.md#b`, or docs/c.md."), ["docs/a.md#b", "docs/c.md"]);
    assert!(leads_somewhere("docs/operating/cluster.md", "node.md#health-checks"));
    for link in ["nowhere.md", "node.md#nowhere", "#health-checks", "docs/operating/node.md"] {
        assert!(!leads_somewhere("docs/operating/cluster.md", link), "{link}");
    }
}
