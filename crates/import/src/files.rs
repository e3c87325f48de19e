//! Imports several files as one policy, with one API for each domain.
//!
//! Lines are numbered consecutively across all files, so that a single number identifies both the
//! file and the line of a diagnostic.

use core::fmt::Write;
use std::collections::HashMap;

use tollkeeper_engine::cold_sort::ColdSort;
use tollkeeper_policy::Source;
use tollkeeper_policy::envoy_names::api_name;
use tollkeeper_policy::maxima::{HANDLES_MAX, POLICY_BYTES_MAX};
use tollkeeper_policy::printable;

use super::envoy::{OverrunMode, import_domain};
use super::rule_sets::{RuleSet, RuleSetFinder};
use super::yaml::{YamlNode, YamlValue};
use super::{Diagnostic, Imported};

/// The maximum number of warnings, and of notes, listed in the policy's header.
const DIAGNOSTICS_MAX: usize = 100;

const DIAGNOSTIC_CHARS_MAX: usize = 500;

/// A set of YAML files that contain rules for `envoyproxy/ratelimit`.
pub struct EnvoyFiles<'a> {
    files: Vec<InputFile<'a>>,
}

struct InputFile<'a> {
    /// The offset that turns this file's line numbers into global line numbers.
    lines_before: usize,
    source: Source<'a>,
}

