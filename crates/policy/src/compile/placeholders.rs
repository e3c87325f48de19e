//! Resolves the placeholders in templates, such as `{binding.remaining}`.

use tollkeeper_engine::quota::Kind;

use crate::maxima::ATTRIBUTES_MAX;
use crate::runtime::template::{Placeholder, Quantity, ShownLimit};
use crate::text::error::{TextProblem, did_you_mean, suggest_or_list};
use crate::text::field::{Field, TimeFormat};
use crate::text::table_reader::is_name;

/// One window of a limit, as templates refer to it.
pub(crate) struct NamedLimit<'a> {
    pub(crate) name: &'a str,
    /// Empty if the limit's kind has no windows.
    pub(crate) window: &'a str,
    pub(crate) kind: Kind,
}

/// The names that an API's templates can use.
pub(crate) struct PlaceholderScope<'a> {
    pub(crate) limits: &'a [NamedLimit<'a>],
    /// The role of each entry of `headers.from`, or `None` for the entry without one. Indexed like
    /// `ReplyTemplates::sources`.
    pub(crate) roles: &'a [Option<&'a str>],
    /// The API's attributes. Resolving `{attr.NAME}` adds to the list.
    pub(crate) attributes: &'a mut Vec<String>,
    /// Whether a limit failed to parse. An unknown name may then be that limit's, and is not
    /// reported.
    pub(crate) incomplete: bool,
    /// The names for `{text.NAME}`. Empty while the texts are compiled, so texts cannot nest.
    pub(crate) texts: &'a [String],
    pub(crate) has_tiers: bool,
    /// Whether any limit is in a chain or is prepaid, so that `{payer}` has a meaning.
    pub(crate) has_chains: bool,
}

impl PlaceholderScope<'_> {
    pub(crate) fn has_limit(&self, name: &str) -> bool {
        self.limits.iter().any(|limit| limit.name == name)
    }
}

/// Resolves the text between a placeholder's braces.
pub(super) fn resolve(
    inner: &str,
    scope: &mut PlaceholderScope<'_>,
) -> Result<Placeholder, TextProblem> {
    if let Some(time_format) = inner.strip_prefix("retry_after_").and_then(TimeFormat::from_name) {
        return Ok(Placeholder::RetryAfter(time_format));
    }

    let parts: Vec<&str> = inner.split('.').collect();
    match parts.as_slice() {
        ["retry_after"] => Ok(Placeholder::RetryAfter(TimeFormat::Seconds)),
        ["binding", field] => Ok(Placeholder::Limit(ShownLimit::Binding, resolve_quantity(field)?)),
        ["from", field] if !scope.has_limit("from") => {
            Ok(Placeholder::Limit(resolve_from(None, scope)?, resolve_quantity(field)?))
        }
        ["from", role, field] if !scope.has_limit("from") => {
            Ok(Placeholder::Limit(resolve_from(Some(role), scope)?, resolve_quantity(field)?))
        }
        ["payer", ..] if !scope.has_limit("payer") && scope.has_chains => match parts[1..] {
            [] => Ok(Placeholder::Limit(ShownLimit::Payer, Quantity::Name)),
            _ => {
                Ok(Placeholder::Limit(ShownLimit::Payer, resolve_quantity(&parts[1..].join("."))?))
            }
        },
        ["attr", name] => resolve_attribute(name, scope),
        ["tier", ..] if !scope.has_tiers => {
            let help = "declare tiers with `tiers = [\"free\", …]`".to_owned();
            Err(TextProblem::new("the API has no tiers".to_owned()).with_help(help))
        }
        ["tier"] => Ok(Placeholder::Tier),
        ["tier", "name"] => Ok(Placeholder::TierName),
        ["text", name] => resolve_text(name, scope),
        [limit, window, field] => {
            resolve_limit_field(resolve_limit(limit, Some(window), scope)?, field, scope)
        }
        [limit, field] => resolve_limit_field(resolve_limit(limit, None, scope)?, field, scope),
        [field] if Field::from_name(field).is_some() => {
            let help = format!("specify the limit: `{{LIMIT.{field}}}` or `{{binding.{field}}}`");
            Err(TextProblem::new(format!("unknown placeholder `{{{inner}}}`")).with_help(help))
        }
        _ => {
            let words = ["retry_after", "retry_after_ms", "retry_after_decimal", "tier"];
            let help = did_you_mean(inner, words).unwrap_or_else(|| {
                "use retry_after, binding.…, from.…, attr.…, tier, text.… or the name of a limit"
                    .to_owned()
            });
            Err(TextProblem::new(format!("unknown placeholder `{{{inner}}}`")).with_help(help))
        }
    }
}

