//! Compiles an API's response headers, texts and denial bodies, and checks them against its limits.

use tollkeeper_engine::cold_sort::ColdSort;
use tollkeeper_engine::quota::Kind;

use crate::maxima::{HEADERS_MAX, STATIC_HEADERS_MAX};
use crate::runtime::render::STATUS_OK;
use crate::runtime::reply::{
    CONTENT_TYPE, DenialTemplates, HeaderSetting, LimitCandidates, ReplyHeader, ReplyTemplates,
};
use crate::runtime::template::{
    Placeholder, Placement, Quantity, ShownLimit, Template, TemplatePart,
};
use crate::text::code::ErrorCode;
use crate::text::document::{FromText, HeaderText, HeadersText, REQUESTS, TextsByDenial};
use crate::text::error::{Errors, did_you_mean, suggest_or_list};
use crate::text::field::TimeFormat;
use crate::text::keywords::{BodyType, Pick, RuleEffect};
use crate::text::presets::{PresetPart, PresetSource};
use crate::text::table_reader::report_if_too_many;
use crate::text::tree::Text;
use crate::text::value_tree::DEFAULT_KEY;

use super::placeholders::{NamedLimit, PlaceholderScope, resolve_limit};
use super::{ApiLimit, Compiler, TIER};

/// The headers that denials have by default.
const DENIAL_HEADERS: [&str; 2] = ["Retry-After", "Cache-Control"];

/// The key of the text for denials that waiting cannot resolve.
const NEVER: &str = "never";

