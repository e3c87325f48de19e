//! The command line. Each command has its own module, which parses its arguments, calls a server or
//! reads files, and prints text or JSON.
//!
//! Output can contain untrusted text, so the helpers here escape control characters before
//! printing.

// Shared by the commands.
mod argument_error;
mod confirmation;
mod connection;
mod http;
mod liveness;
mod pages;
mod request;
mod shell;
mod text;

// Running and monitoring a server.
mod bench;
mod demo;
mod log_format;
mod next_steps;
mod serve;
mod status;
mod tail;
mod top;

// Requests over the binary protocol.
mod check;
mod counters;
mod permit;
mod reservation;

// Policies.
mod explain;
mod import;
mod init;
mod policy;
mod replay;

// Customers and billing.
mod bulk;
mod credits;
mod history;
mod identities;
mod overrides;

// Clusters and access control.
mod cert;
mod chart;
mod cluster;
mod cluster_priorities;
mod members;
mod principals;

// Stored data.
mod backup;
mod log;
mod redis;
mod snapshot;

// Help, and hints for usage errors.
mod help;
mod manual;
mod tips;
mod variables;
mod wrong_address;

use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;

use clap::{FromArgMatches, Parser, Subcommand};

use crate::policy::{ValueTextError, parse_duration};

/// A rate limiter that enforces published API limits exactly.
#[derive(Parser)]
#[command(version, about, propagate_version = true)]
struct Cli {
    #[command(subcommand)]
    command: CliCommand,
}

// `about` and not a doc comment: a doc comment here would replace the long help text on each
// command's type.
#[derive(Subcommand)]
enum CliCommand {
    #[command(about = "Watch a three-node cluster enforce a limit through a leader failover")]
    Demo(demo::Demo),
    #[command(about = "Run the server")]
    Serve(Box<serve::Serve>),
    #[command(about = "Create a starter policy with comments and tests")]
    Init(init::Init),
    #[command(about = "Check a request against its limits, and charge it if allowed")]
    Check(check::Check),
    #[command(about = "Check a request against its limits without charging it")]
    Peek(check::Peek),
    #[command(about = "Report a completed request, for limits that charge after the response")]
    Report(counters::ReportArgs),
    #[command(about = "Charge or refund units on a request's limits")]
    Adjust(counters::Adjust),
    #[command(about = "Set the current usage of a request's limits")]
    Set(counters::SetArgs),
    #[command(about = "Reset the usage of a request's limits to zero")]
    Reset(counters::Reset),
    #[command(about = "Release a concurrency permit")]
    Release(permit::Release),
    #[command(about = "Extend the lease of a concurrency permit")]
    Renew(permit::Renew),
    #[command(about = "Reserve quota for a request's estimated costs")]
    Reserve(reservation::Reserve),
    #[command(about = "Extend a reservation, optionally with more units")]
    Prolong(reservation::Prolong),
    #[command(about = "Finalize a reservation with the actual costs")]
    Settle(reservation::Settle),
    #[command(about = "Cancel a reservation and refund its units")]
    Cancel(reservation::Cancel),
    #[command(about = "Check, test, compare, import and apply policies")]
    #[command(subcommand)]
    Policy(policy::PolicyCommand),
    #[command(about = "Replay access logs against a policy to preview denials and suggest limits")]
    Replay(Box<replay::ReplayArgs>),
    #[command(about = "Show which limits apply to a request, and why")]
    Explain(explain::Explain),
    #[command(about = "Show one subject's current usage of each limit")]
    Usage(explain::UsageArgs),
    #[command(about = "Show customers' past usage and denials")]
    #[command(subcommand)]
    History(history::HistoryCommand),
    #[command(about = "Change or disable a limit for specific keys or all keys", name = "override")]
    #[command(subcommand)]
    Override(overrides::OverrideCommand),
    #[command(about = "Map API keys and sessions to accounts and tiers")]
    #[command(subcommand)]
    Identity(identities::IdentityCommand),
    #[command(about = "Grant, revoke and show prepaid credits")]
    #[command(subcommand)]
    Credits(credits::CreditsCommand),
    #[command(about = "Manage clients, their permissions and their tokens")]
    #[command(subcommand)]
    Principal(principals::PrincipalCommand),
    #[command(about = "Show a server's policy, counters, rates and connections")]
    Status(status::StatusArgs),
    #[command(about = "Monitor rates, top offenders, limits and nodes")]
    Top(top::Top),
    #[command(about = "Print requests as they arrive, to see what a gateway sends")]
    Tail(tail::Tail),
    #[command(about = "Inspect a snapshot file, or take a snapshot now")]
    #[command(subcommand)]
    Snapshot(snapshot::SnapshotCommand),
    #[command(about = "Back up a running server or cluster to a file")]
    Backup(backup::Backup),
    #[command(about = "Restore a backup to a data directory, for a server or a new cluster")]
    Restore(backup::RestoreArgs),
    #[command(about = "Import rate-limiter keys from Redis")]
    #[command(subcommand)]
    Redis(redis::RedisCommand),
    #[command(about = "Create and inspect a cluster, and add or remove nodes")]
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    #[command(about = "Run a step of the Helm chart's jobs", hide = true)]
    #[command(subcommand)]
    Chart(chart::ChartCommand),
    #[command(about = "Generate TLS certificates")]
    #[command(subcommand)]
    Cert(cert::CertCommand),
    #[command(about = "Inspect the Raft log of a stopped cluster node")]
    #[command(subcommand)]
    Log(log::LogCommand),
    #[command(about = "Measure a server's throughput and latency")]
    Bench(bench::Bench),
    #[command(about = "Generate shell completions")]
    Completions(manual::Completions),
    #[command(about = "Generate man pages")]
    Man(manual::Man),
}