fn resolve_text(name: &str, scope: &PlaceholderScope<'_>) -> Result<Placeholder, TextProblem> {
    if let Some(index) = scope.texts.iter().position(|known| known == name) {
        return Ok(Placeholder::Text(index as u16));
    }

    let similar = did_you_mean(name, scope.texts.iter().map(String::as_str));
    let help = similar.unwrap_or_else(|| match scope.texts {
        [] => "define a text with `text.NAME = …`; a text cannot include other texts".to_owned(),
        texts => format!("texts are {}", texts.join(", ")),
    });
    Err(TextProblem::new(format!("unknown text `{name}`")).with_help(help))
}

/// Resolves a field of a limit that is chosen per request, such as `binding`. Such a limit also
/// offers `name` and `window`.
fn resolve_quantity(name: &str) -> Result<Quantity, TextProblem> {
    match name {
        "name" => Ok(Quantity::Name),
        "window" => Ok(Quantity::Window),
        _ => resolve_field(name, ["name", "window"]).map(Quantity::Field),
    }
}

fn resolve_limit_field(
    limit: u16,
    name: &str,
    scope: &PlaceholderScope<'_>,
) -> Result<Placeholder, TextProblem> {
    let field = resolve_field(name, [])?;
    if let Field::Rate(_) = field
        && let Some(named) = scope.limits.get(usize::from(limit))
        && let Some(reason) = field.unsupported_reason(named.kind)
    {
        return Err(TextProblem::new(format!("limit `{}` has no `{name}`", named.name))
            .with_help(reason.to_owned()));
    }
    Ok(Placeholder::Limit(ShownLimit::Limit(limit), Quantity::Field(field)))
}

/// Returns why the placeholder is always empty, if its limit's kind lacks the field. This is only a
/// warning, because the release with format 2 accepted such placeholders.
pub(super) fn empty_reason(
    placeholder: Placeholder,
    scope: &PlaceholderScope<'_>,
) -> Option<&'static str> {
    let Placeholder::Limit(ShownLimit::Limit(limit), Quantity::Field(field)) = placeholder else {
        return None;
    };
    field.unsupported_reason(scope.limits.get(usize::from(limit))?.kind)
}

fn resolve_from(
    role: Option<&str>,
    scope: &PlaceholderScope<'_>,
) -> Result<ShownLimit, TextProblem> {
    if let Some(index) = scope.roles.iter().position(|known| *known == role) {
        return Ok(ShownLimit::From(index as u16));
    }

    let written = |role: &Option<&str>| match role {
        Some(role) => format!("from.{role}"),
        None => "from".to_owned(),
    };
    let known: Vec<String> = scope.roles.iter().map(written).collect();
    let help = match known.as_slice() {
        [] => "set `headers.from`, or write `binding` for the binding limit".to_owned(),
        known => format!("use one of {}", known.join(", ")),
    };
    Err(TextProblem::new(format!("`{}` is not defined", written(&role))).with_help(help))
}

