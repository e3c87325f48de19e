//! `tollkeeper policy`: checks, tests, shows, compares, imports, applies and rolls back policies.

mod apply;
mod diff;
mod irreversible;
mod loading;
mod output;
mod preview;
mod stored;
mod summary;
mod watch;

use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use crate::policy::{
    self, Policy, Source, TestFailure, TestOutcome, TestReport, printable_toml, version_text,
};

use super::http::AdminClient;
use super::import::ImportEnvoy;
use super::{CommandResult, EXIT_FAILED};

use apply::{Apply, Rollback};
pub(super) use diff::parse_diff_of_files;
pub(super) use loading::{DUMMY_SEED, PolicyError, load_with_files};
use loading::{compile, load};
use output::{print, print_warning, print_warnings};
use stored::{RUNNING, load_argument, load_stored};

const EXIT_TESTS_FAILED: u8 = 1;

/// Check, test, compare, import, apply and roll back policies
#[derive(Subcommand)]
pub(super) enum PolicyCommand {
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
  tollkeeper policy show 3 --source
  tollkeeper policy show --admin 10.0.0.1:7442 --source > policy.toml")]
    Show(Show),
    /// Compare two policies and show what changes for callers
    ///
    /// Marks items as added (+), removed (-) or changed (~). For each limit, also shows whether
    /// customers keep their usage or start with a full quota, and what a rollback would not undo.
    /// Prints nothing if the policies differ only in order or notation.
    ///
    /// Each policy is a file, a directory, `running`, or a number or version from the history.
    /// A single argument is the new policy, and is compared with the running one.
    ///
    /// Exits 0 on success, and 2 if a policy has errors.
    #[command(after_help = "Examples:
  tollkeeper policy diff old.toml new.toml
  tollkeeper policy diff old/ new/ --json
  tollkeeper policy diff new.toml
  tollkeeper policy diff 3 running")]
    #[command(mut_arg("json", |json| json.help("Print JSON instead of text, one object per line")))]
    Diff {
        /// The current policy
        #[arg(value_name = "OLD")]
        old: PathBuf,
        /// The new policy
        #[arg(value_name = "NEW")]
        new: Option<PathBuf>,
        #[command(flatten)]
        node: AdminClient,
    },
    /// Convert another rate limiter's rules to a policy
    Import {
        #[command(subcommand)]
        from: ImportFrom,
    },
    /// Apply a policy to a server, or to all nodes of a cluster at once
    ///
    /// Validates the policy first, and warns of likely mistakes. Prints what changes, and each
    /// attribute that callers must start to send. The policy is rejected if it does not fit in the
    /// smallest node's memory. A standalone node keeps the applied policy until its own policy
    /// files change or, without --data, until it stops.
    ///
    /// Exits 0 once the policy is in effect, 1 if --watch rolled it back, and 2 on an error.
    #[command(after_help = "Examples:
  tollkeeper policy apply media.toml --admin 127.0.0.1:7442
  tollkeeper policy apply policies/ --strict --watch 2min
  tollkeeper policy apply media.toml --replaces 7")]
    Apply(Apply),
    /// List the last 20 policies with their authors and times
    ///
    /// Any node of a cluster can respond. Requires the `admin` permission. Exits 0 on success, and
    /// 2 on an error.
    #[command(after_help = "Examples:
  tollkeeper policy history
  tollkeeper policy history --admin 10.0.0.1:7442 --json")]
    History(AdminClient),
    /// Apply the previous policy again, or an earlier one from the history
    ///
    /// Prints what changes, as `apply` does. Counters that a newer policy has reset return without
    /// the usage since then, unless they have expired. Fails if somebody else changes the policy
    /// meanwhile. If the running policy is itself a rollback, you must name the target.
    ///
    /// Exits 0 once the policy is in effect, and 2 on an error.
    #[command(after_help = "Examples:
  tollkeeper policy rollback
  tollkeeper policy rollback 3")]
    Rollback(Rollback),
}

#[derive(Subcommand)]
pub(super) enum ImportFrom {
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
pub(super) struct Show {
    /// Policy file or directory, `running`, or a number or version from `tollkeeper policy history`
    /// [default: the built-in example]
    #[arg(value_name = "POLICY")]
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
pub(super) struct Sources {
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
    pub(super) fn run(self) -> CommandResult {
        match self {
            Self::Check { sources, customers } => Ok(sources.check(customers)),
            Self::Test(sources) => Ok(sources.test()),
            Self::Show(show) => show.run(),
            Self::Diff { old, new, node } => Ok(diff::run(&old, new.as_deref(), &node)),
            Self::Import { from: ImportFrom::Envoy(files) } => import_envoy(&files),
            Self::Apply(apply) => apply.run(),
            Self::History(node) => Ok(stored::print_history(&node)),
            Self::Rollback(rollback) => rollback.run(),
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
                    let _ = error.print();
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
                Ok(policy) => {
                    if policy.handles().iter().any(|handle| handle.limits().has_permit_waits()) {
                        print_warning(&format!(
                            "{name}: tests do not wait for permits, so a full `concurrent` limit \
                             denies requests that its `delay` would let wait"
                        ));
                    }
                    report.tests.extend(policy.run_tests().tests);
                }
                Err(error) => {
                    if !self.json {
                        let _ = error.print();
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

impl Show {
    fn run(self) -> CommandResult {
        let policy = self.load_policy()?;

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
        Ok(ExitCode::SUCCESS)
    }

    fn load_policy(&self) -> Result<Policy, ExitCode> {
        // `--admin` implies `--running`. `TOLLKEEPER_ADMIN` does not, because a user who has set it
        // may still want the built-in example.
        let has_admin_flag =
            std::env::args_os().any(|word| word.as_encoded_bytes().starts_with(b"--admin"));

        match &self.path {
            Some(path) => load_argument(path, &self.node),
            None if self.running || has_admin_flag => load_stored(RUNNING, &self.node),
            None => compile(&[policy::BUILT_IN]).map_err(|error| error.print()),
        }
    }
}

fn import_envoy(files: &ImportEnvoy) -> CommandResult {
    let text = files.run()?;
    let _ = write!(io::stdout().lock(), "{}", printable_toml(&text));
    // Catches what the converter does not check, such as names that are too long.
    compile(&[Source { name: "the imported policy", text: &text }])
        .map_err(|error| error.print())?;
    Ok(ExitCode::SUCCESS)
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