impl<'a> EnvoyFiles<'a> {
    pub fn new(sources: &[Source<'a>]) -> Self {
        let mut files = Vec::new();
        let mut lines_before = 0;
        for source in sources {
            files.push(InputFile { lines_before, source: *source });
            // Leave a spare line number, because the parser may report the line after the last.
            lines_before += source.text.matches(['\n', '\r']).count() + 2;
        }
        Self { files }
    }

    /// Converts all rule sets into one policy, or returns the first error. `domain` is the default
    /// for rule sets that name none.
    pub fn import(
        &self,
        overrun: OverrunMode,
        domain: Option<&str>,
    ) -> Result<Imported, Diagnostic> {
        self.convert(overrun, domain).map_err(|mut error| {
            let (source, line) = self.location(error.line);
            // The parser reports a template expression one line late.
            let near = || source.text.lines().skip(line.saturating_sub(2)).take(2);
            if near().any(|line| line.contains("{{")) {
                error.message += "; if this is a template, import the output of `helm template`";
            }
            if near().any(|line| line.contains('\u{a0}')) {
                error.message += "; this line or the one above has a no-break space (U+00A0), \
                                  which YAML does not treat as whitespace";
            }
            error
        })
    }

    /// Formats `diagnostic` with its file name and its line within that file.
    pub fn describe(&self, diagnostic: &Diagnostic) -> String {
        let (Source { name, .. }, line) = self.location(diagnostic.line);
        let colon = if name.is_empty() { "line " } else { ":" };
        printable(&format!("{name}{colon}{line}: {}", diagnostic.message)).into_owned()
    }

    /// Converts a global line number into a file and a line within the file.
    fn location(&self, line: usize) -> (Source<'a>, usize) {
        let after = self.files.partition_point(|file| file.lines_before < line);
        let file = self.files.get(after.saturating_sub(1));
        file.map_or((Source { name: "", text: "" }, line), |file| {
            (file.source, line - file.lines_before)
        })
    }

    fn convert(&self, overrun: OverrunMode, domain: Option<&str>) -> Result<Imported, Diagnostic> {
        let mut rule_set_finder = RuleSetFinder::default();
        for InputFile { lines_before, source } in &self.files {
            let sets = rule_set_finder.sets.len();
            rule_set_finder.search_file(source.text, *lines_before)?;
            if rule_set_finder.sets.len() == sets {
                rule_set_finder
                    .diagnostics
                    .push(Diagnostic::info(lines_before + 1, "this file has no rule set"));
            }
        }

        let RuleSetFinder { sets, mut diagnostics, .. } = rule_set_finder;
        if sets.is_empty() {
            let text = "found no rule set: no document, ConfigMap or chart value has `domain` and \
                        `descriptors`";
            return Err(Diagnostic::warning(1, text));
        }

        let mut apis = String::new();
        let mut drops_costs = false;
        for (domain, set) in group_by_domain(sets, domain, &mut diagnostics)? {
            let root = root_table(&domain, set.descriptors, set.line);
            let api = import_domain(&root, overrun)?;
            apis.extend(["\n", &api.policy]);
            diagnostics.extend(api.diagnostics);
            drops_costs |= api.drops_costs;

            if apis.len() > POLICY_BYTES_MAX {
                let text =
                    format!("with this domain, the policy has more than {POLICY_BYTES_MAX} bytes");
                return Err(Diagnostic::warning(set.line, text));
            }
        }

        // Report a problem in an anchor once, however many aliases refer to the anchor.
        diagnostics.cold_sort_by(|a, b| (a.line, &a.message).cmp(&(b.line, &b.message)));
        diagnostics.dedup();
        let policy = format!("{}schema = 1\n{apis}", self.comments(&diagnostics));
        Ok(Imported { policy, diagnostics, drops_costs })
    }

    /// Formats `diagnostics` as TOML comments for the top of the policy, warnings first.
    fn comments(&self, diagnostics: &[Diagnostic]) -> String {
        let mut out = String::new();
        for (changes_rule, title) in [
            (true, "WARNING: some rules are ignored, or do not behave as written."),
            (false, "Notes that do not affect decisions:"),
        ] {
            let diagnostics: Vec<_> = diagnostics
                .iter()
                .filter(|diagnostic| diagnostic.changes_rule == changes_rule)
                .collect();
            if diagnostics.is_empty() {
                continue;
            }

            let _ = writeln!(out, "# {title}");
            for diagnostic in diagnostics.iter().take(DIAGNOSTICS_MAX) {
                let _ = writeln!(out, "#   {:.DIAGNOSTIC_CHARS_MAX$}", self.describe(diagnostic));
            }
            if diagnostics.len() > DIAGNOSTICS_MAX {
                let _ = writeln!(out, "#   and {} more", diagnostics.len() - DIAGNOSTICS_MAX);
            }
            out.push('\n');
        }
        out
    }
}

/// Builds the root table of a file that would contain all of the domain's rules.
fn root_table(domain: &str, descriptors: Vec<YamlNode>, line: usize) -> YamlNode {
    let text = |text: &str| YamlNode::new(line, YamlValue::Text(text.to_owned()));
    let descriptors = YamlNode::new(line, YamlValue::List(descriptors));
    let entries = vec![(text("domain"), text(domain)), (text("descriptors"), descriptors)];
    YamlNode::new(line, YamlValue::Table(entries))
}

/// Merges the rule sets of each domain, keeping the domains in order of first appearance.
fn group_by_domain(
    sets: Vec<RuleSet>,
    default: Option<&str>,
    diagnostics: &mut Vec<Diagnostic>,
) -> Result<Vec<(String, RuleSet)>, Diagnostic> {
    let mut domains: Vec<(String, RuleSet)> = Vec::new();
    let mut domain_indexes = HashMap::new();
    for set in sets {
        let Some(domain) = set.domain.as_deref().or(default).map(str::to_owned) else {
            let text = "`domain` is missing; if a chart sets it, specify it with `--domain`";
            return Err(Diagnostic::warning(set.line, text));
        };

        let api = api_name(&domain);
        let index = *domain_indexes.entry(api.clone()).or_insert(domains.len());
        match domains.get_mut(index) {
            Some((first, _)) if *first != domain => {
                let text =
                    format!("the domains `{first}` and `{domain}` would both be the API `{api}`");
                return Err(Diagnostic::warning(set.line, text));
            }
            Some((_, first)) => {
                let text = format!(
                    "the domain `{domain}` appears more than once, so its rules are merged, as \
                     with `MERGE_DOMAIN_CONFIG`"
                );
                diagnostics.push(Diagnostic::info(set.line, text));
                first.descriptors.extend(set.descriptors);
            }
            None if index == HANDLES_MAX => {
                return Err(Diagnostic::warning(
                    set.line,
                    format!("more than {HANDLES_MAX} domains"),
                ));
            }
            None => domains.push((domain, set)),
        }
    }
    Ok(domains)
}

#[cfg(test)]
mod tests;
