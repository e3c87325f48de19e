//! Converts one domain of `envoyproxy/ratelimit` into one API of a policy.
//!
//! A domain is a tree of entries, some of which have a `rate_limit` and so form a rule. A rule
//! matches descriptors that have exactly its keys, in order. At each level of the tree only the
//! best entry applies: an exact value, or else the first matching pattern in the file, or else the
//! entry without a value.
//!
//! A policy has no such precedence, so the importer flattens the tree. Each limit matches the list
//! of keys through the attribute `descriptor`, and uses `except` to exclude what a better entry
//! matches. The API sets `envoy.keys = "plain"`, so that no key or value has a special meaning.

mod fields;
mod policy_text;
mod quota_mode;
mod rule;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use tollkeeper_engine::cold_sort::ColdSort;
use tollkeeper_policy::envoy_names::{PlainNames, attribute_name, entry_name};
use tollkeeper_policy::maxima::{HANDLE_LIMITS_MAX, RULES_MAX, SLOTS_MAX};
use tollkeeper_policy::{is_never_address, network_help};

use super::yaml::{YamlNode, YamlValue};
use super::{Diagnostic, Imported};

use fields::{Fields, read_flag, read_text};
use rule::{ImportedRate, Level, Matcher, ReplacedRule, Rule};

/// The maximum number of attributes named after descriptor keys. `method`, `path` and `descriptor`
/// use the other three slots.
const KEY_NAMES_MAX: usize = SLOTS_MAX - 3;

/// The domain of Envoy AI Gateway's `QuotaPolicy`, which always sends costs after the response.
const AI_GATEWAY_DOMAIN: &str = "ai-gateway-quota";

/// The treatment of a cost that exceeds the remaining quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OverrunMode {
    /// The request is denied, and nothing is charged.
    Deny,
    /// A request is allowed while one unit is left, and its whole cost is charged, even into debt.
    /// Suits gateways that send the cost after the response.
    Retroactive,
}

/// Converts a normalized rule set into the tables of one API, named after the domain. Stops at the
/// first error.
pub(super) fn import_domain(root: &YamlNode, overrun: OverrunMode) -> Result<Imported, Diagnostic> {
    let mut import = Importer { rules: Vec::new(), diagnostics: Vec::new() };
    let mut root = Fields::from_node(root, "the file")?;
    let domain = match root.remove("domain") {
        Some(node) => read_text(node, "domain")?,
        None => return Err(Diagnostic::warning(root.line, "`domain` is missing")),
    };

    if let Some(descriptors) = root.remove("descriptors") {
        import.read_descriptors(descriptors, &[])?;
    }

    // The name of the xDS resource does not affect requests.
    root.remove("name");
    for key in root.remaining_keys() {
        import.warn_unknown_key(key);
    }

    import.report_unknown_replaced();
    import.cap_attribute_count();
    import.diagnostics.extend(quota_mode::check(&import.rules)?);

    let overrun = if domain == AI_GATEWAY_DOMAIN { OverrunMode::Retroactive } else { overrun };
    let has_counters =
        import.rules.iter().any(|rule| matches!(rule.rate, ImportedRate::Fixed { units: 1.., .. }));
    let drops_costs = has_counters && overrun == OverrunMode::Deny;
    let policy = policy_text::write(&import.rules, &domain, overrun)?;
    import.diagnostics.cold_sort_by_key(|diagnostic| diagnostic.line);
    Ok(Imported { policy, diagnostics: import.diagnostics, drops_costs })
}

struct Importer {
    rules: Vec<Rule>,
    diagnostics: Vec<Diagnostic>,
}

/// The flags that apply to a rule but are written beside its `rate_limit`.
#[derive(Clone, Copy)]
struct RuleModes {
    shadow: bool,
    quota_mode: bool,
}

impl Importer {
    fn warn(&mut self, line: usize, text: impl Into<String>) {
        self.diagnostics.push(Diagnostic::warning(line, text));
    }