/// Parses a field name. `more` lists further names to suggest in the error.
fn resolve_field<const N: usize>(
    name: &str,
    more: [&'static str; N],
) -> Result<Field, TextProblem> {
    Field::from_name(name).ok_or_else(|| {
        let known = Field::NAMES.into_iter().chain(more);
        let help = suggest_or_list(name, "fields are", known);
        TextProblem::new(format!("unknown field `{name}`")).with_help(help)
    })
}

fn resolve_attribute(
    name: &str,
    scope: &mut PlaceholderScope<'_>,
) -> Result<Placeholder, TextProblem> {
    if !is_name(name) {
        return Err(TextProblem::new(format!("`{name}` is not a valid attribute name")));
    }
    if matches!(name, "method" | "path") {
        return Err(TextProblem::new(format!("`{name}` cannot be used in a response template")));
    }

    let known = scope.attributes.iter().position(|known| known == name);
    if known.is_none() && scope.attributes.len() >= ATTRIBUTES_MAX {
        return Err(TextProblem::new(format!("more than {ATTRIBUTES_MAX} attributes")));
    }
    let index = known.unwrap_or_else(|| {
        scope.attributes.push(name.to_owned());
        scope.attributes.len() - 1
    });
    Ok(Placeholder::Attribute(index as u16))
}

/// Returns the limit's index in `scope.limits`. Without `window`, `name` may also be a window that
/// only one limit has.
pub(crate) fn resolve_limit(
    name: &str,
    window: Option<&str>,
    scope: &PlaceholderScope<'_>,
) -> Result<u16, TextProblem> {
    match find_limit(name, window, scope) {
        Err(_) if scope.incomplete => Ok(0),
        found => found,
    }
}

fn find_limit(
    name: &str,
    window: Option<&str>,
    scope: &PlaceholderScope<'_>,
) -> Result<u16, TextProblem> {
    let of_name: Vec<usize> =
        (0..scope.limits.len()).filter(|index| scope.limits[*index].name == name).collect();
    if let Some(window) = window {
        let found = of_name.iter().find(|index| scope.limits[**index].window == window);
        return match found {
            Some(index) => Ok(*index as u16),
            None if of_name.is_empty() => Err(unknown_limit(name, scope)),
            None => {
                let windows: Vec<&str> =
                    of_name.iter().map(|index| scope.limits[*index].window).collect();
                let help = if windows == [""] {
                    format!("`{name}` has no windows")
                } else {
                    format!("its windows are {}", windows.join(", "))
                };
                Err(TextProblem::new(format!("limit `{name}` has no window `{window}`"))
                    .with_help(help))
            }
        };
    }

    match of_name.as_slice() {
        [index] => Ok(*index as u16),
        [first, ..] => {
            let window = scope.limits[*first].window;
            let help = format!("specify the window, as in `{name}.{window}`");
            Err(TextProblem::new(format!("limit `{name}` has several windows")).with_help(help))
        }
        [] => {
            let mut of_window =
                (0..scope.limits.len()).filter(|index| scope.limits[*index].window == name);
            match (of_window.next(), of_window.next()) {
                (Some(index), None) => Ok(index as u16),
                (Some(_), Some(_)) => {
                    let message = format!("several limits have a window `{name}`");
                    Err(TextProblem::new(message)
                        .with_help(format!("specify the limit, as in `LIMIT.{name}`")))
                }
                (None, _) => Err(unknown_limit(name, scope)),
            }
        }
    }
}

fn unknown_limit(name: &str, scope: &PlaceholderScope<'_>) -> TextProblem {
    let limits = scope.limits.iter().map(|limit| limit.name);
    let known = limits.clone().chain(["binding", "from", "attr", "retry_after"]);
    let help = did_you_mean(name, known).or_else(|| {
        let mut limits: Vec<&str> = limits.collect();
        limits.dedup();
        (!limits.is_empty()).then(|| format!("limits are {}", limits.join(", ")))
    });
    TextProblem { message: format!("unknown limit `{name}`"), help }
}
