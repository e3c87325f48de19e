//! `tollkeeper policy`: checks, tests, shows, compares, imports and applies policies. Only `apply`
//! and `show --running` need a server.

mod diff;
mod loading;
mod summary;

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use crate::admin::bodies::{PolicyApplied, PolicyFile, PolicyFiles};
use crate::policy::{
    self, Policy, Source, TestFailure, TestOutcome, TestReport, printable, printable_lines,
    printable_toml, version_text,
};

use super::http::{AdminClient, AdminResult};
use super::import::ImportEnvoy;
use super::{EXIT_FAILED, fail, warn};

pub(super) use loading::{DUMMY_SEED, PolicyError, load_with_files};
use loading::{compile, load};

/// The timeout for an unresponsive node. Compiling the policy may take longer.
const APPLY_IDLE_TIMEOUT: Duration = Duration::from_secs(20);

const EXIT_TESTS_FAILED: u8 = 1;

/// Check, test, compare, import and apply policies
#[derive(Args)]
pub(super) struct PolicyCommand {
    #[command(subcommand)]
    action: PolicyAction,
}

#[derive(Subcommand)]
enum PolicyAction {
    /// Validate policies and print a summary or their errors
    ///
    /// Prints one line per API, followed by the attributes that the policy reads, whether each is
    /// required, and its forward-auth header. For an API with `answer = "memory"`, also lists the
    /// limits that cannot use quota shares and still replicate before responding.
    ///
    /// Errors show the file, line and column, and highlight the source. Warnings flag likely
    /// mistakes. Exits 0 if there are no errors, and 2 otherwise.
    #[command(after_help = "Examples:
  tollkeeper policy check
  tollkeeper policy check media.toml
  tollkeeper policy check policies/ --json")]
    Check {
        #[command(flatten)]
        sources: Sources,
        /// Number of customers to estimate memory for, per API that keeps usage totals or credits
        #[arg(long, value_name = "COUNT", default_value_t = 100_000)]
        customers: u32,
    },
    /// Run a policy's [[test]] blocks
    ///
    /// Each test starts with zero usage, and runs the server's code on simulated time. The last
    /// line counts assertions, not tests.
    ///
    /// Exits 0 if all tests pass or there are none, 1 if a test fails, and 2 if a policy has
    /// errors.
    #[command(after_help = "Examples:
  tollkeeper policy test
  tollkeeper policy test media.toml
  tollkeeper policy test policies/ --json")]
    Test(Sources),
    /// Show a policy as human-readable rate limit documentation
    ///
    /// For each API, shows the limits with their rate, window, key and routes, then the rules, the
    /// response headers and the denial response. Default settings are omitted.
    #[command(after_help = "Examples:
  tollkeeper policy show
  tollkeeper policy show policies/
  tollkeeper policy show --running
  tollkeeper policy show --admin 10.0.0.1:7442 --source > policy.toml")]
    Show(Show),
    /// Compare two policies and show what changes for callers
    ///
    /// Marks items as added (+), removed (-) or changed (~). For each limit, also shows whether
    /// customers keep their usage or start with a full quota. Prints nothing if the policies differ
    /// only in order or notation.
    ///
    /// Exits 0 on success, and 2 if a policy has errors.
    #[command(after_help = "Examples:
  tollkeeper policy diff old.toml new.toml
  tollkeeper policy diff old/ new/ --json")]
    Diff {
        /// File or directory of the current policy
        #[arg(value_name = "OLD")]
        old: PathBuf,
        /// File or directory of the new policy
        #[arg(value_name = "NEW")]
        new: PathBuf,
        /// Print JSON instead of text, one object per line
        #[arg(long)]
        json: bool,
    },
    /// Convert another rate limiter's rules to a policy
    Import {
        #[command(subcommand)]
        from: ImportFrom,
    },
    /// Apply a policy to a server, or to all nodes of a cluster at once
    ///
    /// Validates the policy first, and warns if it has no limits or its tests fail. The policy is
    /// rejected if it does not fit in the smallest node's memory. A standalone node keeps the
    /// applied policy until its own policy files change or, without --data, until it stops.
    ///
    /// Exits 0 once the policy is in effect, and 2 on an error.
    #[command(after_help = "Examples:
  tollkeeper policy apply media.toml --admin 127.0.0.1:7442
  tollkeeper policy apply policies/ --strict")]
    Apply {
        /// Policy file or directory
        #[arg(value_name = "FILE|DIR")]
        path: PathBuf,
        /// Reject a policy that has no limits or whose tests fail
        #[arg(long)]
        strict: bool,
        #[command(flatten)]
        node: AdminClient,
    },
}