    fn warn_unknown_key(&mut self, key: &YamlNode) {
        let text =
            format!("`{}` is ignored: policies have no equivalent", describe_value(&key.value));
        self.warn(key.line, text);
    }

    /// Warns about a value that is a network. `envoyproxy/ratelimit` also compares such a value as
    /// a string, so the rule is imported unchanged.
    ///
    /// Only `remote_address` is known to be an address. A custom key may be a constant, for which
    /// the rule works, so such a key gets a note.
    fn warn_network(&mut self, line: usize, level: &Level) {
        if let Matcher::Value(value) = level.matcher()
            && !is_never_address(&level.key)
            && let Some(help) = network_help(&attribute_name(&level.key, 0), value)
        {
            let problem = format!(
                "`{value}` is a network, but values are compared as strings, so no address matches"
            );
            let remedy = format!("wherever the policy has this value, {help}");
            self.diagnostics.push(if level.key == "remote_address" {
                Diagnostic::warning(line, format!("{problem}; {remedy}"))
            } else {
                let key = &level.key;
                Diagnostic::info(line, format!("{problem}; if `{key}` is an address, {remedy}"))
            });
        }
    }

    /// Reads a list of sibling entries and their descendants. `ancestors` holds their ancestors.
    fn read_descriptors(&mut self, list: &YamlNode, ancestors: &[Level]) -> Result<(), Diagnostic> {
        let YamlValue::List(list) = &list.value else {
            return Err(Diagnostic::warning(list.line, "`descriptors` is not a list"));
        };

        // What an entry matches depends on its siblings, so collect all the matchers first.
        let mut sibling_matchers = Vec::new();
        let mut known = HashSet::new();
        let mut by_key = HashMap::<String, Vec<Matcher>>::new();
        for node in list {
            let mut fields = Fields::from_node(node, "a descriptor")?;
            let key = match fields.remove("key") {
                Some(node) => read_text(node, "key")?,
                None => return Err(Diagnostic::warning(node.line, "a descriptor without `key`")),
            };
            let value = fields.remove("value").map(|node| read_text(node, "value")).transpose()?;
            let matcher = match value.filter(|value| !value.is_empty()) {
                None => Matcher::Any,
                Some(value) if value.contains('*') => Matcher::Pattern(value),
                Some(value) => Matcher::Value(value),
            };

            if !known.insert((key.clone(), matcher.clone())) {
                return Err(Diagnostic::warning(
                    node.line,
                    format!("key `{key}` appears twice with the same value"),
                ));
            }
            let matchers_for_key = by_key.entry(key.clone()).or_default();
            sibling_matchers.push((node.line, key, matchers_for_key.len(), fields));
            matchers_for_key.push(matcher);
        }

        let by_key: HashMap<String, Arc<[Matcher]>> = by_key
            .into_iter()
            .map(|(key, sibling_matchers)| (key, sibling_matchers.into()))
            .collect();
        for (line, key, position, fields) in sibling_matchers {
            let sibling_matchers = Arc::clone(&by_key[&key]);
            let level = Level { key, sibling_matchers, position, shares_counter: false };
            self.read_descriptor(line, ancestors, level, fields)?;
        }
        Ok(())
    }

