//! Checks `envoy` of an API against its limits and rules.

use std::collections::BTreeSet;

use crate::runtime::matcher::Matcher;
use crate::runtime::rules::RuleScope;
use crate::text::code::ErrorCode;
use crate::text::error::did_you_mean;
use crate::text::words::DescriptorKeys;

use super::Compiler;

impl Compiler<'_> {
    pub(super) fn check_envoy(&mut self) {
        let Some(span) = self.text.envoy.span else { return };
        self.check_replaces();
        // Plain keys give a request no route or tier, so a limit that needs one would never apply.
        if self.text.envoy.keys == DescriptorKeys::Plain && self.reads_special_keys() {
            let message = "with plain keys, a descriptor has no route, method, path or tier";
            let help = "the keys `method`, `path` and `tier` are the attributes `method_`, `path_` \
                        and `tier_`";
            self.errors.push_with_help(ErrorCode::Misplaced, span, message, help);
        }
    }

    fn reads_special_keys(&self) -> bool {
        let mut rules = self.rule_scopes.iter().flat_map(RuleScope::matchers);
        let reads_route =
            |matcher: &Matcher| matcher.reads_path() || matcher.all_sets().next().is_some();
        !self.tiers.list.is_empty()
            || rules.any(reads_route)
            || self.limits.iter().any(|compiled| !compiled.needs.is_empty())
    }

    fn check_replaces(&mut self) {
        let text = self.text;
        let limits = text.limits.iter().map(|limit| &limit.name);
        let codes = text.rules.iter().filter_map(|rule| rule.code.as_ref());
        let known: BTreeSet<&str> = limits.chain(codes).map(|name| name.value.as_str()).collect();

        for (name, replaced) in &text.envoy.replaces {
            if let Some(itself) = replaced.iter().find(|other| other.value == name.value) {
                let message = format!("`{}` cannot replace itself", name.value);
                self.errors.push(ErrorCode::Misplaced, itself.span, message);
            }
            for name in replaced.iter().chain([name]) {
                // The limit may be one that could not be read.
                if known.contains(&*name.value) || text.incomplete || self.errors.is_full() {
                    continue;
                }

                let help = did_you_mean(&name.value, known.iter().copied())
                    .unwrap_or_else(|| "name a limit, or the code of a rule".to_owned());
                let message = format!("unknown limit `{}`", name.value);
                self.errors.push_with_help(ErrorCode::UnknownLimit, name.span, message, help);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::diff;
    use crate::testing::{compile_text, errors_of};

    fn api(settings: &str) -> String {
        format!(
            "schema = 1\n[api.envoy]\nlimit.a.fixed = '1/s'\nlimit.b.fixed = '2/s'\n{settings}\n"
        )
    }

    #[test]
    fn settings_that_could_never_work_are_errors() {
        for (settings, expected) in [
            ("envoy.keys = 'raw'", "unknown value `raw`"),
            ("envoy.first = true", "unknown key `first`"),
            ("envoy.replaces.a = ['c']", "unknown limit `c`"),
            ("envoy.replaces.c = 'a'", "unknown limit `c`"),
            ("envoy.replaces.a = 'a'", "`a` cannot replace itself"),
            ("envoy.keys = 'plain'\ndeny.when = '/a'", "with plain keys"),
            ("envoy.keys = 'plain'\ntiers = ['free']", "with plain keys"),
            ("envoy.keys = 'plain'\nlimit.c = { per = ['path'], level = 1 }", "with plain keys"),
        ] {
            let found = errors_of(&api(settings));
            assert!(found.len() == 1 && found[0].starts_with(expected), "{settings}: {found:?}");
        }
    }

    #[test]
    fn show_and_diff_have_the_settings() {
        let settings = "envoy = { keys = 'plain', descriptors = 'first', replaces.a = 'b' }";
        let (old, new) = (compile_text(&api("")), compile_text(&api(settings)));
        assert_eq!((old.language(), new.language()), (1, 4));
        let shown = "api envoy\n  envoy.keys         plain\n  envoy.descriptors  first\n  \
                     envoy.replaces     a over b\n";
        assert!(new.show().starts_with(shown), "{}", new.show());
        assert_eq!(
            diff(&old, &new).iter().map(ToString::to_string).collect::<Vec<_>>(),
            ["envoy: ~ api: envoy.keys special → plain · envoy.descriptors all → first · \
              envoy.replaces none → a over b"]
        );
    }

    #[test]
    fn a_test_of_plain_keys_needs_no_route() {
        let policy = compile_text(
            "schema = 1\n[api.a]\nenvoy.keys = 'plain'\n\
             limit.l = { on = { ip = '10.0.0.0/8' }, per = ['path_'], level = 1 }\n\
             [[test]]\napi = 'a'\nsteps = [\n\
             { send = 'ip=10.0.0.1 path_=/a', times = 2, expect = 'allow' },\n\
             { send = 'ip=10.0.0.0/8 path_=/a', expect = 'allow' },\n\
             { send = 'ip=10.0.0.0/8 path_=/a/', expect = 'allow' },\n\
             { send = 'GET / ip=10.0.0.0/8 path_=/a', expect = 'deny l' },\n]\n",
        );
        let report = policy.run_tests();
        assert!(report.tests.len() == 1 && report.failed() == 0, "{report:?}");
    }
}
