//! Writes imported rules as the TOML of a policy.

use std::collections::{BTreeSet, HashSet};

use tollkeeper_policy::envoy_names::{DESCRIPTOR, api_name, plain_descriptor};
use tollkeeper_policy::maxima::{LIST_ENTRIES_MAX, POLICY_BYTES_MAX};

use crate::Diagnostic;

use super::OverrunMode;
use super::rule::{ImportedRate, Matcher, Rule};

/// Returns the tables of the API for `domain`. A rule with a rate of 0 becomes an entry in `deny`,
/// and any other rule becomes a limit.
///
/// Fails at the first rule that makes the text exceed `POLICY_BYTES_MAX`. Each rule lists the
/// values for which a sibling takes precedence, so the text can be much larger than the input.
pub(super) fn write(
    rules: &[Rule],
    domain: &str,
    overrun: OverrunMode,
) -> Result<String, Diagnostic> {
    let api = api_name(domain);
    let (charge, meaning) = match overrun {
        OverrunMode::Deny => (
            "",
            "A denied request costs nothing. If Envoy sends costs after the response, use `--debt`",
        ),
        // The flag and the policy language call this mode `debt`.
        OverrunMode::Retroactive => (
            ", charge = \"debt\"",
            "A request is allowed while any quota remains. Its full cost is charged, even into \
             debt",
        ),
    };
    let mut out = format!(
        "# Imported from the envoyproxy/ratelimit domain `{}`.\n# \
         {meaning}.\n[api.{api}]\nenvoy.keys = \"plain\"\n",
        domain.replace(|c: char| c.is_control(), " "),
    );

    let names = unique_names(rules);
    let mut denials = String::new();
    let mut limits = String::new();
    for (rule, name) in rules.iter().zip(&names) {
        out += &replaces_line(rule, name, rules, &names);
        if rule.rate.denies_all() {
            denials += &denial_line(rule, name);
        } else {
            limits += &limit_line(rule, name, charge);
        }

        if out.len() + denials.len() + limits.len() > POLICY_BYTES_MAX {
            let text = format!(
                "with this rule, the policy has more than {POLICY_BYTES_MAX} bytes, which is the \
                 maximum; many rules must exclude the values that their sibling rules match"
            );
            return Err(Diagnostic::warning(rule.line, text));
        }
    }

    if !denials.is_empty() {
        out += &format!("# A rate of 0 denies.\ndeny = [\n{denials}]\n");
    }
    if !limits.is_empty() {
        out += &format!("\n[api.{api}.limit]\n{limits}");
    }
    Ok(out)
}

fn denial_line(rule: &Rule, name: &str) -> String {
    let when = condition(rule);
    let unless = exceptions(rule).map_or(String::new(), |list| format!(", unless = {list}"));
    format!("  {{ when = {when}{unless}, status = 429, code = {} }},\n", toml_string(name))
}

fn limit_line(rule: &Rule, name: &str, charge: &str) -> String {
    let on = condition(rule);
    let except = exceptions(rule).map_or(String::new(), |list| format!(", except = {list}"));

    let per = rule.attributes().filter(|(_, level)| level.counts_each_value());
    let per = per.map(|(attribute, _)| toml_string(attribute)).collect::<Vec<_>>().join(", ");
    // In `envoyproxy/ratelimit`, a descriptor that lacks one of the keys does not match.
    let missing = if per.is_empty() { "" } else { ", missing = \"skip\"" };

    let kind = match rule.rate {
        ImportedRate::Fixed { units, window } => format!("fixed = \"{units}/{window}\"{charge}"),
        ImportedRate::Unlimited => "bucket = \"unlimited\"".to_owned(),
    };
    let mode = if rule.shadow { ", mode = \"shadow\"" } else { "" };
    format!("{name} = {{ on = {on}{except}, per = [{per}]{missing}, {kind}{mode} }}\n")
}

/// Returns the `envoy.replaces` line for `rule`, or an empty string if `rule` replaces nothing.
///
/// `names` holds the policy's name for each of `rules`. If several rules share a name in the input,
/// all of them are replaced.
fn replaces_line(rule: &Rule, name: &str, rules: &[Rule], names: &[String]) -> String {
    let replaced_names: BTreeSet<&String> =
        rule.replaces.iter().map(|replaced| &replaced.name).collect();
    let all = rules.iter().zip(names);
    let replaced = all
        .filter(|(other, _)| other.name.as_ref().is_some_and(|name| replaced_names.contains(name)));
    let replaced: Vec<String> = replaced.map(|(_, name)| toml_string(name)).collect();
    if replaced.is_empty() {
        String::new()
    } else {
        format!("envoy.replaces.{name} = [{}]\n", replaced.join(", "))
    }
}

fn unique_names(rules: &[Rule]) -> Vec<String> {
    let mut used_names = HashSet::new();
    let mut names = Vec::new();
    for rule in rules {
        let name = rule.unique_name(&used_names);
        used_names.insert(name.clone());
        names.push(name);
    }
    names
}

/// Returns an inline table that matches descriptors with exactly the rule's keys and values.
fn condition(rule: &Rule) -> String {
    // With `envoy.keys = "plain"`, no key has a special meaning, and a descriptor is identified by
    // its keys, joined with commas.
    let keys = plain_descriptor(rule.levels.iter().map(|level| &*level.key));
    let mut on = format!("{{ {DESCRIPTOR} = {}", toml_string(&keys));
    for (attribute, level) in rule.attributes() {
        if let Matcher::Value(value) | Matcher::Pattern(value) = level.matcher() {
            on.push_str(&format!(", {attribute} = {}", toml_string(value)));
        }
    }
    on + " }"
}

/// Returns the conditions under which a sibling takes precedence over `rule`, as a TOML array, or
/// `None` if there are none.
fn exceptions(rule: &Rule) -> Option<String> {
    let mut tables = Vec::new();
    for (attribute, level) in rule.attributes() {
        for except in level.excluded_values().chunks(LIST_ENTRIES_MAX) {
            let values: Vec<String> = except.iter().copied().map(toml_string).collect();
            tables.push(format!("{{ {attribute} = [{}] }}", values.join(", ")));
        }
    }
    (!tables.is_empty()).then(|| format!("[{}]", tables.join(", ")))
}

/// Quotes `text` as a single-line TOML string.
fn toml_string(text: &str) -> String {
    let mut out = String::with_capacity(text.len() + 2);
    out.push('"');
    for c in text.chars() {
        match c {
            '"' | '\\' => out.extend(['\\', c]),
            c if c.is_control() => out.push_str(&format!("\\U{:08X}", u32::from(c))),
            c => out.push(c),
        }
    }
    out.push('"');
    out
}