/// The exit code of a command. `Err` means that an error has been printed, so that `?` ends the
/// command.
type CommandResult = Result<ExitCode, ExitCode>;

/// Runs the command named by the process's arguments.
pub(crate) fn run() -> ExitCode {
    run_command().unwrap_or_else(|code| code)
}

fn run_command() -> CommandResult {
    let arguments: Vec<_> = std::env::args_os().collect();
    let parser = help::parser(&arguments);
    let mut warnings = variables::misspelling_warnings(&parser);
    let matches = parser.try_get_matches_from(&arguments).or_else(|error| {
        policy::parse_diff_of_files(help::parser(&arguments), &arguments).ok_or(error)
    });
    // The server writes the warnings to its log instead.
    if !matches.as_ref().is_ok_and(|matches| matches.subcommand_name() == Some("serve")) {
        warnings.drain(..).for_each(|warning| warn(&warning));
    }
    let cli = matches.and_then(|mut matches| Cli::from_arg_matches_mut(&mut matches));
    let cli = cli.map_err(|error| report_usage_error(&tips::add_tip(error, &arguments)))?;

    Ok(match cli.command {
        CliCommand::Demo(demo) => demo.run(),
        CliCommand::Serve(serve) => serve.run(&warnings)?,
        CliCommand::Init(init) => init.run(),
        CliCommand::Check(check) => check.run(),
        CliCommand::Peek(peek) => peek.run(),
        CliCommand::Report(report) => report.run(),
        CliCommand::Adjust(adjust) => adjust.run(),
        CliCommand::Set(set) => set.run(),
        CliCommand::Reset(reset) => reset.run(),
        CliCommand::Release(release) => release.run(),
        CliCommand::Renew(renew) => renew.run(),
        CliCommand::Reserve(reserve) => reserve.run(),
        CliCommand::Prolong(prolong) => prolong.run(),
        CliCommand::Settle(settle) => settle.run(),
        CliCommand::Cancel(cancel) => cancel.run(),
        CliCommand::Policy(policy) => policy.run()?,
        CliCommand::Replay(replay) => replay.run(),
        CliCommand::Explain(explain) => explain.run()?,
        CliCommand::Usage(usage) => usage.run()?,
        CliCommand::History(history) => history.run()?,
        CliCommand::Override(overrides) => overrides.run(),
        CliCommand::Identity(identity) => identity.run(),
        CliCommand::Credits(credits) => credits.run(),
        CliCommand::Principal(principal) => principal.run(),
        CliCommand::Status(status) => status.run(),
        CliCommand::Top(top) => top.run(),
        CliCommand::Tail(tail) => tail.run()?,
        CliCommand::Snapshot(snapshot) => snapshot.run(),
        CliCommand::Backup(backup) => backup.run(),
        CliCommand::Restore(restore) => restore.run()?,
        CliCommand::Redis(redis) => redis.run()?,
        CliCommand::Cluster(cluster) => cluster.run()?,
        CliCommand::Chart(chart) => chart.run(),
        CliCommand::Cert(cert) => cert.run(),
        CliCommand::Log(log) => log.run()?,
        CliCommand::Bench(bench) => bench.run()?,
        CliCommand::Completions(completions) => completions.run(),
        CliCommand::Man(man) => man.run(),
    })
}