    fn read_descriptor(
        &mut self,
        line: usize,
        ancestors: &[Level],
        mut level: Level,
        mut fields: Fields<'_>,
    ) -> Result<(), Diagnostic> {
        self.warn_network(line, &level);
        let shadow = read_flag(&mut fields, "shadow_mode")?;
        let quota_mode = read_flag(&mut fields, "quota_mode")?;
        level.shares_counter = read_flag(&mut fields, "share_threshold")?;
        if level.shares_counter && !matches!(level.matcher(), Matcher::Pattern(_)) {
            self.warn(line, "`share_threshold` is ignored: it applies only to values with `*`");
        }

        for name in ["detailed_metric", "value_to_metric"] {
            if read_flag(&mut fields, name)? {
                let reason = "metrics are per limit, and do not include request values";
                self.warn(line, format!("`{name}` is ignored: {reason}"));
            }
        }

        let mut rate = fields.remove("rate_limit");
        // Normalization has removed a real null. Earlier releases accepted the string, so it is not
        // an error.
        if let Some(node) = rate.take_if(|node| node.text() == Some("null")) {
            let text = "`rate_limit` is the string \"null\", so this descriptor gets no limit; \
                        write a table, or `null` without quotes";
            self.warn(node.line, text);
        }
        let nested = fields.remove("descriptors");
        for key in fields.remaining_keys() {
            self.warn_unknown_key(key);
        }

        let levels: Vec<Level> = ancestors.iter().cloned().chain([level]).collect();
        if let Some(rate) = rate {
            self.read_rule(rate, &levels, RuleModes { shadow, quota_mode })?;
        } else if shadow {
            self.diagnostics
                .push(Diagnostic::info(line, "`shadow_mode` without a rate has no effect"));
        }

        match nested {
            Some(nested) => self.read_descriptors(nested, &levels),
            None => Ok(()),
        }
    }

    fn read_rule(
        &mut self,
        node: &YamlNode,
        levels: &[Level],
        modes: RuleModes,
    ) -> Result<(), Diagnostic> {
        let RuleModes { shadow, quota_mode } = modes;
        let mut fields = Fields::from_node(node, "rate_limit")?;
        let name = fields.remove("name").map(|node| read_text(node, "name")).transpose()?;
        let name = name.filter(|name| !name.is_empty());
        let replaces = fields.remove("replaces").map(|list| read_replaces(list, name.as_deref()));
        let replaces = replaces.transpose()?.unwrap_or_default();

        let unlimited = read_flag(&mut fields, "unlimited")?;
        let unit = fields.remove("unit").map(|node| Ok((node.line, read_text(node, "unit")?)));
        let unit: Option<(usize, String)> = unit.transpose()?;
        let count = fields.remove("requests_per_unit");
        for key in fields.remaining_keys() {
            self.warn_unknown_key(key);
        }

        let rate = if unlimited {
            ImportedRate::Unlimited
        } else {
            let Some((line, unit)) = unit else {
                return Err(Diagnostic::warning(node.line, "`rate_limit` without `unit`"));
            };
            let Some(window) = window_for_unit(&unit) else {
                let allowed = "second, minute, hour, day, week, month, year";
                return Err(Diagnostic::warning(
                    line,
                    format!("unit must be one of {allowed}, but is `{unit}`"),
                ));
            };
            let count = match count {
                None => 0,
                Some(node) => read_requests_per_unit(node)?,
            };
            ImportedRate::Fixed { units: count, window }
        };

        let rate = match rate {
            ImportedRate::Fixed { units: 0, .. } if shadow => {
                let text = "a rate of 0 in shadow mode allows every request, so it is imported as \
                            unlimited";
                self.diagnostics.push(Diagnostic::info(node.line, text));
                ImportedRate::Unlimited
            }
            rate => rate,
        };
        self.check_rule_count(&rate, node.line)?;

        let keys: Vec<&str> = levels.iter().map(|level| &*level.key).collect();
        let names = PlainNames::from_keys(&keys);
        let attributes = (0..keys.len()).map(|position| names.name_of(position)).collect();
        self.rules.push(Rule {
            line: node.line,
            levels: levels.to_vec(),
            attributes,
            name,
            replaces,
            rate,
            shadow,
            quota_mode,
        });
        Ok(())
    }

