//! Imports the rules of envoyproxy/ratelimit: a tree of descriptors, some of which have a rate.
//!
//! There, a rule is for descriptors that have exactly its keys, in this order. At each level the
//! best entry counts: one with the same value, then the first one in the file whose pattern fits,
//! then one without a value. Here, the attribute `descriptor` has the keys, and `except` leaves out
//! what better entries match. The API has plain keys, so no key or value means anything else.

mod fields;
mod policy_text;
mod quota_mode;
mod rule;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use tollkeeper_engine::cold_sort::ColdSort;
use tollkeeper_policy::envoy_names::{PlainNames, entry_name};
use tollkeeper_policy::maxima::{HANDLE_LIMITS_MAX, RULES_MAX, SLOTS_MAX};

use super::yaml::{YamlNode, YamlValue};
use super::{Imported, Note};

use fields::{Fields, flag, text_of};
use rule::{ImportedRate, Level, Matcher, ReplacedRule, Rule};

/// The most attributes for keys. An API also has `method`, `path` and `descriptor`.
const KEY_NAMES_MAX: usize = SLOTS_MAX - 3;

/// The domain of Envoy AI Gateway's `QuotaPolicy`. Its costs always come after the response.
const AI_GATEWAY_DOMAIN: &str = "ai-gateway-quota";

/// What the imported limits do with a cost that does not fit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Overrun {
    /// They deny it and charge nothing.
    Deny,
    /// They charge it as past use, even into debt. This is for gateways that send the cost after
    /// the response.
    PastUse,
}

/// Imports the checked rules of one domain as the tables of one API, which has the domain's name.
///
/// # Errors
/// The first line that is wrong.
pub(super) fn import_domain(root: &YamlNode, overrun: Overrun) -> Result<Imported, Note> {
    let mut import = Import { rules: Vec::new(), notes: Vec::new() };
    let mut root = Fields::of(root, "the file")?;
    let domain = match root.take("domain") {
        Some(node) => text_of(node, "domain")?,
        None => return Err(Note::warning(root.line, "`domain` is missing")),
    };

    if let Some(descriptors) = root.take("descriptors") {
        import.read_descriptors(descriptors, &[])?;
    }

    // The name of the xDS resource means nothing for requests.
    root.take("name");
    for key in root.rest() {
        import.leave_out(key);
    }

    import.note_unknown_replaced();
    import.fit_attributes();
    import.notes.extend(quota_mode::check(&import.rules)?);

    let overrun = if domain == AI_GATEWAY_DOMAIN { Overrun::PastUse } else { overrun };
    let has_counters =
        import.rules.iter().any(|rule| matches!(rule.rate, ImportedRate::Fixed { units: 1.., .. }));
    let drops_costs = has_counters && overrun == Overrun::Deny;
    let policy = policy_text::write(&import.rules, &domain, overrun)?;
    import.notes.cold_sort_by_key(|note| note.line);
    Ok(Imported { policy, notes: import.notes, drops_costs })
}

struct Import {
    rules: Vec<Rule>,
    notes: Vec<Note>,
}

/// The flags beside a rate.
#[derive(Clone, Copy)]
struct RuleModes {
    shadow: bool,
    quota_mode: bool,
}

impl Import {
    fn note(&mut self, line: usize, text: impl Into<String>) {
        self.notes.push(Note::warning(line, text));
    }

    /// Notes a key that this importer does not know.
    fn leave_out(&mut self, key: &YamlNode) {
        let text = format!("`{}` is left out: policies have nothing like it", shown(&key.value));
        self.note(key.line, text);
    }

