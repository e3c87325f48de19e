//! `tollkeeper policy apply` and `tollkeeper policy rollback`.
//!
//! Both commands read the running policy, print what changes, and submit the new policy with the
//! sequence number that they read. If another change came first, the server refuses. `rollback`
//! then fails, because its target may no longer be right. `apply` warns and starts again, unless
//! `--replaces` names the policy to replace.
//!
//! Functions that return an `ExitCode` as their error have already printed the error.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;
use std::thread::sleep;
use std::time::Duration;

use clap::Args;
use serde_json::{Map, Value, json};

use crate::admin::bodies::{
    ApplyPolicyRequest, POLICY_BODY_BYTES_MAX, PolicyApplied, PolicyConflict, PolicyFile,
    PolicyHistoryEntry, WatchStatus,
};
use crate::admin::humanize::printable_label;
use crate::cli::http::{AdminClient, AdminError, AdminResult};
use crate::cli::{CommandResult, fail, parse_duration_arg, print_output, succeed, warn};
use crate::policy::{Policy, version_text};

use super::loading::{DUMMY_SEED, load_with_files};
use super::output::{print_warning, print_warnings};
use super::preview::Preview;
use super::stored::{
    ROLLBACK_ORIGIN, compile_files, entry_text, is_named, read_files, read_history, select,
    warn_if_rolled_back,
};
use super::watch::{Watch, WatchOutcome, read_traffic};

/// The timeout for an unresponsive node. Compiling the policy may take longer.
const APPLY_IDLE_TIMEOUT: Duration = Duration::from_secs(20);

/// How often `apply` starts again because another change came first.
const CONFLICTS_MAX: usize = 20;

/// The attempts of an automatic rollback. Together they outlast an election.
const ROLLBACK_ATTEMPTS_MAX: usize = 5;
const ROLLBACK_RETRY_DELAY: Duration = Duration::from_secs(1);

const COUNTERS_NOTICE: &str = "if a newer policy has reset a limit's counters, the usage since then is \
    not restored, and only keys without an unexpired earlier counter start with a full quota";

const EXIT_ROLLED_BACK: u8 = 1;

#[derive(Args)]
pub(in crate::cli) struct Apply {
    /// Policy file or directory
    #[arg(value_name = "FILE|DIR")]
    path: PathBuf,
    /// Reject a policy that has no limits, whose tests fail, or in which a limit replaces an
    /// attribute of recent requests with one that is a typo away
    #[arg(long)]
    strict: bool,
    /// With --strict, confirm that replacing an attribute with a similar one is intended
    #[arg(long)]
    confirm_rename: bool,
    /// Watch the traffic for this long, and roll back if the change harms callers. Repeating the
    /// command resumes an interrupted watch
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_arg)]
    watch: Option<Duration>,
    /// Refuse unless the running policy has this number or version from `tollkeeper policy history`
    #[arg(long, value_name = "NUMBER|VERSION")]
    replaces: Option<String>,
    /// Delete the usage totals that are older than `keep` now, instead of seven days after `keep`
    /// was shortened. Also works with the running policy
    #[arg(long, conflicts_with = "watch")]
    delete_now: bool,
    #[command(flatten)]
    client: PolicyClient,
}

#[derive(Args)]
pub(in crate::cli) struct Rollback {
    /// Number or version from `tollkeeper policy history` [default: the previous policy]
    #[arg(value_name = "NUMBER|VERSION")]
    target: Option<String>,
    #[command(flatten)]
    client: PolicyClient,
}

/// The flags of the commands that change the policy.
#[derive(Args)]
struct PolicyClient {
    /// Author of the change, for `tollkeeper policy history`
    #[arg(long, value_name = "NAME", env = "USER", default_value = "", hide_env_values = true)]
    who: OsString,
    #[command(flatten)]
    node: AdminClient,
}