    /// Fails if the API has no capacity for another rule with this `rate`.
    fn check_rule_count(&self, rate: &ImportedRate, line: usize) -> Result<(), Diagnostic> {
        let same_kind_count =
            self.rules.iter().filter(|rule| rule.rate.denies_all() == rate.denies_all()).count();
        let too_many = match rate.denies_all() {
            true if same_kind_count >= RULES_MAX => format!(
                "more than {RULES_MAX} rules with a rate of 0, which is the maximum for an API's \
                 `deny` list; one `deny` rule can match many values: `when = {{ user = [\"a\", \
                 \"b\"] }}`"
            ),
            false if same_kind_count >= HANDLE_LIMITS_MAX => format!(
                "more than {HANDLE_LIMITS_MAX} rules with a rate, which is the maximum number of \
                 limits per API; where only a value differs, write one limit with a table: \
                 `fixed.attr.user = {{ a = \"5/s\", b = \"9/s\", \"*\" = \"1/s\" }}`"
            ),
            _ => return Ok(()),
        };
        Err(Diagnostic::warning(line, too_many))
    }

    /// Reports names in `replaces` that belong to no rule. `envoyproxy/ratelimit` ignores such
    /// names too.
    fn report_unknown_replaced(&mut self) {
        let known: HashSet<&str> =
            self.rules.iter().filter_map(|rule| rule.name.as_deref()).collect();
        for ReplacedRule { line, name } in self.rules.iter().flat_map(|rule| &rule.replaces) {
            if !known.contains(&**name) {
                let text = format!("`replaces` is ignored: no rule is named `{name}`");
                self.diagnostics.push(Diagnostic::info(*line, text));
            }
        }
    }

    /// Names the attributes by position (`entry_1`, `entry_2`, ...) if there are too many distinct
    /// keys, as happens when a gateway generates a key for each route.
    fn cap_attribute_count(&mut self) {
        let all: HashSet<&String> = self.rules.iter().flat_map(|rule| &rule.attributes).collect();
        if all.len() > KEY_NAMES_MAX {
            for rule in &mut self.rules {
                rule.attributes = (0..rule.levels.len()).map(entry_name).collect();
            }
        }
    }
}

fn read_replaces(list: &YamlNode, own_name: Option<&str>) -> Result<Vec<ReplacedRule>, Diagnostic> {
    let YamlValue::List(nodes) = &list.value else {
        return Err(Diagnostic::warning(list.line, "`replaces` is not a list"));
    };

    let mut names = Vec::new();
    for node in nodes {
        let mut fields = Fields::from_node(node, "an entry of `replaces`")?;
        let name = match fields.remove("name") {
            Some(name) => read_text(name, "name")?,
            None => {
                return Err(Diagnostic::warning(
                    node.line,
                    "an entry of `replaces` without `name`",
                ));
            }
        };
        if own_name == Some(&*name) {
            return Err(Diagnostic::warning(node.line, format!("`{name}` cannot replace itself")));
        }
        names.push(ReplacedRule { line: list.line, name });
    }
    Ok(names)
}

fn read_requests_per_unit(node: &YamlNode) -> Result<u64, Diagnostic> {
    let found = read_text(node, "requests_per_unit")?;
    found.parse::<u32>().map(u64::from).map_err(|_| {
        let allowed = format!("from 0 to {}", u32::MAX);
        Diagnostic::warning(
            node.line,
            format!("requests_per_unit must be {allowed}, but is `{found}`"),
        )
    })
}

/// Returns the policy language's spelling of `unit`.
fn window_for_unit(unit: &str) -> Option<&'static str> {
    Some(match unit.to_ascii_lowercase().as_str() {
        "second" => "s",
        "minute" => "min",
        "hour" => "hour",
        "day" => "day",
        "week" => "week",
        // Envoy's months and years are 30 and 365 days long, aligned to the Unix epoch.
        "month" => "30day",
        "year" => "365day",
        _ => return None,
    })
}

fn describe_value(value: &YamlValue) -> String {
    match value {
        YamlValue::Text(text) => text.chars().take(64).collect(),
        YamlValue::List(_) | YamlValue::Table(_) => "…".to_owned(),
    }
}

#[cfg(test)]
mod tests;