/// Prints an error or help text from clap. An error can quote arguments, so control characters are
/// escaped.
fn report_usage_error(error: &clap::Error) -> ExitCode {
    let text = error.render().to_string();
    if !error.use_stderr() || crate::policy::printable_lines(&text) == text {
        error.exit();
    }
    print_note(text.trim_end());
    ExitCode::from(EXIT_FAILED)
}

/// The exit code for errors. Negative results, such as a denial or a failed test, exit with 1.
const EXIT_FAILED: u8 = 2;

/// Prints a connection error, with a hint for the common causes.
fn fail_unreachable(server: &str, error: &std::io::Error) -> ExitCode {
    use std::io::ErrorKind::{ConnectionRefused, NotFound, PermissionDenied, TimedOut};
    let is_socket = server.contains("unix:/");
    let message = match error.kind() {
        ConnectionRefused | TimedOut => {
            format!("cannot reach {server}; is `tollkeeper serve` running?")
        }
        NotFound if is_socket => format!("cannot find {server}; is `tollkeeper serve` running?"),
        PermissionDenied if is_socket => {
            format!("{server}: {error}; see the server's --socket-mode and --socket-group")
        }
        _ => format!("{server}: {error}"),
    };
    fail(&message)
}

/// Validates the value of `--for`, because the server's error would name the JSON field instead of
/// the flag. On failure, prints the error and returns the exit code.
fn check_for_flag(text: Option<&str>) -> Result<(), ExitCode> {
    let parsed = text.map(parse_duration).transpose();
    parsed.map(drop).map_err(|error| fail(&format!("--for: {error}")))
}

fn parse_duration_arg(text: &str) -> Result<Duration, ValueTextError> {
    parse_duration(text).map(|time| Duration::from_nanos(time.get()))
}

/// Prints `text` to standard error, without the program's name.
fn print_note(text: &str) {
    let _ = print_lines(&mut std::io::stderr().lock(), text);
}

fn warn(message: &str) {
    print_note(&format!("tollkeeper: {message}"));
}

/// Prints `message` to standard error, and returns the exit code for errors.
fn fail(message: &str) -> ExitCode {
    warn(message);
    ExitCode::from(EXIT_FAILED)
}

fn fail_with(error: impl std::error::Error) -> ExitCode {
    fail(&error.to_string())
}

/// Prints `text` to standard output. Write errors, such as a closed pipe, are ignored.
fn print_output(text: &str) {
    let _ = print_lines(&mut std::io::stdout().lock(), text.trim_end());
}

fn succeed(text: &str) -> ExitCode {
    print_output(text);
    ExitCode::SUCCESS
}

/// Writes each line of `text`, with control characters escaped.
fn print_lines(out: &mut impl Write, text: &str) -> std::io::Result<()> {
    for line in text.split('\n') {
        writeln!(out, "{}", text::printable(line))?;
    }
    Ok(())
}
