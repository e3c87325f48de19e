//! Extracts log events, with their targets and field names, from the `tracing` macro calls in the
//! source.
//!
//! An unrecognized form is an error, because skipping it would leave an event unchecked. This
//! includes spans, which Tollkeeper does not use.

use crate::modules::{Module, load_example};
use crate::tokens::{Token, split_commas};

use super::Event;

const LEVELS: [&str; 5] = ["trace", "debug", "info", "warn", "error"];

/// The macros that implement `logging::info!` and its siblings. [`Extractor::default_target`]
/// mirrors them, and the test against a real log checks that it does.
const WRAPPERS: [&str; 5] = ["log_debug", "log_info", "log_warn", "log_error", "log_event"];

/// Returns all events, or one line for each form that is not understood.
pub(super) fn events(modules: &[Module]) -> Result<Vec<Event>, String> {
    let (mut events, mut errors) = (Vec::new(), Vec::new());
    for module in modules {
        let mut extractor = Extractor { modules, module, events: &mut events, errors: &mut errors };
        extractor.scan(&module.tokens, false);
    }
    if errors.is_empty() { Ok(events) } else { Err(errors.join("\n")) }
}

struct Extractor<'a> {
    modules: &'a [Module],
    module: &'a Module,
    events: &'a mut Vec<Event>,
    errors: &'a mut Vec<String>,
}

impl Extractor<'_> {
    fn scan(&mut self, tokens: &[Token], is_in_macro: bool) {
        for (index, token) in tokens.iter().enumerate() {
            let (before, after) = (&tokens[..index], &tokens[index + 1..]);
            if let Some(children) = token.children() {
                match before {
                    [.., keyword, _, name] if keyword.is("macro_rules") => {
                        if !WRAPPERS.iter().any(|wrapper| name.is(wrapper)) {
                            self.scan(children, true);
                        }
                    }
                    _ => self.scan(children, is_in_macro),
                }
                continue;
            }
            let result = match (token.word(), after) {
                (Some(name), [bang, arguments, ..]) if bang.is("!") && is_log_macro(name) => {
                    match is_in_macro {
                        true => Err("an event inside `macro_rules!` has no fixed target"),
                        false => self.parse_call(before, token, arguments),
                    }
                }
                (Some("tracing" | "logging"), _) => check_path(after),
                _ => Ok(()),
            };
            if let Err(problem) = result {
                self.errors.push(format!("{}: {problem}", self.module.location(token)));
            }
        }
    }

    fn parse_call(
        &mut self,
        before: &[Token],
        name: &Token,
        arguments: &Token,
    ) -> Result<(), &'static str> {
        let level = LEVELS.into_iter().find(|level| name.is(level));
        let level = level.ok_or("only the macros that are named after a level are supported")?;
        let mut target = self.default_target(before)?;
        let mut fields = Vec::new();
        let mut message = "";
        for argument in split_commas(arguments.children().unwrap_or_default()) {
            match argument {
                [key, colon, value @ ..] if key.is("target") && colon.is(":") => {
                    target = resolve_text(self.modules, self.module, value)
                        .ok_or("the target must be a literal, or a constant of this crate")?
                        .to_owned();
                }
                // The remaining arguments belong to the format string.
                [literal] if literal.text().is_some() => {
                    message = literal.text().unwrap();
                    break;
                }
                _ => fields.push(field_name(argument).ok_or("cannot tell the name of a field")?),
            }
        }
        fields.sort();
        self.events.push(Event {
            target,
            level: level.to_uppercase(),
            fields,
            message: message.replace("\\\n", "").split_whitespace().collect::<Vec<_>>().join(" "),
            location: self.module.location(name),
        });
        Ok(())
    }

    fn default_target(&self, before: &[Token]) -> Result<String, &'static str> {
        match before {
            [.., path, colons] if path.is("tracing") && colons.is("::") => {
                Ok(self.module.path.clone())
            }
            [.., path, colons] if path.is("logging") && colons.is("::") => {
                Ok(self.module.path.replacen("tollkeeper_", "tollkeeper::", 1))
            }
            _ => Err("call the macro with its module, as in `logging::warn!`"),
        }
    }
}

fn is_log_macro(name: &str) -> bool {
    LEVELS.contains(&name)
        || WRAPPERS.contains(&name)
        || ["event", "span"].contains(&name)
        || name.strip_suffix("_span").is_some_and(|level| LEVELS.contains(&level))
}

/// Rejects the uses of `tracing` and `logging` that could hide an event from the extractor.
fn check_path(after: &[Token]) -> Result<(), &'static str> {
    let hides_events = |token: &Token| {
        token.word().is_some_and(is_log_macro)
            || ["as", "*", "instrument", "Instrument", "Span"].iter().any(|word| token.is(word))
    };
    let is_hidden = match after {
        [keyword, ..] if keyword.is("as") => true,
        [colons, _, bang, ..] if colons.is("::") && bang.is("!") => false,
        [colons, next, ..] if colons.is("::") => {
            hides_events(next) || next.children().unwrap_or_default().iter().any(hides_events)
        }
        _ => false,
    };
    if is_hidden {
        Err("spans, and imported or renamed log macros are not supported")
    } else {
        Ok(())
    }
}