    /// Reads one list, and all lists below it. An entry must know the others with its key, so these
    /// are collected first.
    fn read_descriptors(&mut self, list: &YamlNode, above: &[Level]) -> Result<(), Note> {
        let YamlValue::List(list) = &list.value else {
            return Err(Note::warning(list.line, "`descriptors` is not a list"));
        };

        let mut entries = Vec::new();
        let mut known = HashSet::new();
        let mut by_key = HashMap::<String, Vec<Matcher>>::new();
        for node in list {
            let mut fields = Fields::of(node, "a descriptor")?;
            let key = match fields.take("key") {
                Some(node) => text_of(node, "key")?,
                None => return Err(Note::warning(node.line, "a descriptor without `key`")),
            };
            let value = fields.take("value").map(|node| text_of(node, "value")).transpose()?;
            let matcher = match value.filter(|value| !value.is_empty()) {
                None => Matcher::Any,
                Some(value) if value.contains('*') => Matcher::Pattern(value),
                Some(value) => Matcher::Value(value),
            };

            if !known.insert((key.clone(), matcher.clone())) {
                return Err(Note::warning(
                    node.line,
                    format!("key `{key}` comes twice with one value"),
                ));
            }
            let beside = by_key.entry(key.clone()).or_default();
            entries.push((node.line, key, beside.len(), fields));
            beside.push(matcher);
        }

        let by_key: HashMap<String, Arc<[Matcher]>> =
            by_key.into_iter().map(|(key, entries)| (key, entries.into())).collect();
        for (line, key, position, fields) in entries {
            let entries = Arc::clone(&by_key[&key]);
            let level = Level { key, entries, position, has_one_counter: false };
            self.read_descriptor(line, above, level, fields)?;
        }
        Ok(())
    }