#[derive(Subcommand)]
enum ImportFrom {
    /// Convert envoyproxy/ratelimit rules
    ///
    /// Reads YAML files, ConfigMaps and Helm chart values, and prints one policy with an API per
    /// domain. Rules that are skipped or change their meaning are listed on stderr and at the top
    /// of the policy.
    ///
    /// Exits 0 on success, and 2 if a file has errors, such as an unknown key.
    #[command(after_help = "Examples:
  tollkeeper policy import envoy ratelimit.yaml > policy.toml
  tollkeeper policy import envoy --strict config/ > policy.toml
  helm template ./chart | tollkeeper policy import envoy - > policy.toml")]
    Envoy(ImportEnvoy),
}

#[derive(Args)]
struct Show {
    /// Policy file or directory [default: the built-in example]
    #[arg(value_name = "FILE|DIR")]
    path: Option<PathBuf>,
    /// Show the server's active policy. Implied by --admin. Requires the `admin` permission
    #[arg(long, conflicts_with = "path")]
    running: bool,
    /// Print the policy's source files
    #[arg(long)]
    source: bool,
    #[command(flatten)]
    node: AdminClient,
}

#[derive(Args)]
struct Sources {
    /// Policies to load. Each is a file, or a directory whose *.toml files form one policy
    /// [default: the built-in example]
    #[arg(value_name = "FILE|DIR")]
    paths: Vec<PathBuf>,
    /// Print JSON instead of text: one object per policy for `check`, and a single object for
    /// `test`
    #[arg(long)]
    json: bool,
}

impl PolicyCommand {
    pub(super) fn run(self) -> ExitCode {
        match self.action {
            PolicyAction::Check { sources, customers } => sources.check(customers),
            PolicyAction::Test(sources) => sources.test(),
            PolicyAction::Show(show) => show.run(),
            PolicyAction::Diff { old, new, json } => diff::run(&old, &new, json),
            PolicyAction::Import { from: ImportFrom::Envoy(files) } => import_envoy(&files),
            PolicyAction::Apply { path, strict, node } => apply(&path, strict, &node),
        }
    }
}

impl Sources {
    /// Compiles each path as a separate policy, or the built-in example if there are no paths.
    /// Returns each result with its name.
    fn load(&self) -> Vec<(String, Result<Policy, PolicyError>)> {
        if self.paths.is_empty() {
            let policy = compile(&[policy::BUILT_IN]);
            return vec![(format!("built-in example \"{}\"", policy::BUILT_IN.name), policy)];
        }
        self.paths.iter().map(|path| (path.display().to_string(), load(path))).collect()
    }

    fn check(&self, customers: u32) -> ExitCode {
        let mut code = ExitCode::SUCCESS;
        for (name, policy) in self.load() {
            if policy.is_err() {
                code = ExitCode::from(EXIT_FAILED);
            }

            match policy {
                Ok(policy) if self.json => {
                    print(&format!("{}\n", summary::as_json(&name, &policy, customers)))
                }
                Err(error) if self.json => {
                    print(&format!("{}\n", summary::error_as_json(&name, &error)))
                }
                Ok(policy) => {
                    let prefix =
                        if self.paths.len() > 1 { format!("{name}: ") } else { String::new() };
                    print_warnings(&policy);
                    print(&summary::as_text(&prefix, &policy, customers));
                }
                Err(error) => {
                    error.print();
                }
            }
        }
        code
    }

    fn test(&self) -> ExitCode {
        let mut report = TestReport::default();
        let mut errors = Vec::new();
        let mut untested = String::new();
        for (name, policy) in self.load() {
            match policy {
                Ok(policy) if policy.tests().is_empty() => {
                    untested.push_str(&format!("{name} has no tests\n"));
                }
                Ok(policy) => report.tests.extend(policy.run_tests().tests),
                Err(error) => {
                    if !self.json {
                        error.print();
                    }
                    errors.extend(error.as_json());
                }
            }
        }

        let passed = report.passed();
        let failed = report.failed();
        if self.json {
            let tests: Vec<Value> = report.tests.iter().map(outcome_as_json).collect();
            let all =
                json!({ "passed": passed, "failed": failed, "tests": tests, "errors": errors });
            print(&format!("{all}\n"));
        } else {
            print(&untested);
            if !report.tests.is_empty() {
                print(&policy::render_report(&report));
            }
        }

        if !errors.is_empty() {
            ExitCode::from(EXIT_FAILED)
        } else if failed > 0 {
            ExitCode::from(EXIT_TESTS_FAILED)
        } else {
            ExitCode::SUCCESS
        }
    }
}