impl Compiler<'_> {
    pub(super) fn read_reply(&mut self) -> ReplyTemplates {
        let text = self.text;
        let limits = named_limits(&self.limits);
        let roles = text.headers.from.iter().map(|from| from.role.as_ref());
        let roles: Vec<Option<&str>> = roles.map(|role| role.map(|role| &*role.value)).collect();
        let text_names: Vec<String> =
            text.texts.iter().map(|(name, _)| name.value.clone()).collect();
        let codes: Vec<&str> = self.rules.iter().map(|rule| &*rule.code).collect();

        let texts = text_names.len();
        let denying = limits.len() + codes.len();
        let has_steps = self.budget.try_consume(texts * denying, text.name.span, || {
            format!(
                "each text is resolved for every limit and rule: API `{}` has {texts} texts, and \
                 {denying} limits and rules; remove texts that no response uses",
                text.name.value
            )
        });

        let mut scope = PlaceholderScope {
            limits: &limits,
            roles: &roles,
            attributes: &mut self.attributes,
            incomplete: text.incomplete,
            texts: &[],
            has_tiers: !self.tiers.list.is_empty(),
            has_chains: self.roles.iter().any(|role| role.is_in_chain())
                || self.text.limits.iter().any(|limit| limit.is_payment()),
        };
        let errors = &mut *self.errors;
        let texts: Vec<DenialTemplates> = text
            .texts
            .iter()
            .take_while(|_| has_steps)
            .map(|(_, keyed)| {
                denial_templates(keyed, &codes, &mut scope, errors, Template::compile_text)
            })
            .collect();
        scope.texts = &text_names;

        let from = text.headers.from.iter();
        let mut sources: Vec<LimitCandidates> =
            from.map(|from| limit_candidates(from, &scope, errors)).collect();
        let mut headers = preset_headers(&text.headers, &scope, &mut sources);
        add_custom_headers(&text.headers, &mut headers, &mut scope, errors);
        add_denial_headers(&mut headers);

        let constant = headers.iter().filter_map(ReplyHeader::constant_on_denial).count();
        report_if_too_many(
            "headers with a constant value",
            constant,
            STATIC_HEADERS_MAX,
            text.name.span,
            errors,
        );
        report_if_too_many("headers", headers.len(), HEADERS_MAX, text.name.span, errors);

        let read = match text.body_type {
            BodyType::Json => Template::compile_json_body,
            BodyType::Text => Template::compile_plain_body,
        };
        let bodies = denial_templates(&text.body, &codes, &mut scope, errors, read);
        let reply = ReplyTemplates::new(headers, sources, texts, bodies, text.body_type);

        // After an error the reply is incomplete, and these checks would report spurious problems.
        if errors.len() == 0 {
            self.check_reply(&reply);
        }
        if reply.shows_tier() {
            self.intern_attribute(TIER);
        }
        reply
    }

    /// Reports settings that are ineffective or misleading.
    fn check_reply(&mut self, reply: &ReplyTemplates) {
        self.check_from(reply);
        self.check_warned();
        self.check_denials_with_success(reply);

        let text = self.text;
        for ((_, texts), templates) in text.texts.iter().zip(&reply.texts) {
            self.check_retry_after(texts, templates);
        }
        self.check_retry_after(&text.body, &reply.bodies);
        self.check_content_type();
    }

    /// Reports entries of `headers.from` that no template uses.
    fn check_from(&mut self, reply: &ReplyTemplates) {
        let text = self.text;
        for (index, from) in text.headers.from.iter().enumerate() {
            let source = ShownLimit::From(index as u16);
            let shows = |placeholder| matches!(placeholder, Placeholder::Limit(limit, _) if limit == source);
            if reply.placeholders().any(shows) {
                continue;
            }

            let (name, at) = match &from.role {
                Some(role) => (format!("from.{}", role.value), Some(role)),
                None => ("from".to_owned(), from.limits.first()),
            };
            let help = format!("choose a `preset`, or write `{{{name}.remaining}}` in a header");
            self.errors.push_with_help(
                ErrorCode::Misplaced,
                at.map_or(text.name.span, |at| at.span),
                format!("no header or template uses the limit in `{name}`"),
                help,
            );
        }
    }

    /// Checks that `warn` and `headers.warned` are used together.
    fn check_warned(&mut self) {
        let text = self.text;
        let warning = text.limits.iter().find(|limit| limit.warn.is_some());
        match (warning, text.headers.warned.first()) {
            (Some(limit), None) => {
                let message = format!(
                    "limit `{}` has `warn`, but there is no warning header",
                    limit.name.value
                );
                let help = "add one, as in `headers.warned.X-Warning = \"…\"`";
                self.errors.push_with_help(ErrorCode::Missing, limit.name.span, message, help);
            }
            (None, Some(header)) => {
                let help = "set a warning threshold on a limit, as in `warn = \"80%\"`";
                let message = "`headers.warned` is set, but no limit has `warn`";
                self.errors.push_with_help(ErrorCode::Missing, header.name.span, message, help);
            }
            _ => {}
        }
    }

    /// Reports denials with status 200 and no body, which clients would take for a success.
    fn check_denials_with_success(&mut self, reply: &ReplyTemplates) {
        let text = self.text;
        let mut names = Vec::new();
        for (ApiLimit { limit, .. }, body) in self.limits.iter().zip(&reply.bodies.by_limit) {
            if limit.status == STATUS_OK && body.is_none() {
                let mut written = text.limits.iter().map(|written| &written.name);
                names.extend(written.find(|name| name.value == *limit.name));
            }
        }
        for (rule, body) in text.rules.iter().zip(&reply.bodies.by_rule) {
            if rule.status == STATUS_OK && body.is_none() {
                names.push(rule.code.as_ref().unwrap_or(&text.name));
            }
        }

        for name in names {
            let message = format!("denials by `{}` have status 200, but no body", name.value);
            let help =
                "add a `denied.body` that describes the error, or clients will see a success";
            self.errors.push_with_help(ErrorCode::Missing, name.span, message, help);
        }
    }

    /// Warns about a `Content-Type` that would also be sent with the application's own responses.
    fn check_content_type(&mut self) {
        let headers = &self.text.headers;
        for HeaderText { name, value } in headers.always.iter().chain(&headers.warned) {
            if value.is_some() && name.value.eq_ignore_ascii_case(CONTENT_TYPE) {
                let message = "this `Content-Type` also applies to allowed requests, regardless of \
                     their body";
                let help = "write `headers.denied.Content-Type`";
                self.errors.warn(ErrorCode::Misplaced, name.span, message, help);
            }
        }
    }

    /// Warns about templates in which `{retry_after}` can be empty. An unquoted placeholder in JSON
    /// is exempt, because it becomes `null`.
    fn check_retry_after(&mut self, texts: &TextsByDenial, templates: &DenialTemplates) {
        for (index, ((_, text), template)) in texts.iter().zip(&templates.templates).enumerate() {
            let may_be_empty = template.placeholders().any(|(placeholder, placement)| {
                matches!(placeholder, Placeholder::RetryAfter(_))
                    && placement != Placement::JsonBare
            });

            if may_be_empty
                && let Some((reason, help)) =
                    self.denial_without_retry_after(templates, index as u16)
            {
                let message = format!("`{{retry_after}}` is empty here if {reason}");
                self.errors.warn(ErrorCode::Template, text.span, message, help);
            }
        }
    }

    /// Finds a denial that uses template `index` but has no retry time. Returns its description and
    /// a help text.
    fn denial_without_retry_after(
        &self,
        templates: &DenialTemplates,
        index: u16,
    ) -> Option<(String, &'static str)> {
        const NEVER_HELP: &str =
            "use a separate text for such denials, as in `{ never = \"…\", \"*\" = \"…\" }`";

        for compiled in self.limits.iter().filter(|compiled| compiled.is_enforced()) {
            let limit = &compiled.limit;
            let name = limit.qualified_name();

            let waits_on_others =
                matches!(limit.kind(), Kind::Concurrent | Kind::Level | Kind::Prepaid);
            let lacks_wait = waits_on_others && limit.charging.retry_after.is_none();
            if lacks_wait && templates.by_limit[compiled.index] == Some(index) {
                let help = "tell clients how long to wait: `retry_after = \"5s\"` in the limit";
                return Some((format!("limit `{name}` denies the request"), help));
            }

            let cost_varies = limit.kind() == Kind::Cap || compiled.meter != REQUESTS;
            if cost_varies && templates.never_by_limit[compiled.index] == Some(index) {
                return Some((
                    format!("a request's cost exceeds the capacity of limit `{name}`"),
                    NEVER_HELP,
                ));
            }
        }

        let mut rules = self.rules.iter().zip(&templates.by_rule);
        let (rule, _) =
            rules.find(|(rule, used)| rule.effect == RuleEffect::Deny && **used == Some(index))?;
        Some((format!("rule `{}` denies the request", rule.title()), NEVER_HELP))
    }
}