    fn read_descriptor(
        &mut self,
        line: usize,
        above: &[Level],
        mut level: Level,
        mut fields: Fields<'_>,
    ) -> Result<(), Note> {
        let shadow = flag(&mut fields, "shadow_mode")?;
        let quota_mode = flag(&mut fields, "quota_mode")?;
        level.has_one_counter = flag(&mut fields, "share_threshold")?;
        if level.has_one_counter && !matches!(level.matcher(), Matcher::Pattern(_)) {
            self.note(line, "`share_threshold` is left out: it is only for values with `*`");
        }

        for name in ["detailed_metric", "value_to_metric"] {
            if flag(&mut fields, name)? {
                let why = "metrics are by limit, and show no values of requests";
                self.note(line, format!("`{name}` is left out: {why}"));
            }
        }

        let is_null =
            |node: &YamlNode| matches!(&node.value, YamlValue::Text(text) if text == "null");
        let rate = fields.take("rate_limit").filter(|node| !is_null(node));
        let nested = fields.take("descriptors");
        for key in fields.rest() {
            self.leave_out(key);
        }

        let levels: Vec<Level> = above.iter().cloned().chain([level]).collect();
        if let Some(rate) = rate {
            self.read_rule(rate, &levels, RuleModes { shadow, quota_mode })?;
        } else if shadow {
            self.notes.push(Note::remark(line, "`shadow_mode` without a rate does nothing"));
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
    ) -> Result<(), Note> {
        let RuleModes { shadow, quota_mode } = modes;
        let mut fields = Fields::of(node, "rate_limit")?;
        let name = fields.take("name").map(|node| text_of(node, "name")).transpose()?;
        let name = name.filter(|name| !name.is_empty());
        let replaces = fields.take("replaces").map(|list| replaces(list, name.as_deref()));
        let replaces = replaces.transpose()?.unwrap_or_default();

        let unlimited = flag(&mut fields, "unlimited")?;
        let unit = fields.take("unit").map(|node| Ok((node.line, text_of(node, "unit")?)));
        let unit: Option<(usize, String)> = unit.transpose()?;
        let count = fields.take("requests_per_unit");
        for key in fields.rest() {
            self.leave_out(key);
        }

        let rate = if unlimited {
            ImportedRate::Unlimited
        } else {
            let Some((line, unit)) = unit else {
                return Err(Note::warning(node.line, "`rate_limit` without `unit`"));
            };
            let Some(window) = window(&unit) else {
                let allowed = "second, minute, hour, day, week, month, year";
                return Err(Note::warning(
                    line,
                    format!("unit must be one of {allowed}, but is `{unit}`"),
                ));
            };
            let count = match count {
                None => 0,
                Some(node) => requests_per_unit(node)?,
            };
            ImportedRate::Fixed { units: count, window }
        };

        let rate = match rate {
            ImportedRate::Fixed { units: 0, .. } if shadow => {
                let text =
                    "a rate of 0 in shadow mode lets everything pass, so it is unlimited here";
                self.notes.push(Note::remark(node.line, text));
                ImportedRate::Unlimited
            }
            rate => rate,
        };
        self.check_rule_count(&rate, node.line)?;

        let keys: Vec<&str> = levels.iter().map(|level| &*level.key).collect();
        let names = PlainNames::of(&keys);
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

    /// Fails if an API cannot have one more rule with such a rate.
    fn check_rule_count(&self, rate: &ImportedRate, line: usize) -> Result<(), Note> {
        let alike =
            self.rules.iter().filter(|rule| rule.rate.denies_all() == rate.denies_all()).count();
        let too_many = match rate.denies_all() {
            true if alike >= RULES_MAX => format!(
                "more than {RULES_MAX} rules with a rate of 0, but an API may have at most so many \
                 in `deny`; one of those can name many values: `when = {{ user = [\"a\", \"b\"] }}`"
            ),
            false if alike >= HANDLE_LIMITS_MAX => format!(
                "more than {HANDLE_LIMITS_MAX} rules with a rate, but an API may have at most so \
                 many limits; where only a value differs, write one limit with a table: \
                 `fixed.attr.user = {{ a = \"5/s\", b = \"9/s\", \"*\" = \"1/s\" }}`"
            ),
            _ => return Ok(()),
        };
        Err(Note::warning(line, too_many))
    }

    /// Notes the names in `replaces` that no rule has. Envoy ignores them, too.
    fn note_unknown_replaced(&mut self) {
        let known: HashSet<&str> =
            self.rules.iter().filter_map(|rule| rule.name.as_deref()).collect();
        for ReplacedRule { line, name } in self.rules.iter().flat_map(|rule| &rule.replaces) {
            if !known.contains(&**name) {
                let text = format!("`replaces` is left out: no rule is called `{name}`");
                self.notes.push(Note::remark(*line, text));
            }
        }
    }

    /// Names entries by their position if there are more keys than an API may have attributes.
    /// Gateways make up a key for each route.
    fn fit_attributes(&mut self) {
        let all: HashSet<&String> = self.rules.iter().flat_map(|rule| &rule.attributes).collect();
        if all.len() > KEY_NAMES_MAX {
            for rule in &mut self.rules {
                rule.attributes = (0..rule.levels.len()).map(entry_name).collect();
            }
        }
    }
}

/// Reads the names in `replaces`, each with its line.
fn replaces(list: &YamlNode, own_name: Option<&str>) -> Result<Vec<ReplacedRule>, Note> {
    let YamlValue::List(nodes) = &list.value else {
        return Err(Note::warning(list.line, "`replaces` is not a list"));
    };

    let mut names = Vec::new();
    for node in nodes {
        let mut fields = Fields::of(node, "an entry of `replaces`")?;
        let name = match fields.take("name") {
            Some(name) => text_of(name, "name")?,
            None => return Err(Note::warning(node.line, "an entry of `replaces` without `name`")),
        };
        if own_name == Some(&*name) {
            return Err(Note::warning(node.line, format!("`{name}` cannot replace itself")));
        }
        names.push(ReplacedRule { line: list.line, name });
    }
    Ok(names)
}

fn requests_per_unit(node: &YamlNode) -> Result<u64, Note> {
    let found = text_of(node, "requests_per_unit")?;
    found.parse::<u32>().map(u64::from).map_err(|_| {
        let allowed = format!("from 0 to {}", u32::MAX);
        Note::warning(node.line, format!("requests_per_unit must be {allowed}, but is `{found}`"))
    })
}

fn window(unit: &str) -> Option<&'static str> {
    Some(match unit.to_ascii_lowercase().as_str() {
        "second" => "s",
        "minute" => "min",
        "hour" => "hour",
        "day" => "day",
        "week" => "week",
        // Envoy counts 30 and 365 days, from the epoch.
        "month" => "30day",
        "year" => "365day",
        _ => return None,
    })
}

fn shown(value: &YamlValue) -> String {
    match value {
        YamlValue::Text(text) => text.chars().take(64).collect(),
        YamlValue::List(_) | YamlValue::Table(_) => "…".to_owned(),
    }
}

#[cfg(test)]
mod tests;