fn print_warnings(policy: &Policy) {
    let mut stderr = io::stderr().lock();
    for warning in policy.warnings() {
        let help = warning.help.as_deref().unwrap_or_default();
        let warning = warning.to_string();
        let help = printable(help);
        let _ = writeln!(stderr, "warning: {}\n  help: {help}", printable(&warning));
    }
}

impl Show {
    fn run(self) -> ExitCode {
        let policy = match self.load_policy() {
            Ok(policy) => policy,
            Err(code) => return code,
        };

        let files = policy.sources().iter();
        let text = if self.node.json {
            let files: Vec<_> =
                files.map(|(name, text)| json!({ "name": name, "text": text })).collect();
            format!("{}\n", json!({ "version": version_text(policy.version()), "files": files }))
        } else if !self.source {
            policy.show()
        } else if files.len() == 1 {
            files.map(|(_, text)| &**text).collect()
        } else {
            files.map(|(name, text)| format!("# {name}\n{text}\n")).collect()
        };
        print(&text);
        ExitCode::SUCCESS
    }

    fn load_policy(&self) -> Result<Policy, ExitCode> {
        // `--admin` implies `--running`. `TOLLKEEPER_ADMIN` does not, because a user who has set it
        // may still want the built-in example.
        let has_admin_flag =
            std::env::args_os().any(|word| word.as_encoded_bytes().starts_with(b"--admin"));

        let policy = match &self.path {
            Some(path) => load(path),
            None if self.running || has_admin_flag => {
                let answer = self.node.get::<PolicyFiles>("/v1/policy");
                let files = answer.map_err(|error| error.print(&self.node))?.0.files;
                let sources = files.iter().map(|PolicyFile { name, text }| Source { name, text });
                compile(&sources.collect::<Vec<_>>())
            }
            None => compile(&[policy::BUILT_IN]),
        };
        policy.map_err(|error| error.print())
    }
}

fn import_envoy(files: &ImportEnvoy) -> ExitCode {
    let text = match files.run() {
        Ok(text) => text,
        Err(code) => return code,
    };
    let _ = write!(io::stdout().lock(), "{}", printable_toml(&text));
    // Catches what the converter does not check, such as names that are too long.
    match compile(&[Source { name: "the imported policy", text: &text }]) {
        Ok(_) => ExitCode::SUCCESS,
        Err(error) => error.print(),
    }
}

/// Returns a warning if the policy has no limits or fails its tests.
fn apply_warning(policy: &Policy) -> Option<String> {
    let failed = policy.run_tests().tests.iter().filter(|test| !test.failures.is_empty()).count();
    if policy.limits().is_empty() {
        return Some("the policy has no limits, so it would count no request".to_owned());
    }
    (failed > 0).then(|| {
        format!("the policy fails {failed} of its tests; `tollkeeper policy test` shows which")
    })
}

fn apply(path: &Path, is_strict: bool, node: &AdminClient) -> ExitCode {
    let (policy, files) = match load_with_files(path, &DUMMY_SEED) {
        Ok(loaded) => loaded,
        Err(error) => return error.print(),
    };

    match apply_warning(&policy) {
        Some(problem) if is_strict => return fail(&format!("nothing was applied: {problem}")),
        Some(problem) => _ = writeln!(io::stderr().lock(), "warning: {problem}"),
        None => {}
    }
    drop(policy);

    let files = files.into_iter().map(|(name, text)| PolicyFile { name, text }).collect();
    let body = PolicyFiles { origin: path.display().to_string(), files };
    let answer: AdminResult<PolicyApplied> =
        node.post_with_timeout("/v1/policy", &body, APPLY_IDLE_TIMEOUT);

    if let Ok((PolicyApplied { warning, warnings, .. }, _)) = &answer {
        if let Some(warning) = warning {
            warn(warning);
        }
        for warning in warnings {
            _ = writeln!(io::stderr().lock(), "warning: {}", printable(warning));
        }
    }
    node.show(answer, |PolicyApplied { version, .. }| {
        format!("policy {version} is in effect on all nodes that the leader can reach")
    })
}

fn outcome_as_json(outcome: &TestOutcome) -> Value {
    let TestOutcome { name, source, line, passed, failures } = outcome;
    let failures: Vec<Value> = failures
        .iter()
        .map(|failure| {
            let TestFailure {
                line,
                send,
                repetition: (repetition, times),
                field,
                actual,
                expected,
            } = failure;
            json!({
                "line": line, "send": send, "time": repetition, "times": times, "what": field,
                "found": actual, "expected": expected,
            })
        })
        .collect();
    json!({ "name": name, "file": source, "line": line, "passed": passed, "failures": failures })
}

/// Writes to standard output with control characters escaped. A closed pipe is not an error.
fn print(text: &str) {
    let _ = write!(io::stdout().lock(), "{}", printable_lines(text));
}
