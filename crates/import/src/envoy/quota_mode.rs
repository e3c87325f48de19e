//! Checks whether rules with `quota_mode` keep their meaning as ordinary limits.
//!
//! `envoyproxy/ratelimit` groups a call's quotas by backend and model, and a quota that names
//! neither forms its own group. The call is allowed as long as one group has units left in all of
//! its quotas. In a policy, any limit can deny a call. The two agree if each call has only one
//! group, so this module looks for pairs of rules that break this condition.

use std::collections::HashSet;

use crate::Diagnostic;

use super::rule::{ImportedRate, Level, Rule};

/// The descriptor keys whose values identify a quota group.
const GROUP_KEYS: [&str; 2] = ["backend_name", "model_name_override"];

/// Keys whose values are set by Envoy's configuration. One call often sends several values for such
/// a key.
const LABEL_KEYS: [&str; 5] =
    ["generic_key", "header_match", "query_match", "masked_remote_address", "remote_address_match"];

const ONE_GROUP: &str = "rules with `quota_mode` become ordinary limits, which make the same \
                         decisions unless a call sends one key with several values";

const SEVERAL_MODELS: &str = "`quota_mode` does not fail over here: a call that names several \
    backends or models is denied once one of them has used its quota; give each its own route";

/// Whether one call can match two quotas in different groups.
enum Overlap {
    /// Impossible if the call has one value per key, or without effect on the decision.
    Harmless,
    /// Possible only if the call's route has several backends or models.
    OnFailover,
    /// Nothing in the rules prevents the overlap.
    Possible,
}

/// Returns a diagnostic about `quota_mode`, or `None` if no rule with a rate uses it.
///
/// Fails if an ordinary call can match two quotas and should be allowed while either has units
/// left.
pub(super) fn check(rules: &[Rule]) -> Result<Option<Diagnostic>, Diagnostic> {
    let quotas: Vec<&Rule> = rules
        .iter()
        .filter(|rule| rule.quota_mode && !matches!(rule.rate, ImportedRate::Unlimited))
        .collect();

    let mut failover_line = None;
    for (index, later) in quotas.iter().enumerate() {
        for earlier in &quotas[..index] {
            match overlap(earlier, later) {
                Overlap::Harmless => {}
                Overlap::OnFailover => failover_line = failover_line.or(Some(later.line)),
                Overlap::Possible => return Err(overlap_error(earlier, later)),
            }
        }
    }

    Ok(match failover_line {
        Some(line) => Some(Diagnostic::warning(line, SEVERAL_MODELS)),
        None => quotas.first().map(|rule| Diagnostic::info(rule.line, ONE_GROUP)),
    })
}

fn overlap(first: &Rule, second: &Rule) -> Overlap {
    if (first.shadow && second.shadow) || replaces(first, second) || replaces(second, first) {
        return Overlap::Harmless;
    }

    let pairs = first.levels.iter().zip(&second.levels);
    let shared = pairs.take_while(|(a, b)| a.key == b.key && a.position == b.position).count();
    let has_group = |levels: &[Level]| levels.iter().any(is_group_key);
    let first_rest = &first.levels[shared..];
    let second_rest = &second.levels[shared..];
    if has_group(&first.levels[..shared]) && !has_group(first_rest) && !has_group(second_rest) {
        return Overlap::Harmless;
    }

    // Rules that diverge at two values of the same key normally match different requests.
    match (first_rest.first(), second_rest.first()) {
        (Some(a), Some(b)) if a.key == b.key && is_group_key(a) => Overlap::OnFailover,
        (Some(a), Some(b)) if a.key == b.key && !LABEL_KEYS.contains(&a.key.as_str()) => {
            Overlap::Harmless
        }
        _ => Overlap::Possible,
    }
}

fn is_group_key(level: &Level) -> bool {
    GROUP_KEYS.contains(&level.key.as_str())
}

fn replaces(rule: &Rule, other: &Rule) -> bool {
    rule.replaces.iter().any(|replaced| other.name.as_ref() == Some(&replaced.name))
}

fn overlap_error(earlier: &Rule, later: &Rule) -> Diagnostic {
    let mut used_names = HashSet::new();
    let first = earlier.unique_name(&used_names);
    used_names.insert(first.clone());
    let second = later.unique_name(&used_names);

    let text = format!(
        "`quota_mode` allows a call while `{first}` or `{second}` has quota left, but here each \
         limit can deny it; if no call matches both, remove `quota_mode`; if they count the same \
         calls, keep only the larger; or else send their keys in one descriptor, and write a chain \
         with `otherwise = \"{second}\"` on `{first}`, whose quotas add up \
         (docs/guides/envoy-migration.md#quota-mode)"
    );
    Diagnostic::warning(later.line, text)
}
