//! Validates a rule set's keys and rewrites its values in canonical form.
//!
//! The import must read a file as `envoyproxy/ratelimit` does, including duplicate keys, merge
//! keys, octal numbers and YAML 1.1 booleans. This module resolves all of these, and warns where
//! the result is probably not what the author meant.
//!
//! In the output, each table has only the keys that belong in it, each key occurs once, and no
//! value is null or empty. Booleans are `true` or `false`, and numbers are decimal.

use tollkeeper_policy::did_you_mean;

use super::Diagnostic;
use super::yaml::{YamlEntry, YamlNode, YamlValue};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RuleSetOrigin {
    /// A file that `envoyproxy/ratelimit` reads directly.
    File,
    /// Values from which a Helm chart or Kubernetes operator generates the file. Keys may be in
    /// camel case, and unrelated settings may appear beside `descriptors`.
    ChartValues,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum TableKind {
    Root,
    Descriptor,
    Rate,
    Replaces,
}

impl TableKind {
    const ALL: [Self; 4] = [Self::Descriptor, Self::Rate, Self::Root, Self::Replaces];

    fn keys(self) -> &'static [&'static str] {
        match self {
            Self::Root => &["domain", "descriptors"],
            Self::Descriptor => &[
                "key",
                "value",
                "rate_limit",
                "descriptors",
                "shadow_mode",
                "quota_mode",
                "share_threshold",
                "detailed_metric",
                "value_to_metric",
                "metadata",
            ],
            Self::Rate => &["unit", "requests_per_unit", "unlimited", "name", "replaces"],
            Self::Replaces => &["name"],
        }
    }

    /// Returns how messages refer to a place in this kind of table.
    fn location(self) -> &'static str {
        match self {
            Self::Root => "at the top level",
            Self::Descriptor => "beside `key`",
            Self::Rate => "in `rate_limit`",
            Self::Replaces => "in `replaces`",
        }
    }
}

/// Returns the canonical form of the rule set `root`, which need not have a `domain`.
pub(super) fn normalize_rule_set(
    root: &YamlNode,
    origin: RuleSetOrigin,
    diagnostics: &mut Vec<Diagnostic>,
) -> Result<YamlNode, Diagnostic> {
    Normalizer { origin, diagnostics }.normalize_table(root, TableKind::Root)
}

/// Whether `word` is `key`, or could be a misspelling of it.
pub(super) fn resembles(word: &str, key: &str) -> bool {
    did_you_mean(word, [key]).is_some()
}

struct Normalizer<'a> {
    origin: RuleSetOrigin,
    diagnostics: &'a mut Vec<Diagnostic>,
}