/// The policy that a change replaces.
struct RunningPolicy {
    /// Empty if a new cluster has no policy yet.
    files: Vec<PolicyFile>,
    /// Newest first, so the first entry is the running policy.
    history: Vec<PolicyHistoryEntry>,
}

/// A watch, and the policy that it rolls back to.
struct GuardedChange {
    watch: Watch,
    previous: u64,
    previous_files: Vec<PolicyFile>,
}

/// The fields of the `--json` output, other than the server's.
type JsonFields = Map<String, Value>;

impl Apply {
    pub(super) fn run(&self) -> CommandResult {
        let (policy, texts) =
            load_with_files(&self.path, &DUMMY_SEED).map_err(|error| error.print())?;
        print_warnings(&policy);
        match apply_warning(&policy) {
            Some(problem) if self.strict => return Err(refuse(&problem)),
            Some(problem) => print_warning(&problem),
            None => {}
        }

        let files: Vec<_> =
            texts.into_iter().map(|(name, text)| PolicyFile { name, text }).collect();
        for _ in 0..CONFLICTS_MAX {
            if let Some(code) = self.attempt(&policy, &files)? {
                return Ok(code);
            }
        }
        Err(refuse(&format!("{CONFLICTS_MAX} other policy changes came first")))
    }

    /// Returns `None` if another change came first.
    fn attempt(&self, policy: &Policy, files: &[PolicyFile]) -> Result<Option<ExitCode>, ExitCode> {
        let client = &self.client;
        let running = RunningPolicy::read(&client.node)?;
        let version = version_text(policy.version());
        self.check_replaces(&running, &version)?;
        warn_if_rolled_back(&running.history, &version);
        let old = running.compile();
        let preview = old
            .as_ref()
            .map(|old| Preview::new(old, policy).with_deletions(&client.node, self.delete_now));
        let mut fields = preview.as_ref().map(|preview| client.show(preview)).unwrap_or_default();
        if let Some(preview) = preview.as_ref().filter(|_| self.strict && !self.confirm_rename) {
            check_renames(preview, &client.node)?;
        }
        let guarded = self.prepare_watch(&running, old.as_ref(), policy)?;

        let request = ApplyPolicyRequest {
            delete_now: self.delete_now,
            watch: guarded.is_some().then_some(WatchStatus::Pending),
            ..self.request(files, running.sequence())
        };
        let (applied, json) = match client.submit(&request) {
            Ok(answer) => answer,
            Err(error) if is_conflict(&error) => {
                if self.replaces.is_none() {
                    print_warning(&format!(
                        "{}; replacing that one instead",
                        client.conflict_text()
                    ));
                }
                return Ok(None);
            }
            Err(error) => return Err(error.print(&client.node)),
        };
        client.print_applied(&applied);

        let mut code = ExitCode::SUCCESS;
        if let Some(guarded) = guarded {
            client.print_progress(&guarded.watch.announcement());
            let outcome = guarded.watch.run(&client.node, &applied.version, guarded.previous + 1);
            let (name, watch_code) = self.conclude(outcome, &guarded, files);
            fields.insert("watch".to_owned(), name.into());
            code = watch_code;
        } else if self.watch.is_some() {
            client.print_progress("the policy is unchanged, so there is nothing to watch");
        }
        client.print_json(&json, fields);
        Ok(Some(code))
    }

    fn request(&self, files: &[PolicyFile], replaces: Option<u64>) -> ApplyPolicyRequest {
        self.client.request(self.path.display().to_string(), files, replaces)
    }

    /// Fails if `--replaces` names another policy than the running one. A repeat of a command that
    /// has already applied the policy with `version` succeeds.
    fn check_replaces(&self, running: &RunningPolicy, version: &str) -> Result<(), ExitCode> {
        let Some(selector) = &self.replaces else { return Ok(()) };
        match &running.history[..] {
            [entry, ..] if is_named(entry, selector) => Ok(()),
            [entry, previous, ..] if entry.version == version && is_named(previous, selector) => {
                Ok(())
            }
            [entry, ..] => Err(refuse(&format!(
                "--replaces names `{}`, but the running policy has version {} ({}, from {})",
                printable_label(selector),
                entry.version,
                entry_text(entry),
                printable_label(&entry.origin)
            ))),
            [] => Err(refuse("--replaces cannot be checked: no policy is running")),
        }
    }