/// Compiles a header's value. `false` omits the header, which must then exist in `headers` or be a
/// default.
fn header_value(
    text: &HeaderText,
    headers: &[ReplyHeader],
    scope: &mut PlaceholderScope<'_>,
    errors: &mut Errors,
) -> HeaderSetting {
    if let Some(value) = &text.value {
        return Template::compile_header(value, scope, errors)
            .map_or(HeaderSetting::Omit, HeaderSetting::Send);
    }

    let name = text.name.value.as_str();
    let known = || headers.iter().map(|header| &*header.name).chain(DENIAL_HEADERS);
    if !known().any(|known| known.eq_ignore_ascii_case(name)) {
        let help = suggest_or_list(name, "`false` can remove one of", known());
        let message = format!("no response has the header `{name}`");
        errors.push_with_help(ErrorCode::UnknownName, text.name.span, message, help);
    }
    HeaderSetting::Omit
}

fn named_limits(limits: &[ApiLimit]) -> Vec<NamedLimit<'_>> {
    limits
        .iter()
        .map(|ApiLimit { limit, .. }| NamedLimit {
            name: &limit.name,
            window: &limit.window,
            kind: limit.kind(),
        })
        .collect()
}

/// Adds the headers that the policy defines. They take precedence over the preset's.
fn add_custom_headers(
    text: &HeadersText,
    headers: &mut Vec<ReplyHeader>,
    scope: &mut PlaceholderScope<'_>,
    errors: &mut Errors,
) {
    for header in &text.always {
        let value = header_value(header, headers, scope, errors);
        find_or_add_header(headers, &header.name.value).always = Some(value);
    }
    for header in &text.warned {
        let value = header_value(header, headers, scope, errors);
        find_or_add_header(headers, &header.name.value).warned = Some(value);
    }
    for header in &text.denied {
        let value = header_value(header, headers, scope, errors);
        find_or_add_header(headers, &header.name.value).denied = Some(value);
    }
}

/// Adds each of [`DENIAL_HEADERS`], unless the policy sets or omits it.
fn add_denial_headers(headers: &mut Vec<ReplyHeader>) {
    let retry_after = Template::header_value(Placeholder::RetryAfter(TimeFormat::Seconds));
    let no_store = Template::header_text("no-store");
    for (name, template) in DENIAL_HEADERS.into_iter().zip([retry_after, no_store]) {
        let header = find_or_add_header(headers, name);
        if header.always.is_none() {
            header.denied.get_or_insert(HeaderSetting::Send(template));
        }
    }
}

