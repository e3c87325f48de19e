//! Finds rule sets in YAML documents.
//!
//! A *rule set* is a table with `domain` and `descriptors`. It may be a whole document, a string
//! inside a document (a ConfigMap's key, or a chart's `config: |`), or a table among a Helm chart's
//! values. Charts have no common layout, so rule sets are recognized by their shape.

use super::Diagnostic;
use super::normalize::{RuleSetOrigin, normalize_rule_set, resembles};
use super::yaml::{YamlEntry, YamlNode, YamlReader, YamlStyle, YamlValue};

/// The maximum nesting depth of YAML inside YAML strings.
const EMBEDDED_DEPTH_MAX: usize = 3;

/// Top-level keys that identify a document as the values of a Helm chart, even if it also has
/// `descriptors`.
const CHART_KEYS: [&str; 6] =
    ["image", "replicaCount", "nameOverride", "fullnameOverride", "serviceAccount", "resources"];

const RATE_KEYS: [&str; 2] = ["requests_per_unit", "requestsPerUnit"];

/// A normalized rule set.
pub(super) struct RuleSet {
    pub(super) line: usize,
    /// `None` if the file names no domain.
    pub(super) domain: Option<String>,
    pub(super) descriptors: Vec<YamlNode>,
}

#[derive(Default)]
pub(super) struct RuleSetFinder {
    pub(super) sets: Vec<RuleSet>,
    pub(super) diagnostics: Vec<Diagnostic>,
    reader: YamlReader,
    embedded_depth: usize,
}

impl RuleSetFinder {
    /// Collects the rule sets in `text`, adding `lines_before` to each line number.
    pub(super) fn search_file(
        &mut self,
        text: &str,
        lines_before: usize,
    ) -> Result<(), Diagnostic> {
        let documents = self.reader.read(text, &|line| lines_before + line)?;
        for document in &documents {
            self.search_document(document)?;
        }
        Ok(())
    }

    fn search_document(&mut self, document: &YamlNode) -> Result<(), Diagnostic> {
        let is_kubernetes_object =
            document.find("kind").is_some() && document.find("apiVersion").is_some();
        let is_chart_values = CHART_KEYS.iter().any(|key| document.find(key).is_some());
        if is_kubernetes_object || is_chart_values {
            return self.search_values(document, None);
        }
        if document.find("descriptors").is_some() && !has_lists_by_domain(document) {
            return self.add(document, RuleSetOrigin::File, None);
        }

        let sets_before = self.sets.len();
        let diagnostics_before = self.diagnostics.len();
        self.search_children(document, None)?;

        // If nothing else was found, assume that the document is itself a rule set, perhaps with a
        // typo.
        let has_key_like = |key| document.entries().iter().any(|entry| resembles(entry.name, key));
        if self.sets.len() == sets_before && (has_key_like("domain") || has_key_like("descriptors"))
        {
            self.diagnostics.truncate(diagnostics_before);
            self.add(document, RuleSetOrigin::File, None)?;
        }
        Ok(())
    }

    /// Collects the rule sets in a value of a chart or Kubernetes object, which may itself be a
    /// rule set. `domain` is the value's key, if that key names a domain.
    fn search_values(&mut self, node: &YamlNode, domain: Option<&str>) -> Result<(), Diagnostic> {
        if is_rule_set(node) {
            let name = node.find("name").and_then(YamlNode::text);
            self.add(node, RuleSetOrigin::ChartValues, domain.or(name))?;
            for entry in node.entries() {
                if entry.name != "descriptors" {
                    self.search_entry(entry)?;
                }
            }
            return Ok(());
        }
        self.search_children(node, domain)
    }

    fn search_children(&mut self, node: &YamlNode, domain: Option<&str>) -> Result<(), Diagnostic> {
        match (&node.value, domain) {
            (YamlValue::Text(text), _) => self.search_embedded(node, text),
            (YamlValue::List(_), Some(_)) if has_descriptors(node) => {
                let key = YamlNode::new(node.line, YamlValue::Text("descriptors".to_owned()));
                let root = YamlNode::new(node.line, YamlValue::Table(vec![(key, node.clone())]));
                self.add(&root, RuleSetOrigin::ChartValues, domain)
            }
            (YamlValue::List(items), _) => {
                for item in items {
                    self.search_values(item, None)?;
                }
                Ok(())
            }
            (YamlValue::Table(_), _) => {
                // Skip `metadata`, because `kubectl apply` keeps a copy of the object in its
                // annotations.
                let is_kubernetes_object = node.find("kind").is_some();
                let mut entries = node.entries();
                entries.retain(|entry| !(is_kubernetes_object && entry.name == "metadata"));
                for entry in entries {
                    self.search_entry(entry)?;
                }
                Ok(())
            }
        }
    }