    /// Prepares to watch the change from `old` to `new`, or to resume the watch of `new`. Fails if
    /// the change could not be rolled back.
    fn prepare_watch(
        &self,
        running: &RunningPolicy,
        old: Option<&Policy>,
        new: &Policy,
    ) -> Result<Option<GuardedChange>, ExitCode> {
        let Some(duration) = self.watch else { return Ok(None) };
        let impossible = |reason: &str| refuse(&format!("--watch could not roll back: {reason}"));
        let no_target = || impossible("there is no usable earlier policy");
        let (mut old, mut previous) = old.zip(running.sequence()).ok_or_else(no_target)?;
        let mut previous_files = running.files.clone();
        let node = &self.client.node;
        let resumed;
        if old.version() == new.version() {
            if running.history.first().and_then(|entry| entry.watch) != Some(WatchStatus::Pending) {
                return Ok(None);
            }
            self.client.print_progress(&format!("resuming the watch of policy {previous}"));
            previous = running.history.get(1).ok_or_else(no_target)?.sequence;
            previous_files = read_files(node, Some(previous))?;
            resumed = compile_files(&previous_files).map_err(|_| no_target())?;
            old = &resumed;
        }

        let watch = Watch::new(duration, old, new);
        let guarded = GuardedChange { watch, previous, previous_files };
        let rollback = self.client.watch_rollback_request(&guarded);
        if json!(rollback).to_string().len() > POLICY_BODY_BYTES_MAX {
            return Err(impossible("the earlier policy is too large for the admin API"));
        }
        Ok(Some(guarded))
    }

    /// Acts on the outcome of a watch, and returns the outcome's name in JSON and the exit code.
    fn conclude(
        &self,
        outcome: WatchOutcome,
        guarded: &GuardedChange,
        files: &[PolicyFile],
    ) -> (&'static str, ExitCode) {
        let client = &self.client;
        let previous = guarded.previous;
        let record = |verdict: WatchStatus| {
            let request = self.request(files, Some(previous + 1));
            let request = ApplyPolicyRequest { watch: Some(verdict), ..request };
            if let Err(error) = client.submit(&request) {
                let _ = error.print(&client.node);
                print_warning("the history may lack this verdict");
            }
        };
        let undo = format!("`tollkeeper policy rollback {previous}` restores the earlier policy");
        match outcome {
            WatchOutcome::Passed(summary) => {
                client.print_progress(&format!("keeping the policy: {summary}"));
                record(WatchStatus::Passed);
                ("passed", ExitCode::SUCCESS)
            }
            WatchOutcome::Inconclusive(reason) => {
                print_warning(&format!("{reason}; keeping the policy"));
                record(WatchStatus::Inconclusive);
                ("inconclusive", ExitCode::SUCCESS)
            }
            WatchOutcome::Superseded => {
                ("superseded", fail(&format!("stopped watching: {}", client.conflict_text())))
            }
            WatchOutcome::Unobserved => {
                ("error", fail(&format!("cannot watch the policy, which stays in effect; {undo}")))
            }
            WatchOutcome::Failed(evidence) => {
                warn(&format!("rolling back, because {evidence}; {COUNTERS_NOTICE}"));
                match client.roll_back_with_retries(guarded) {
                    Ok(()) => {
                        client.print_progress(&format!("rolled back to policy {previous}"));
                        ("rolled_back", ExitCode::from(EXIT_ROLLED_BACK))
                    }
                    Err(error) => {
                        let _ = error.print(&client.node);
                        ("error", fail(&format!("the rollback failed; {undo}")))
                    }
                }
            }
        }
    }
}