/// Resolves one entry of `headers.from`.
fn limit_candidates(
    from: &FromText,
    scope: &PlaceholderScope<'_>,
    errors: &mut Errors,
) -> LimitCandidates {
    let mut limits = Vec::new();
    for text in &from.limits {
        let windows = scope.limits.iter().enumerate().filter(|(_, limit)| {
            // When the binding limit is picked, a limit's name stands for all its windows.
            from.pick == Pick::Binding && limit.name == text.value
        });
        let before = limits.len();
        limits.extend(windows.map(|(index, _)| ShownLimit::Limit(index as u16)));
        if limits.len() == before {
            limits.extend(shown_limit(text, scope, errors));
        }
    }

    if from.pick == Pick::Binding {
        // Break ties by name.
        limits.cold_sort();
    }
    LimitCandidates { pick: from.pick, limits }
}

/// Returns the preset's headers, except those for a role or window that the API lacks. Limits that
/// the preset selects by window are added to `sources`.
fn preset_headers(
    text: &HeadersText,
    scope: &PlaceholderScope<'_>,
    sources: &mut Vec<LimitCandidates>,
) -> Vec<ReplyHeader> {
    let of_role = |role: Option<&str>| scope.roles.iter().position(|known| *known == role);
    let from = of_role(None).map_or(Vec::new(), |index| sources[index].limits.clone());

    let mut headers = Vec::new();
    for header in text.preset.iter().flat_map(|preset| preset.headers) {
        let shown = match header.source {
            PresetSource::From => match of_role(None) {
                Some(index) => ShownLimit::From(index as u16),
                None => ShownLimit::Binding,
            },
            PresetSource::Role(role) => match of_role(Some(role)) {
                Some(index) => ShownLimit::From(index as u16),
                None => continue,
            },
            PresetSource::Window(window) => match limits_with_window(window, &from, scope) {
                limits if limits.is_empty() => continue,
                limits => ShownLimit::From(intern_candidates(sources, limits)),
            },
        };

        let parts = header.value.iter().map(|piece| preset_part(piece, shown, text));
        let always = Some(HeaderSetting::Send(Template { parts: parts.collect() }));
        headers.push(ReplyHeader { always, ..ReplyHeader::new(header.name) });
    }
    headers
}

/// Returns the limits in `from` that have this window. If `from` is empty or includes the binding
/// limit, all limits are considered.
fn limits_with_window(
    window: &str,
    from: &[ShownLimit],
    scope: &PlaceholderScope<'_>,
) -> Vec<ShownLimit> {
    let may_be_any = from.is_empty() || from.contains(&ShownLimit::Binding);
    let mut limits = if may_be_any {
        (0..scope.limits.len() as u16).map(ShownLimit::Limit).collect()
    } else {
        from.to_vec()
    };

    limits.retain(|shown| {
        let ShownLimit::Limit(index) = shown else { return false };
        scope.limits.get(usize::from(*index)).is_some_and(|limit| limit.window == window)
    });
    limits
}

fn preset_part(preset_part: &PresetPart, shown: ShownLimit, text: &HeadersText) -> TemplatePart {
    let quantity = match *preset_part {
        PresetPart::Text(literal) => return TemplatePart::Literal(literal.to_owned()),
        PresetPart::Policies(form) => return TemplatePart::in_header(Placeholder::Policies(form)),
        PresetPart::Field(field) => Quantity::Field(field),
        PresetPart::Integer(field) => Quantity::Integer(field),
        PresetPart::Reset(field) => Quantity::Field(text.reset.unwrap_or(field)),
        PresetPart::Name => Quantity::Name,
        PresetPart::Item(keys) => Quantity::Item(keys),
    };
    TemplatePart::in_header(Placeholder::Limit(shown, quantity))
}

fn intern_candidates(sources: &mut Vec<LimitCandidates>, limits: Vec<ShownLimit>) -> u16 {
    let source = LimitCandidates { pick: Pick::First, limits };
    let known = sources.iter().position(|known| *known == source);
    known.unwrap_or_else(|| {
        sources.push(source);
        sources.len() - 1
    }) as u16
}

