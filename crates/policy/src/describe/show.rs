//! Formats a policy as human-readable text.

use core::fmt::Write;

use std::collections::{HashMap, HashSet};

use crate::compiled::{LimitInfo, Policy};
use crate::runtime::handle::Handle;
use crate::text::keywords::Mode;
use crate::text::width::{display_width, padding};

use super::entry::{CLASS_PREFIX, PageEntry, PageSection, PageSetting, Row, classes_in};
use super::page::Page;

/// A line is longer only if a word does not fit.
const LINE_CHARS_MAX: usize = 100;

/// The indentation plus the gap between the two columns.
const MARGIN_CHARS: usize = 4;

/// A longer name gets its own line.
const NAME_CHARS_MAX: usize = 32;

/// A class whose routes fit in this many characters is shown as its routes instead of its name.
const INLINE_ROUTES_CHARS_MAX: usize = 50;

impl Policy {
    /// Returns one line per API, with its number of classes, limits and tests.
    pub fn summary(&self) -> String {
        let mut out = String::new();
        for handle in self.handles().iter().filter(|handle| handle.class().is_none()) {
            // Writing to a `String` cannot fail.
            let _ = self.write_summary(handle, &mut out);
        }
        out
    }

    /// Returns the text of `tollkeeper policy show`: each API's limits, rules, headers and denial
    /// response.
    pub fn show(&self) -> String {
        Page::all(self).iter().map(write_page).collect::<Vec<_>>().join("\n")
    }

    /// Returns the name and rows of each non-default setting of `limit`.
    pub fn settings_of(&self, api: &Handle, limit: &str) -> Vec<(&'static str, Vec<String>)> {
        let texts = self.texts.iter().filter(|text| text.name.value == api.api());
        let texts = texts.flat_map(|text| &text.limits).filter(|text| text.name.value == limit);
        let settings = texts.flat_map(|text| super::limit_entry::limit_entry(text, api).settings);
        let written = settings.filter(|setting| !setting.is_default);
        written
            .map(|setting| (setting.name, setting.rows.iter().map(Row::describe).collect()))
            .collect()
    }

    fn write_summary(&self, handle: &Handle, out: &mut String) -> core::fmt::Result {
        let limits = || self.limits().iter().filter(|limit| *limit.api == *handle.api());
        let in_mode = |mode: Mode| count_names(limits().filter(|limit| limit.mode == mode));
        let enforced = in_mode(Mode::Enforce);
        let shadow = in_mode(Mode::Shadow);
        let off = in_mode(Mode::Off);
        let tests = self.tests().iter().filter(|test| test.api() == handle.api()).count();

        write!(
            out,
            "{}: {}",
            handle.api(),
            pluralize(self.classes(handle.api()).count(), "class")
        )?;
        write!(out, ", {}", pluralize(enforced + shadow + off, "limit"))?;
        match (shadow, off) {
            (0, 0) => {}
            (0, off) => write!(out, " ({off} off)")?,
            (shadow, 0) => write!(out, " ({shadow} shadow)")?,
            (shadow, off) => write!(out, " ({shadow} shadow, {off} off)")?,
        }
        writeln!(out, ", {}", pluralize(tests, "test"))
    }
}

/// Counts limits rather than windows. The windows of a limit must be adjacent.
fn count_names<'a>(limits: impl Iterator<Item = &'a LimitInfo>) -> usize {
    let mut names: Vec<&str> = limits.map(|limit| &*limit.name).collect();
    names.dedup();
    names.len()
}

fn pluralize(number: usize, thing: &str) -> String {
    let plural = match (number, thing.ends_with('s')) {
        (1, _) => "",
        (_, true) => "es",
        (_, false) => "s",
    };
    format!("{number} {thing}{plural}")
}

fn write_page(page: &Page<'_>) -> String {
    let short_classes = short_classes(&page.entries);
    let limits: Rows = page
        .entries_in(PageSection::Limit)
        .map(|entry| (entry.name.clone(), describe_limit(entry, &short_classes)))
        .collect();
    let rules = rule_rows(page, &short_classes);
    let classes = class_rows(page, limits.iter().chain(&rules));
    let texts = page
        .entries_in(PageSection::Text)
        .flat_map(|text| rows_by_denial(text, &text.name))
        .collect();

    let sections: [(&str, Rows); 8] = [
        ("", api_rows(page)),
        ("limits", limits),
        ("rules, evaluated before all limits", rules),
        ("classes", classes),
        ("headers on every response", header_rows(page, "always")),
        ("headers on responses close to a limit", header_rows(page, "warned")),
        ("denial response", denial_rows(page)),
        ("texts", texts),
    ];

    let mut out = format!("api {}\n", page.api);
    for (title, rows) in sections.into_iter().filter(|(_, rows)| !rows.is_empty()) {
        if !title.is_empty() {
            // Writing to a `String` cannot fail.
            let _ = writeln!(out, "\n{title}");
        }
        out.push_str(&format_columns(&rows));
    }
    out
}