impl Rollback {
    pub(super) fn run(&self) -> CommandResult {
        let client = &self.client;
        let node = &client.node;
        let history = read_history(node).map_err(|error| error.print(node))?.0;
        let (running, target) = match (&history.policies[..], &self.target) {
            ([running, ..], Some(selector)) => (running, select(&history, selector)?),
            // Two operators may react to the same incident. The second must not undo the first.
            ([running, ..], None) if running.origin.starts_with(ROLLBACK_ORIGIN) => {
                return Err(refuse(&format!(
                    "the last change was already a rollback ({}); to change the policy again, name \
                     a number from `tollkeeper policy history`",
                    entry_text(running)
                )));
            }
            ([running, previous, ..], None) => (running, previous),
            _ => return Err(refuse("the history has no earlier policy")),
        };

        let files = read_files(node, Some(target.sequence))?;
        let policy = compile_files(&files).map_err(|error| error.print())?;
        print_warnings(&policy);
        warn_if_rolled_back(&history.policies, &target.version);
        if let Some(problem) = apply_warning(&policy) {
            print_warning(&problem);
        }
        client
            .print_progress(&format!("rolling back to {}; {COUNTERS_NOTICE}", entry_text(target)));
        let old = RunningPolicy::from_history(history.policies.clone(), node)?.compile();
        let preview =
            old.as_ref().map(|old| Preview::new(old, &policy).with_deletions(node, false));
        let fields = preview.map(|preview| client.show(&preview)).unwrap_or_default();

        let request = client.rollback_request(target.sequence, &files, running.sequence);
        let (applied, json) = client.submit(&request).map_err(|error| match error {
            error if is_conflict(&error) => refuse(&client.conflict_text()),
            error => error.print(node),
        })?;
        client.print_applied(&applied);
        client.print_json(&json, fields);
        Ok(ExitCode::SUCCESS)
    }
}

impl RunningPolicy {
    fn read(node: &AdminClient) -> Result<Self, ExitCode> {
        let (history, _) = read_history(node).map_err(|error| error.print(node))?;
        Self::from_history(history.policies, node)
    }

    fn from_history(
        history: Vec<PolicyHistoryEntry>,
        node: &AdminClient,
    ) -> Result<Self, ExitCode> {
        let files = match history.first() {
            Some(running) => read_files(node, Some(running.sequence))?,
            None => Vec::new(),
        };
        Ok(Self { files, history })
    }

    fn sequence(&self) -> Option<u64> {
        self.history.first().map(|running| running.sequence)
    }

    /// Returns `None` if there is no policy, or only a newer release can compile it.
    fn compile(&self) -> Option<Policy> {
        if self.files.is_empty() {
            return None;
        }
        let compiled = compile_files(&self.files).ok();
        if compiled.is_none() {
            print_warning("cannot compare with the running policy, which this release cannot load");
        }
        compiled
    }
}

impl PolicyClient {
    fn request(
        &self,
        origin: String,
        files: &[PolicyFile],
        replaces: Option<u64>,
    ) -> ApplyPolicyRequest {
        let who = self.who.to_string_lossy().into_owned();
        let who = Some(who).filter(|who| !who.is_empty());
        ApplyPolicyRequest {
            origin,
            files: files.to_vec(),
            who,
            replaces,
            delete_now: false,
            watch: None,
        }
    }

    fn rollback_request(
        &self,
        target: u64,
        files: &[PolicyFile],
        replaces: u64,
    ) -> ApplyPolicyRequest {
        self.request(format!("{ROLLBACK_ORIGIN} {target}"), files, Some(replaces))
    }

    fn watch_rollback_request(&self, guarded: &GuardedChange) -> ApplyPolicyRequest {
        let GuardedChange { previous, previous_files, .. } = guarded;
        let request = self.rollback_request(*previous, previous_files, previous + 1);
        ApplyPolicyRequest { watch: Some(WatchStatus::RolledBack), ..request }
    }