impl Normalizer<'_> {
    /// Normalizes a table. A node of the wrong type is returned unchanged, for the conversion to
    /// reject.
    fn normalize_table(
        &mut self,
        node: &YamlNode,
        table: TableKind,
    ) -> Result<YamlNode, Diagnostic> {
        self.normalize_merged_table(&[], node, table)
    }

    /// Normalizes `node` as if the entries of `bases` preceded its own. The last entry for a key
    /// wins.
    fn normalize_merged_table(
        &mut self,
        bases: &[&YamlNode],
        node: &YamlNode,
        table: TableKind,
    ) -> Result<YamlNode, Diagnostic> {
        if !node.is_table() {
            return Ok(node.clone());
        }

        let inherited = bases.iter().flat_map(|node| node.entries());
        let inherited = inherited.map(|entry| YamlEntry { merged_at: Some(entry.line), ..entry });
        let mut by_key: Vec<(&str, Vec<YamlEntry<'_>>)> = Vec::new();
        for entry in inherited.chain(node.entries()) {
            let Some(key) = self.resolve_key(entry, table)? else { continue };
            match by_key.iter_mut().find(|(known, _)| *known == key) {
                Some((_, entries)) => entries.push(entry),
                None => by_key.push((key, vec![entry])),
            }
        }

        let mut pairs = Vec::new();
        for (key, entries) in by_key {
            let Some((last, earlier)) = entries.split_last() else { continue };
            self.warn_overridden(key, earlier, last);

            let merges_tables =
                key == "rate_limit" && self.origin == RuleSetOrigin::File && last.node.is_table();
            let value = if merges_tables {
                // The Go YAML library decodes a second `rate_limit` into the first, so the keys of
                // both apply.
                let tables = earlier.rsplit(|entry| !entry.node.is_table()).next();
                let bases: Vec<_> = tables.into_iter().flatten().map(|entry| entry.node).collect();
                Some(self.normalize_merged_table(&bases, last.node, TableKind::Rate)?)
            } else {
                self.normalize_value(key, last.line, last.node)?
            };
            let key = YamlNode::new(last.line, YamlValue::Text(key.to_owned()));
            pairs.extend(value.map(|value| (key, value)));
        }

        let normalized = YamlNode::new(node.line, YamlValue::Table(pairs));
        if table == TableKind::Rate {
            self.warn_suspicious_rate(&normalized);
        }
        Ok(normalized)
    }

    fn warn_suspicious_rate(&mut self, normalized: &YamlNode) {
        let has = |key| normalized.find(key).is_some();
        let unlimited = normalized.find("unlimited").and_then(YamlNode::text) == Some("true");
        if unlimited && has("unit") {
            let text = "`unlimited` takes precedence, and `unit` is ignored; envoyproxy/ratelimit \
                        rejects a rule with both";
            self.diagnostics.push(Diagnostic::warning(normalized.line, text));
        } else if !unlimited && !has("requests_per_unit") {
            let text = "without `requests_per_unit` the rate is 0, which denies every request";
            self.diagnostics.push(Diagnostic::warning(normalized.line, text));
        }
    }

    /// Warns if `last` overrides a different value that was written in the table itself, rather
    /// than merged into it.
    fn warn_overridden(&mut self, key: &str, earlier: &[YamlEntry<'_>], last: &YamlEntry<'_>) {
        let differs = |earlier: &YamlEntry<'_>| {
            earlier.node.text().is_none() || earlier.node.text() != last.node.text()
        };
        if !earlier.iter().any(|entry| entry.merged_at.is_none() && differs(entry)) {
            return;
        }

        let text = match last.merged_at {
            None => format!("a second `{key}` overrides the first, as in envoyproxy/ratelimit"),
            Some(_) => format!(
                "`<<` overrides the `{key}` above it, as in envoyproxy/ratelimit; write `<<` first \
                 if that `{key}` should take precedence"
            ),
        };
        self.diagnostics.push(Diagnostic::warning(last.merged_at.unwrap_or(last.line), text));
    }

    /// Returns the canonical key of `entry`, or `None` if the entry is ignored. Fails on an unknown
    /// key.
    fn resolve_key(
        &mut self,
        entry: YamlEntry<'_>,
        table: TableKind,
    ) -> Result<Option<&'static str>, Diagnostic> {
        let YamlEntry { name, line, .. } = entry;
        let is_from_chart = self.origin == RuleSetOrigin::ChartValues;
        let is_match = |key: &&str| {
            *key == name || (is_from_chart && key.replace('_', "").eq_ignore_ascii_case(name))
        };
        if let Some(key) = table.keys().iter().copied().find(is_match) {
            return Ok(Some(key));
        }

        let similar = did_you_mean(name, table.keys().iter().copied());
        // Neither the name of an xDS resource nor a chart's other settings affect requests.
        if table == TableKind::Root && (name == "name" || (is_from_chart && similar.is_none())) {
            return Ok(None);
        }

        let owner = TableKind::ALL
            .into_iter()
            .find(|other| other.keys().iter().copied().any(|key| is_match(&key)));
        let Some(owner) = owner else {
            let text = unknown_key_message(name, table, similar);
            return Err(Diagnostic::warning(line, text));
        };

        let text = format!(
            "`{name}` is ignored: envoyproxy/ratelimit does not read it {}, only {}",
            table.location(),
            owner.location()
        );
        let is_label = matches!(name, "name" | "metadata" | "detailed_metric" | "value_to_metric");
        self.diagnostics.push(if is_label {
            Diagnostic::info(line, text)
        } else {
            Diagnostic::warning(line, text)
        });
        Ok(None)
    }

    /// Returns the canonical value, or `None` if the entry should be dropped.
    fn normalize_value(
        &mut self,
        key: &str,
        line: usize,
        node: &YamlNode,
    ) -> Result<Option<YamlNode>, Diagnostic> {
        if node.is_null() || node.text() == Some("") {
            return Ok(None);
        }

        let value = match (key, &node.value) {
            ("metadata", _) => {
                let text = "`metadata` is ignored: responses to Envoy do not include it";
                self.diagnostics.push(Diagnostic::info(line, text));
                return Ok(None);
            }
            ("rate_limit", _) => return self.normalize_table(node, TableKind::Rate).map(Some),
            ("descriptors" | "replaces", YamlValue::List(items)) => {
                let table =
                    if key == "replaces" { TableKind::Replaces } else { TableKind::Descriptor };
                let items = items.iter().map(|item| self.normalize_table(item, table));
                YamlValue::List(items.collect::<Result<_, _>>()?)
            }
            ("descriptors", YamlValue::Table(pairs)) if pairs.is_empty() => return Ok(None),
            ("requests_per_unit", YamlValue::Text(text)) => self.decimal_rate(line, node, text),
            ("domain" | "key" | "value" | "name" | "unit", YamlValue::Text(text)) => {
                if text.contains("{{") || text.contains("${") {
                    let text =
                        format!("`{key}` has a placeholder, which is imported as plain text");
                    self.diagnostics.push(Diagnostic::warning(line, text));
                }
                YamlValue::Text(text.clone())
            }
            (_, YamlValue::Text(text)) => {
                let flag = match &*text.to_ascii_lowercase() {
                    "true" | "yes" | "y" | "on" => true,
                    "false" | "no" | "n" | "off" => false,
                    _ => return Ok(Some(node.clone())),
                };
                if flag && matches!(key, "detailed_metric" | "value_to_metric") {
                    let reason = "metrics are per limit, and do not include request values";
                    self.diagnostics
                        .push(Diagnostic::info(line, format!("`{key}` is ignored: {reason}")));
                    return Ok(None);
                }
                YamlValue::Text(flag.to_string())
            }
            _ => node.value.clone(),
        };
        Ok(Some(YamlNode::new(node.line, value)))
    }

    /// Rewrites an unquoted integer in decimal, and warns if a leading zero made it octal. Other
    /// text is returned unchanged.
    fn decimal_rate(&mut self, line: usize, node: &YamlNode, text: &str) -> YamlValue {
        let Some(number) = node.unquoted_text().and_then(parse_yaml_integer) else {
            return YamlValue::Text(text.to_owned());
        };
        let number = number.to_string();

        let looks_decimal = text.bytes().all(|byte| byte.is_ascii_digit());
        if looks_decimal && text.trim_start_matches('0') != number.trim_start_matches('0') {
            let text = format!("`{text}` is octal, as in envoyproxy/ratelimit: {number}");
            self.diagnostics.push(Diagnostic::warning(line, text));
        }
        YamlValue::Text(number)
    }
}