fn api_rows(page: &Page<'_>) -> Rows {
    page.entries_in(PageSection::Api)
        .flat_map(|api| &api.settings)
        .filter(|setting| !setting.is_default)
        .map(|setting| (setting.name.to_owned(), setting.format_values()))
        .collect()
}

/// Returns the rules in evaluation order.
fn rule_rows(page: &Page<'_>, short_classes: &HashMap<&str, String>) -> Rows {
    let mut rows = Rows::new();
    for rule in page.entries_in(PageSection::Deny).chain(page.entries_in(PageSection::Bypass)) {
        let settings = rule.settings.iter().filter(|setting| !setting.is_default);
        let phrases: Vec<String> =
            settings.map(|setting| describe_setting(setting, short_classes)).collect();
        rows.push((format!("{} {}", rule.section.name(), rule.name), phrases.join(" · ")));
    }
    rows
}

/// Returns a row for each class that `other_rows` mention by name.
fn class_rows<'r>(page: &Page<'_>, other_rows: impl Iterator<Item = &'r (String, String)>) -> Rows {
    let texts = other_rows.flat_map(|(name, text)| [name, text]);
    let named: HashSet<&str> = texts.flat_map(|text| classes_in(text)).collect();

    page.entries_in(PageSection::Class)
        .filter(|class| named.contains(&*class.name))
        .map(|class| (class.name.clone(), routes_of(class)))
        .collect()
}

fn routes_of(class: &PageEntry<'_>) -> String {
    class.settings.iter().map(PageSetting::format_values).collect()
}

/// Returns the headers that have a value for `setting_name`: `always`, `warned` or `denied`.
fn header_rows(page: &Page<'_>, setting_name: &str) -> Rows {
    let mut rows = Rows::new();
    for header in page.entries_in(PageSection::Header) {
        let setting = header.settings.iter().find(|setting| setting.name == setting_name);
        if let Some(setting) = setting
            && !setting.is_default
        {
            rows.push((header.name.clone(), setting.format_values()));
        }
    }
    rows
}

fn denial_rows(page: &Page<'_>) -> Rows {
    let mut rows =
        vec![("status".to_owned(), "429, unless the limit or rule sets another".to_owned())];
    rows.extend(header_rows(page, "denied"));

    rows.extend(page.entries_in(PageSection::Body).flat_map(|body| rows_by_denial(body, "body")));
    if page.entries_in(PageSection::Body).next().is_none() {
        rows.push(("body".to_owned(), "none".to_owned()));
    }
    rows
}

/// Returns the rows of a body or text, which can vary by the limit or rule that denies.
fn rows_by_denial(entry: &PageEntry<'_>, name: &str) -> Rows {
    let rows = entry.settings.iter().flat_map(|setting| &setting.rows);
    let is_one = rows.clone().count() == 1;
    rows.map(|Row { applies_to, value }| match applies_to.as_str() {
        "" if is_one => (name.to_owned(), value.clone()),
        "" => (format!("{name} for others"), value.clone()),
        applies_to => (format!("{name} for {applies_to}"), value.clone()),
    })
    .collect()
}

/// Describes a limit, as in `bucket 60/min burst 120 · per team · on POST /v1/images`. Multiple
/// quotas follow as a table.
fn describe_limit(limit: &PageEntry<'_>, short_classes: &HashMap<&str, String>) -> String {
    let Some((quota, others)) = limit.settings.split_first() else { return String::new() };
    let is_table = quota.rows.iter().any(|row| !row.applies_to.is_empty());
    let quota_text = if is_table { quota.name.to_owned() } else { quota.describe() };
    let others = others.iter().filter(|setting| !setting.is_default);
    let others = others.map(|setting| describe_setting(setting, short_classes));
    let text = core::iter::once(quota_text).chain(others).collect::<Vec<_>>().join(" · ");
    if !is_table {
        return text;
    }

    let rows: Rows =
        quota.rows.iter().map(|row| (row.applies_to.clone(), row.value.clone())).collect();
    format!("{text}\n{}", format_columns(&rows))
}