    fn submit(&self, request: &ApplyPolicyRequest) -> AdminResult<PolicyApplied> {
        self.node.post_with_timeout("/v1/policy", request, APPLY_IDLE_TIMEOUT)
    }

    /// Replaces the watched policy with the previous one. The precondition makes a retry safe.
    fn roll_back_with_retries(&self, guarded: &GuardedChange) -> Result<(), AdminError> {
        let request = self.watch_rollback_request(guarded);
        let texts = request.files.iter().map(|file| &*file.text);
        let version = version_text(Policy::version_of(texts));
        let mut attempts = 1;
        loop {
            let Err(error) = self.submit(&request) else { return Ok(()) };
            if is_conflict(&error) {
                // An attempt that lost its response may have succeeded.
                let running = read_history(&self.node)?.0.policies.into_iter().next();
                let is_restored = running.is_some_and(|running| running.version == version);
                return if is_restored { Ok(()) } else { Err(error) };
            }
            if attempts == ROLLBACK_ATTEMPTS_MAX {
                return Err(error);
            }
            attempts += 1;
            self.node.admin.deselect();
            sleep(ROLLBACK_RETRY_DELAY);
        }
    }

    /// Names the change that has replaced the policy that this command knew.
    fn conflict_text(&self) -> String {
        let history = read_history(&self.node).ok();
        let running = history.as_ref().and_then(|(history, _)| history.policies.first());
        let which = running.map(|entry| {
            format!(" ({}, from {})", entry_text(entry), printable_label(&entry.origin))
        });
        format!("the policy has changed in the meantime{}", which.unwrap_or_default())
    }

    /// Prints `preview`, or returns its fields for `--json`.
    fn show(&self, preview: &Preview<'_>) -> JsonFields {
        let mut fields = JsonFields::new();
        if self.node.json {
            fields.insert("changes".to_owned(), preview.changes_as_json().into());
            fields.insert("required_attributes".to_owned(), preview.required_as_json().into());
            fields.insert("deletions".to_owned(), preview.deletions.as_json());
        } else {
            print_output(&preview.text());
        }
        preview.warn_of_renames();
        fields
    }

    /// Prints a line to standard output, or to standard error if that is reserved for JSON.
    fn print_progress(&self, text: &str) {
        if self.node.json { warn(text) } else { _ = succeed(text) }
    }

    fn print_applied(&self, applied: &PolicyApplied) {
        let PolicyApplied { version, warning, warnings, .. } = applied;
        if let Some(warning) = warning {
            warn(warning);
        }
        for warning in warnings {
            print_warning(warning);
        }
        if !self.node.json {
            print_output(&format!(
                "policy {version} is in effect on all nodes that the leader can reach"
            ));
        }
    }

    /// With `--json`, prints the server's `response` with `fields` added.
    fn print_json(&self, response: &str, fields: JsonFields) {
        if self.node.json {
            let mut object: JsonFields = serde_json::from_str(response).unwrap_or_default();
            object.extend(fields);
            print_output(&Value::Object(object).to_string());
        }
    }
}

/// Fails if the new policy renames an attribute that callers still send under its old name.
fn check_renames(preview: &Preview<'_>, node: &AdminClient) -> Result<(), ExitCode> {
    if preview.renamed.iter().all(|renamed| renamed.limit.is_none()) {
        return Ok(());
    }
    let Ok(traffic) = read_traffic(node) else {
        print_warning("--strict cannot check the rename, because the server reports no traffic");
        return Ok(());
    };
    if !traffic.unresponsive.is_empty() {
        print_warning(&format!("--strict ignores the traffic of nodes {:?}", traffic.unresponsive));
    }
    preview.breaking_rename(&traffic).map_or(Ok(()), |problem| Err(refuse(&problem)))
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

fn is_conflict(error: &AdminError) -> bool {
    matches!(error, AdminError::Refused(message) if message.starts_with(PolicyConflict::PREFIX))
}

fn refuse(problem: &str) -> ExitCode {
    fail(&format!("nothing was applied: {problem}"))
}