    fn search_entry(&mut self, entry: YamlEntry<'_>) -> Result<(), Diagnostic> {
        match entry.name {
            "domains" | "descriptors" if entry.node.is_table() => {
                for domain in entry.node.entries() {
                    self.search_values(domain.node, Some(domain.name))?;
                }
                Ok(())
            }
            name if RATE_KEYS.contains(&name) && !entry.node.is_table() => {
                let text = "ignored: this rate is not in the `descriptors` of a domain";
                self.diagnostics.push(Diagnostic::warning(entry.line, text));
                Ok(())
            }
            _ => self.search_values(entry.node, None),
        }
    }

    /// Searches a string that may itself contain YAML, such as a file in a ConfigMap.
    fn search_embedded(&mut self, node: &YamlNode, text: &str) -> Result<(), Diagnostic> {
        let has_rates = RATE_KEYS.iter().any(|rate| text.contains(rate));
        if !has_rates && !text.contains("descriptors") {
            return Ok(());
        }
        if self.embedded_depth == EMBEDDED_DEPTH_MAX {
            let text =
                format!("YAML is embedded in strings more than {EMBEDDED_DEPTH_MAX} levels deep");
            return Err(Diagnostic::warning(node.line, text));
        }

        let line_of = |line: usize| match node.style {
            YamlStyle::Literal => node.line + line - 1,
            YamlStyle::Plain | YamlStyle::Quoted => node.line,
        };
        let names_domain = text.lines().any(|line| line.starts_with("domain:"));
        let documents = match self.reader.read(text, &line_of) {
            Ok(documents) => documents,
            Err(error) if names_domain || self.reader.is_exhausted() => return Err(error),
            Err(_) => Vec::new(),
        };

        let sets_before = self.sets.len();
        let diagnostics_before = self.diagnostics.len();
        self.embedded_depth += 1;
        for (index, document) in documents.iter().enumerate() {
            if is_rule_set(document) || (has_rates && document.find("domain").is_some()) {
                if index > 0 {
                    let text = "this document is imported, but envoyproxy/ratelimit reads only the \
                                first document in a file";
                    self.diagnostics.push(Diagnostic::warning(document.line, text));
                }
                self.add(document, RuleSetOrigin::File, None)?;
            } else if document.text().is_none() {
                self.search_children(document, None)?;
            }
        }
        self.embedded_depth -= 1;

        let found_nothing =
            self.sets.len() == sets_before && self.diagnostics.len() == diagnostics_before;
        if found_nothing && text.contains("requests_per_unit:") {
            let text = "ignored: this string contains rates, but is not a YAML rule set";
            self.diagnostics.push(Diagnostic::warning(node.line, text));
        }
        Ok(())
    }

    /// Normalizes and stores a rule set. `name` is the domain to use if the rule set names none.
    fn add(
        &mut self,
        node: &YamlNode,
        origin: RuleSetOrigin,
        name: Option<&str>,
    ) -> Result<(), Diagnostic> {
        let root = normalize_rule_set(node, origin, &mut self.diagnostics)?;
        let domain = match (root.find("domain"), name) {
            (Some(domain), _) => {
                let type_error = || Diagnostic::warning(domain.line, "`domain` is not a string");
                Some(domain.text().ok_or_else(type_error)?)
            }
            (None, Some(name)) => {
                let text = format!("`{name}` is used as the domain; check that Envoy sends it");
                self.diagnostics.push(Diagnostic::info(node.line, text));
                Some(name)
            }
            (None, None) => None,
        };

        let descriptors = match root.find("descriptors") {
            None => Vec::new(),
            Some(YamlNode { value: YamlValue::List(items), .. }) => items.clone(),
            Some(other) => {
                return Err(Diagnostic::warning(other.line, "`descriptors` is not a list"));
            }
        };

        self.sets.push(RuleSet { line: node.line, domain: domain.map(str::to_owned), descriptors });
        Ok(())
    }
}

fn is_rule_set(node: &YamlNode) -> bool {
    let has_domain = node.find("domain").is_some_and(|domain| domain.text().is_some());
    node.entries().iter().any(|entry| match entry.name {
        "descriptors" if entry.node.is_null() || entry.node.value == YamlValue::List(vec![]) => {
            has_domain
        }
        "descriptors" => has_descriptors(entry.node),
        name => has_domain && has_descriptors(entry.node) && resembles(name, "descriptors"),
    })
}

/// Whether `list` looks like the `descriptors` of a rule set. Items with `entries` belong to
/// Envoy's own configuration, and do not count.
fn has_descriptors(list: &YamlNode) -> bool {
    let keys = ["key", "rate_limit", "rateLimit"];
    let is_descriptor = |item: &YamlNode| keys.iter().any(|key| item.find(key).is_some());
    list.items().iter().any(|item| is_descriptor(item) && item.find("entries").is_none())
}

/// Whether `descriptors` is a table with one list per domain, as in some charts.
fn has_lists_by_domain(node: &YamlNode) -> bool {
    node.find("domain").is_none() && node.find("descriptors").is_some_and(YamlNode::is_table)
}