/// Returns the routes of each class that is short enough to show inline.
pub(super) fn short_classes<'p>(entries: &'p [PageEntry<'_>]) -> HashMap<&'p str, String> {
    let classes = entries.iter().filter(|entry| entry.section == PageSection::Class);
    classes
        .map(|class| (&*class.name, routes_of(class)))
        .filter(|(_, routes)| routes.chars().count() <= INLINE_ROUTES_CHARS_MAX)
        .collect()
}

/// Describes a setting, replacing the names of short classes with their routes.
pub(super) fn describe_setting(
    setting: &PageSetting,
    short_classes: &HashMap<&str, String>,
) -> String {
    let routes = |row: &Row| {
        let class = row.applies_to.strip_prefix(CLASS_PREFIX).filter(|_| row.value.is_empty())?;
        short_classes.get(class).cloned()
    };
    let rows = setting.rows.iter().map(|row| routes(row).unwrap_or_else(|| row.describe()));
    format!("{} {}", setting.name, rows.collect::<Vec<_>>().join(", ")).trim().to_owned()
}

type Rows = Vec<(String, String)>;

/// Formats names and texts as two aligned columns, wrapping the texts.
pub(super) fn format_columns(rows: &[(String, String)]) -> String {
    let widths =
        rows.iter().map(|(name, _)| display_width(name)).filter(|width| *width <= NAME_CHARS_MAX);
    let width = widths.max().unwrap_or_default();

    let mut out = String::new();
    for (name, text) in rows {
        let mut name = name.as_str();
        if display_width(name) > width {
            out.push_str(&format!("  {name}\n"));
            name = "";
        }

        let text = text.replace(|c: char| c.is_control() && c != '\n', "?");
        for line in text.trim_end().split('\n') {
            for part in wrap(line, LINE_CHARS_MAX.saturating_sub(width + MARGIN_CHARS)) {
                let line = format!("  {name}{}  {part}", padding(name, width));
                out.push_str(line.trim_end());
                out.push('\n');
                name = "";
            }
        }
    }
    out
}

/// Wraps `line`, preferably after a separator, and keeps its indentation. Words are never split.
fn wrap(line: &str, chars_max: usize) -> Vec<String> {
    let text = line.trim_start();
    let indent = &line[..line.len() - text.len()];

    let mut parts = Vec::new();
    let mut rest = text;
    while let Some((end, _)) = rest.char_indices().nth(chars_max.saturating_sub(indent.len())) {
        let after = |sign: &str| rest[..end].rfind(sign).map(|at| at + sign.len());
        let at_separator = after(", ").max(after("· ")).filter(|at| *at > end / 2);
        let after_long_word = || rest[end..].find(' ').map(|at| end + at + 1);
        let Some(at) = at_separator.or_else(|| after(" ")).or_else(after_long_word) else { break };
        parts.push(format!("{indent}{}", &rest[..at]));
        rest = &rest[at..];
    }

    parts.push(format!("{indent}{rest}"));
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::testing::{EXAMPLES, compile, compile_text};

    #[test]
    fn wide_names_are_aligned() {
        let rows =
            [("東京", "1"), ("e\u{301}", "2")].map(|(name, text)| (name.into(), text.into()));
        assert_eq!(format_columns(&rows), "  東京  1\n  e\u{301}     2\n");
    }

    #[test]
    fn a_policy_reads_like_a_page_on_rate_limits() {
        let policy = compile_text(
            "schema = 1
            [api.shop]
            tiers = { free = 'Free', pro = 'Professional' }
            tier_default = 'free'
            class.orders = ['POST /orders', 'POST /orders/:id/cancel']
            class.slow = ['/a', '/b', '/c', '/d']
            deny = [{ when = { tier = 'free', auth = 'api_key' }, code = 'no_api' }]
            bypass = { when = '/health' }
            [api.shop.limit]
            orders = { on = 'orders', per = ['account'], bucket = '60/min burst 120' }
            all = { per = ['account'], except = 'orders', sliding.tier = { free = '5/min', pro = '9/min, 100/day' }, cost.class = { slow = 5, '*' = 1 } }
            files = { meter = 'file_bytes', cap = '10 MB', status = 413 }
            [api.shop.headers]
            preset = 'x-ratelimit'
            from = ['orders', 'all.minute']
            [api.shop.denied]
            body = '{\"error\": \"Please wait.\"}'
            ",
        );
        let expected = "api shop
  tiers         free (Free), pro (Professional)
  tier_default  free

limits
  orders  bucket 60/min burst 120 · per account · on POST /orders, POST /orders/:id/cancel
  all     sliding · per account · except POST /orders, POST /orders/:id/cancel ·
          cost 5 for class slow, 1 for other requests
            free  5/min
            pro   9/min, 100/day
  files   cap 10MB · meter file_bytes · status 413

rules, evaluated before all limits
  deny no_api          when auth=api_key and tier=free · status 403
  bypass when /health

classes
  slow  /a, /b, /c, /d

headers on every response
  X-RateLimit-Limit      {(orders or all.minute).limit}
  X-RateLimit-Remaining  {(orders or all.minute).remaining}
  X-RateLimit-Reset      {(orders or all.minute).reset_epoch}

denial response
  status         429, unless the limit or rule sets another
  Retry-After    {retry_after}
  Cache-Control  no-store
  body           {\"error\": \"Please wait.\"}
";
        assert_eq!(policy.show(), expected, "{}", policy.show());
    }

    #[test]
    fn lines_fit_a_terminal_if_their_words_do() {
        let text = compile(&EXAMPLES).show();
        for line in text.lines() {
            let longest = line.split(' ').map(str::len).max().unwrap_or_default();
            assert!(line.chars().count() <= LINE_CHARS_MAX || longest > 50, "{line}");
        }
    }
}