/// Returns the name of `a`, `%a`, `?a.b`, `a.b = value` or `"a" = value`.
fn field_name(argument: &[Token]) -> Option<String> {
    let name = match argument.split(|token| token.is("=")).next()? {
        [literal] if literal.text().is_some() => return literal.text().map(str::to_owned),
        [sigil, name @ ..] if sigil.is("%") || sigil.is("?") => name,
        name => name,
    };
    let parts = name.split(|token| token.is(".")).map(|part| match part {
        [word] => word.word(),
        _ => None,
    });
    Some(parts.collect::<Option<Vec<_>>>()?.join("."))
}

/// Evaluates a string literal, or a path to a constant of the same crate.
fn resolve_text(modules: &[Module], module: &Module, expression: &[Token]) -> Option<&'static str> {
    if let [literal] = expression
        && let Some(text) = literal.text()
    {
        return Some(text);
    }
    let path = expression.iter().filter(|token| !token.is("::")).map(Token::word);
    resolve_path(modules, module, &path.collect::<Option<Vec<_>>>()?)
}

fn resolve_path(modules: &[Module], module: &Module, path: &[&str]) -> Option<&'static str> {
    let (first, rest) = path.split_first()?;
    let next = match *first {
        "crate" => module.crate_name().to_owned(),
        "self" => module.path.clone(),
        "super" => module.path.rsplit_once("::")?.0.to_owned(),
        child => format!("{}::{child}", module.path),
    };
    let mut parents = modules.iter().filter(|other| !rest.is_empty() && other.path == next);
    if let Some(text) = parents.find_map(|parent| resolve_path(modules, parent, rest)) {
        return Some(text);
    }
    for (index, token) in module.tokens.iter().enumerate() {
        let item = || module.tokens[index + 1..].split(|token| token.is(";")).next().unwrap();
        if token.is("const") && item()[0].is(first) {
            return resolve_text(modules, module, item().split(|token| token.is("=")).nth(1)?);
        }
        if token.is("use")
            && let Some(imported) = imported_path(item(), first).filter(|path| path[0] != *first)
        {
            return resolve_path(modules, module, &[&imported, rest].concat());
        }
    }
    None
}

/// Returns the path that a `use` tree imports as `name`.
fn imported_path(tree: &[Token], name: &str) -> Option<Vec<&'static str>> {
    let mut path: Vec<_> =
        tree.iter().take_while(|token| !token.is("as")).filter_map(Token::word).collect();
    let last = tree.last()?;
    match last.children() {
        Some(list) => path.extend(split_commas(list).find_map(|tree| imported_path(tree, name))?),
        None if last.is(name) => {}
        None => return None,
    }
    Some(path)
}

fn example(source: &str) -> Result<Vec<String>, String> {
    let events = events(&load_example("tollkeeper_node", &[("lib.rs", source)]))?;
    Ok(events.iter().map(Event::to_string).collect())
}

#[test]
fn fields_have_the_names_that_tracing_gives_them() {
    let source = r#"fn f() {
        // logging::warn!(comment, "not an event");
        logging::warn!(%error, ?a.b, seat, r#type, old = new == 1, "c d" = %f(1, 2), "m {x} \
                       {}", y, x = 1);
    }"#;
    let expected = "tollkeeper::node | WARN | a.b,c d,error,old,seat,type | m {x} {}";
    assert_eq!(example(source).unwrap(), [expected]);
}

#[test]
fn targets_come_from_modules_literals_and_constants() {
    let source = r#"
        const TARGET: &str = "root";
        mod a {
            use super::{b::{self, OTHER as IMPORTED}};
            const TARGET: &str = "own";
            fn f() {
                logging::info!("");
                tracing::info!("");
                logging::info!(target: "literal", "");
                logging::info!(target: TARGET, "");
                logging::info!(target: crate::TARGET, "");
                logging::info!(target: IMPORTED, "");
            }
        }
        mod b { pub const OTHER: &str = "sibling"; }"#;
    let events = example(source).unwrap();
    let targets: Vec<_> = events.iter().map(|event| event.split(' ').next().unwrap()).collect();
    let expected =
        ["tollkeeper::node::a", "tollkeeper_node::a", "literal", "own", "root", "sibling"];
    assert_eq!(targets, expected);
}

#[test]
fn unknown_forms_are_errors() {
    for source in [
        r#"warn!("m");"#,
        r#"log::warn!("m");"#,
        r#"tollkeeper_platform::log_warn!("m");"#,
        r#"tracing::event!(Level::WARN, "m");"#,
        r#"tracing::info_span!("s", a);"#,
        r#"#[tracing::instrument] fn f() {}"#,
        r#"use tracing::{Level, warn as w};"#,
        r#"use tracing as logging;"#,
        r#"macro_rules! m { () => { logging::warn!("m") } }"#,
        r#"logging::warn!(target: UNKNOWN, "m");"#,
        r#"logging::warn!(target: f(), "m");"#,
        r#"logging::warn!(parent: None, "m");"#,
        r#"logging::warn!({ NAME } = 1, "m");"#,
        r#"logging::warn!(concat!("m", "n"));"#,
    ] {
        assert!(example(source).is_err_and(|error| error.starts_with("lib.rs:1: ")), "{source}");
    }
}