/// Compiles a table of texts with `read`, and chooses the text for each limit and rule.
fn denial_templates(
    text: &TextsByDenial,
    codes: &[&str],
    scope: &mut PlaceholderScope<'_>,
    errors: &mut Errors,
    read: impl Fn(&Text, &mut PlaceholderScope<'_>, &mut Errors) -> Option<Template>,
) -> DenialTemplates {
    let mut templates = Vec::new();
    let mut keys = DenialKeys::default();
    for (key, value) in text {
        if errors.is_full() {
            break;
        }
        if let Some(key) = key {
            check_key(key, codes, scope, errors);
        }
        if let Some(template) = read(value, scope, errors) {
            keys.keys.push(key.as_ref().map_or(DEFAULT_KEY, |key| &key.value));
            templates.push(template);
        }
    }

    // If a limit is named `never`, the key refers to that limit.
    if !scope.has_limit(NEVER) {
        keys.never = keys.find(NEVER);
    }
    keys.default = keys.find(DEFAULT_KEY);

    DenialTemplates {
        by_limit: scope.limits.iter().map(|limit| keys.for_limit(limit)).collect(),
        never_by_limit: scope.limits.iter().map(|limit| keys.for_never(limit)).collect(),
        by_rule: codes.iter().map(|code| keys.for_rule(code)).collect(),
        templates,
    }
}

/// The keys of a table of texts, in the order of their templates.
#[derive(Default)]
struct DenialKeys<'a> {
    keys: Vec<&'a str>,
    never: Option<u16>,
    default: Option<u16>,
}

impl DenialKeys<'_> {
    fn find(&self, key: &str) -> Option<u16> {
        self.keys.iter().position(|known| *known == key).map(|index| index as u16)
    }

    /// Returns the most specific text: `LIMIT.WINDOW`, the limit, the window, `never` for a cap,
    /// then `*`.
    fn for_limit(&self, NamedLimit { name, window, kind }: &NamedLimit<'_>) -> Option<u16> {
        let specific = if window.is_empty() {
            self.find(name)
        } else {
            [&format!("{name}.{window}"), *name, *window].into_iter().find_map(|key| self.find(key))
        };

        let never = if *kind == Kind::Cap { self.never } else { None };
        specific.or(never).or(self.default)
    }

    /// Returns the text for a request whose cost can never fit the limit. `never` takes precedence
    /// over the limit's own text, except for a cap, which denies only such requests.
    fn for_never(&self, limit: &NamedLimit<'_>) -> Option<u16> {
        let never = if limit.kind == Kind::Cap { None } else { self.never };
        never.or_else(|| self.for_limit(limit))
    }

    fn for_rule(&self, code: &str) -> Option<u16> {
        let specific = if code.is_empty() { None } else { self.find(code) };
        specific.or(self.never).or(self.default)
    }
}

fn check_key(key: &Text, codes: &[&str], scope: &PlaceholderScope<'_>, errors: &mut Errors) {
    let name = key.value.as_str();
    let limits = || scope.limits.iter();
    let known = [DEFAULT_KEY, NEVER].contains(&name)
        || codes.contains(&name)
        || match name.split_once('.') {
            Some((limit, window)) => {
                limits().any(|known| known.name == limit && known.window == window)
            }
            None => limits().any(|known| known.name == name || known.window == name),
        };
    if known || scope.incomplete {
        return;
    }

    let whole: Vec<String> =
        limits().map(|known| format!("{}.{}", known.name, known.window)).collect();
    let candidates = limits()
        .flat_map(|known| [known.name, known.window])
        .chain(whole.iter().map(String::as_str))
        .chain(codes.iter().copied())
        .chain([NEVER]);
    let help = did_you_mean(name, candidates).unwrap_or_else(|| {
        "a key is a limit, LIMIT.WINDOW, a window, the code of a rule, `never` or \"*\"".to_owned()
    });

    errors.push_with_help(
        ErrorCode::UnknownLimit,
        key.span,
        format!("no limit, window or rule is called `{name}`"),
        help,
    );
}

fn find_or_add_header<'h>(headers: &'h mut Vec<ReplyHeader>, name: &str) -> &'h mut ReplyHeader {
    let known = headers.iter().position(|header| header.name.eq_ignore_ascii_case(name));
    let index = known.unwrap_or_else(|| {
        headers.push(ReplyHeader::new(name));
        headers.len() - 1
    });
    &mut headers[index]
}

/// Resolves `binding`, `LIMIT` or `LIMIT.WINDOW`.
fn shown_limit(
    text: &Text,
    scope: &PlaceholderScope<'_>,
    errors: &mut Errors,
) -> Option<ShownLimit> {
    if text.value == "binding" {
        return Some(ShownLimit::Binding);
    }

    let (limit, window) = match text.value.split_once('.') {
        Some((limit, window)) => (limit, Some(window)),
        None => (text.value.as_str(), None),
    };
    match resolve_limit(limit, window, scope) {
        Ok(limit) => Some(ShownLimit::Limit(limit)),
        Err(problem) => {
            errors.push_problem(ErrorCode::UnknownLimit, text.span, problem);
            None
        }
    }
}