/// Formats the error for an unknown key. `similar` is a suggestion from the same table.
fn unknown_key_message(name: &str, table: TableKind, similar: Option<String>) -> String {
    let all = TableKind::ALL.into_iter().flat_map(|table| table.keys()).copied();
    let help = similar.or_else(|| did_you_mean(name, all)).unwrap_or_else(|| {
        format!("the keys {} are `{}`", table.location(), table.keys().join("`, `"))
    });
    let name: String = name.chars().take(64).collect();
    format!("unknown key `{name}`, which envoyproxy/ratelimit also rejects; {help}")
}

/// Parses a YAML 1.1 integer, such as `1_000`, `+5`, `0x10` or the octal `010`. Also accepts a
/// whole float, because Helm writes a million as `1e+06`.
fn parse_yaml_integer(text: &str) -> Option<u32> {
    let digits = text.trim_start_matches('+').replace('_', "").to_ascii_lowercase();
    let prefixes = [("0x", 16), ("0o", 8), ("0b", 2), ("0", 8)];
    let with_base = prefixes
        .into_iter()
        .find_map(|(prefix, base)| u32::from_str_radix(digits.strip_prefix(prefix)?, base).ok());

    let is_whole = |number: &f64| number.fract() == 0.0 && (0.0..=u32::MAX.into()).contains(number);
    with_base.or_else(|| digits.parse::<f64>().ok().filter(is_whole).map(|number| number as u32))
}
