//! Compares two policies, and reports what replacing one with the other does to existing counters.

mod balances;
mod irreversible;
mod settings;

use core::fmt;
use std::collections::{BTreeSet, HashMap, VecDeque};

use tollkeeper_engine::cold_sort::ColdSort;
use tollkeeper_engine::quota::Kind;

use crate::compiled::Policy;
use crate::runtime::bytes::lossy_text;
use crate::runtime::handle::Handle;
use crate::runtime::key::KeyPart;
use crate::runtime::limit::Limit;
use crate::text::attribute::Origin;

use self::irreversible::ChangedEntry;
use self::settings::{PHRASE_CHARS_MAX, difference, excerpt};
use super::entry::{PageEntry, PageSection, classes_in};
use super::page::Page;
use super::show::{describe_setting, format_columns, short_classes};

pub use self::irreversible::IrreversibleEffect;

/// Counters outlive a reset, and apply again if a later policy restores their limit.
const UNLESS_RESTORED: &str = "unless an earlier policy left its counter";

/// A limit, rule, class, header or other part of an API that differs between two policies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    pub api: String,
    /// What kind of entry changed, such as `limit` or `header`.
    pub section: &'static str,
    /// Empty if the section has only one entry.
    pub name: String,
    pub kind: ChangeKind,
    /// The settings that differ, or all non-default settings of an added or removed entry.
    pub details: Vec<String>,
    /// `None` if the change involves no counters.
    pub counters: Option<CounterEffect>,
    /// The effects that a rollback does not undo.
    pub irreversible: Vec<IrreversibleEffect>,
    /// The names of the settings that differ, if both policies have the entry.
    settings: Vec<&'static str>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeKind {
    Added,
    Removed,
    Changed,
}

/// What a policy change does to the counters of a limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CounterEffect {
    Kept,
    Reset(Kind),
    /// The listed windows are reset, as are any keys named in [`Change::details`]. Other counters
    /// are kept.
    PartlyReset(Vec<String>),
    Removed,
}

impl fmt::Display for CounterEffect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Kept => f.write_str("usage is kept"),
            Self::Reset(Kind::Concurrent) => {
                write!(
                    f,
                    "requests in flight are not counted: a key starts at 0, {UNLESS_RESTORED}"
                )
            }
            Self::Reset(Kind::Level) => {
                write!(f, "current usage is not counted: a key starts at 0, {UNLESS_RESTORED}")
            }
            Self::Reset(Kind::Prepaid) => f.write_str("every balance starts empty"),
            Self::Reset(_) => write!(f, "a key starts with a full quota, {UNLESS_RESTORED}"),
            Self::PartlyReset(windows) if windows.is_empty() => f.write_str("other usage is kept"),
            Self::PartlyReset(windows) => {
                let windows = windows.join(", ");
                write!(
                    f,
                    "usage is kept, but for {windows} a key starts with a full quota, {UNLESS_RESTORED}"
                )
            }
            Self::Removed => f.write_str("its counters are no longer used"),
        }
    }
}

impl Change {
    /// Returns `API.LIMIT` for a limit, and otherwise the API.
    pub fn place(&self) -> String {
        let is_limit = self.section == PageSection::Limit.name();
        if is_limit { format!("{}.{}", self.api, self.name) } else { self.api.clone() }
    }

    /// Describes the effect on counters.
    pub fn counters_text(&self) -> Option<String> {
        let deletes_totals = self.irreversible.iter().any(|effect| effect.is_deletion());
        Some(match self.counters.as_ref()? {
            // "Usage" would seem to include the usage totals.
            CounterEffect::Kept if deletes_totals => "counters are kept".to_owned(),
            counters => counters.to_string(),
        })
    }

    fn title(&self) -> String {
        let Self { section, name, kind, .. } = self;
        let sign = match kind {
            ChangeKind::Added => '+',
            ChangeKind::Removed => '-',
            ChangeKind::Changed => '~',
        };
        format!("{sign} {section} {name}").trim_end().to_owned()
    }

    fn text(&self) -> String {
        self.details.iter().cloned().chain(self.counters_text()).collect::<Vec<_>>().join(" · ")
    }
}

/// Formats the change on one line, for logs.
impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}: {}", self.api, self.title(), self.text())
    }
}

/// Formats `changes` as one table per API. Changes to the same API must be adjacent.
pub fn render_changes(changes: &[Change]) -> String {
    let mut texts = Vec::new();
    for of_api in changes.chunk_by(|a, b| a.api == b.api) {
        let rows: Vec<_> = of_api.iter().map(|change| (change.title(), change.text())).collect();
        texts.push(format!("{}\n{}", of_api[0].api, format_columns(&rows)));
    }
    texts.join("\n")
}

/// Returns what changes if `new` replaces `old`, sorted by API. Reordering or respelling that does
/// not affect the meaning is not a change.
pub fn diff(old: &Policy, new: &Policy) -> Vec<Change> {
    let old_pages = Page::all(old);
    let new_pages = Page::all(new);
    let mut apis: Vec<&str> = old_pages.iter().chain(&new_pages).map(|page| page.api).collect();
    apis.cold_sort();
    apis.dedup();

    let mut changes = Vec::new();
    for api in apis {
        let handles = old.find_handle(api, None).zip(new.find_handle(api, None));
        compare(api, handles, entries(&old_pages, api), entries(&new_pages, api), &mut changes);
    }

    balances::annotate(old, new, &mut changes);
    for change in &mut changes {
        let moves_keys = change.counters == Some(CounterEffect::PartlyReset(Vec::new()));
        let entry = ChangedEntry::new([old, new], &change.api, &change.name, &change.settings);
        change.irreversible = entry.effects(change.section, moves_keys);
    }
    changes
}

fn entries<'p, 'a>(pages: &'p [Page<'a>], api: &str) -> &'p [PageEntry<'a>] {
    let index = pages.binary_search_by(|page| page.api.cmp(api));
    index.map_or(&[], |index| &pages[index].entries)
}

/// Returns the key that matches an old entry with a new one. Header names are case-insensitive.
fn pairing_key(entry: &PageEntry<'_>) -> (PageSection, String) {
    match entry.section {
        PageSection::Header => (entry.section, entry.name.to_ascii_lowercase()),
        section => (section, entry.name.clone()),
    }
}

/// Appends the changes to one API. `handles` holds its old and new handles, if both policies have
/// the API.
fn compare(
    api: &str,
    handles: Option<(&Handle, &Handle)>,
    old: &[PageEntry<'_>],
    new: &[PageEntry<'_>],
    changes: &mut Vec<Change>,
) {
    // Rules can share a name, and are then paired in order.
    let mut unpaired: HashMap<_, VecDeque<usize>> = HashMap::new();
    for (index, entry) in old.iter().enumerate() {
        unpaired.entry(pairing_key(entry)).or_default().push_back(index);
    }

    let classes = short_classes(new);
    let mut old_rule_positions = Vec::new();
    let mut class_changes = Vec::new();
    for entry in new {
        let Some(index) = unpaired.get_mut(&pairing_key(entry)).and_then(VecDeque::pop_front)
        else {
            let counter_effect = counter_effect(&[], &entry.windows);
            let details = describe_settings(entry, &classes);
            changes.push(new_change(api, entry, ChangeKind::Added, details, counter_effect));
            continue;
        };
        let before = &old[index];
        if matches!(entry.section, PageSection::Deny | PageSection::Bypass) {
            old_rule_positions.push(index);
        }
        if let Some(change) = compare_entry(api, handles, before, entry) {
            if entry.section == PageSection::Class {
                class_changes.push(changes.len());
            }
            changes.push(change);
        }
    }

    if !old_rule_positions.is_sorted() {
        changes.push(Change {
            api: api.to_owned(),
            section: "rules",
            name: String::new(),
            kind: ChangeKind::Changed,
            details: vec!["evaluated in a different order".to_owned()],
            counters: None,
            irreversible: Vec::new(),
            settings: Vec::new(),
        });
    }

    let classes = short_classes(old);
    let mut removed: Vec<usize> = unpaired.into_values().flatten().collect();
    removed.cold_sort();
    for entry in removed.into_iter().map(|index| &old[index]) {
        let counter_effect = counter_effect(&entry.windows, &[]);
        let details = describe_settings(entry, &classes);
        changes.push(new_change(api, entry, ChangeKind::Removed, details, counter_effect));
    }

    if !class_changes.is_empty() {
        add_class_users(new, &class_changes, changes);
    }
}

fn compare_entry(
    api: &str,
    handles: Option<(&Handle, &Handle)>,
    before: &PageEntry<'_>,
    entry: &PageEntry<'_>,
) -> Option<Change> {
    let pairs = before.settings.iter().zip(&entry.settings);
    let (settings, mut details): (Vec<_>, Vec<_>) =
        pairs.filter_map(|(old, new)| Some((new.name, difference(old, new)?))).unzip();
    let mut counter_effect = counter_effect(&before.windows, &entry.windows);

    if let Some((old_handle, new_handle)) = handles
        && let [old, ..] = &*before.windows
        && let [new, ..] = &*entry.windows
        && matches!(counter_effect, Some(CounterEffect::Kept | CounterEffect::PartlyReset(_)))
    {
        let mut keys = changed_keys(old_handle, new_handle, old, new);
        keys.extend(changed_defaults(old_handle, new_handle, new));
        if !keys.is_empty() && counter_effect == Some(CounterEffect::Kept) {
            counter_effect = Some(CounterEffect::PartlyReset(Vec::new()));
        }
        details.extend(keys);
    }

    if details.is_empty() && counter_effect == Some(CounterEffect::Reset(Kind::Prepaid)) {
        details.push("an attribute in `per` is extracted differently".to_owned());
    }
    details.extend(moved_totals_warning(&before.windows, &entry.windows));

    (!details.is_empty()).then(|| Change {
        settings,
        ..new_change(api, entry, ChangeKind::Changed, details, counter_effect)
    })
}

/// Adds to each changed class the limits and rules that refer to it. `class_changes` holds indexes
/// into `changes`.
fn add_class_users(new: &[PageEntry<'_>], class_changes: &[usize], changes: &mut [Change]) {
    let users = users_of_classes(new);
    for &index in class_changes {
        let change = &mut changes[index];
        let Some(users) = users.get(change.name.as_str()) else { continue };
        change.details.push(format!("used by {}", users.join(", ")));
        // A limit keeps its counters when its routes change.
        let limits = users.iter().any(|user| user.starts_with(PageSection::Limit.name()));
        change.counters = limits.then_some(CounterEffect::Kept);
    }
}

fn new_change(
    api: &str,
    entry: &PageEntry<'_>,
    kind: ChangeKind,
    details: Vec<String>,
    counters: Option<CounterEffect>,
) -> Change {
    let api = api.to_owned();
    let section = entry.section.name();
    let (irreversible, settings) = (Vec::new(), Vec::new());
    Change {
        api,
        section,
        name: entry.name.clone(),
        kind,
        details,
        counters,
        irreversible,
        settings,
    }
}

fn describe_settings(entry: &PageEntry<'_>, classes: &HashMap<&str, String>) -> Vec<String> {
    let settings = entry.settings.iter().filter(|setting| !setting.is_default);
    settings
        .map(|setting| excerpt(&describe_setting(setting, classes), 0, PHRASE_CHARS_MAX))
        .collect()
}

/// Maps each class to the limits and rules that refer to it.
fn users_of_classes<'a>(entries: &'a [PageEntry<'_>]) -> HashMap<&'a str, Vec<String>> {
    let mut users: HashMap<&str, Vec<String>> = HashMap::new();
    for entry in entries {
        if !matches!(entry.section, PageSection::Limit | PageSection::Deny | PageSection::Bypass) {
            continue;
        }
        let user = format!("{} {}", entry.section.name(), entry.name);
        let cases = entry.settings.iter().flat_map(|setting| &setting.rows);
        for class in cases.flat_map(|row| classes_in(&row.applies_to)) {
            let users = users.entry(class).or_default();
            if users.last() != Some(&user) {
                users.push(user.clone());
            }
        }
    }
    users
}

fn counter_effect(old: &[&Limit], new: &[&Limit]) -> Option<CounterEffect> {
    let mut fresh = new.to_vec();
    fresh.retain(|new| !old.iter().any(|old| new.inherits_counters_from(old)));

    match new.first() {
        None => (!old.is_empty()).then_some(CounterEffect::Removed),
        Some(_) if fresh.is_empty() => Some(CounterEffect::Kept),
        Some(limit) if fresh.len() == new.len() => Some(CounterEffect::Reset(limit.kind())),
        Some(_) => {
            let windows = fresh.iter().map(|limit| limit.window.to_string());
            Some(CounterEffect::PartlyReset(windows.collect()))
        }
    }
}

/// Describes which keys get a different counter although the limit's `per` is unchanged.
fn changed_keys(before: &Handle, after: &Handle, old: &Limit, new: &Limit) -> Vec<String> {
    fn names(part: &KeyPart) -> BTreeSet<&[u8]> {
        part.entries().into_iter().flat_map(|entries| entries.all()).collect()
    }

    let mut found = Vec::new();
    for ((old, new), name) in old.keys.parts.iter().zip(&new.keys.parts).zip(new.keys.names()) {
        let name = name.split_once('/').map_or(&**name, |(attribute, _)| attribute);
        let form = key_normalization(after, name);
        let is_attribute = matches!(new, KeyPart::Slot(_) | KeyPart::Entry(_));
        if is_attribute && key_normalization(before, name) != form {
            found.push(format!(
                "{name} is now counted {form}, so some spellings map to a different counter"
            ));
        }

        let old = names(old);
        let new = names(new);
        for (effect, entries, other) in [("are reset", &new, &old), ("are deleted", &old, &new)] {
            let only: Vec<String> =
                entries.difference(other).map(|entry| lossy_text(entry)).collect();
            if !only.is_empty() {
                let only = excerpt(&only.join("|"), 0, PHRASE_CHARS_MAX);
                found.push(format!("the counters of {name}={only} {effect}"));
            }
        }
    }
    found
}

fn key_normalization(handle: &Handle, attribute: &str) -> &'static str {
    match handle.slots.declaration(attribute) {
        Some(declared) if declared.origin == Some(Origin::Host) => "as a host",
        Some(declared) if declared.ignores_case => "in lower case",
        _ => "verbatim",
    }
}

/// Warns of each attribute that supplies the anchor or time zone of `limit`, and whose default has
/// changed.
fn changed_defaults(before: &Handle, after: &Handle, limit: &Limit) -> Vec<String> {
    fn attribute_default<'h>(handle: &'h Handle, name: &str) -> Option<&'h str> {
        Some(&handle.slots.declaration(name)?.default.as_ref()?.value)
    }
    let Some(calendar) = &limit.capacity.calendar else { return Vec::new() };
    let overlap =
        if limit.retention.configured_keep().is_some() { " and overlapping totals" } else { "" };

    let mut found = Vec::new();
    for (_, slot) in (0..).zip(after.slots()).filter(|(index, _)| calendar.reads(*index)) {
        let name = &slot.name;
        if attribute_default(before, name)
            .zip(attribute_default(after, name))
            .is_some_and(|(old, new)| old != new)
        {
            found.push(format!(
                "warning: the windows of accounts without their own {name} shift immediately, so \
                 those accounts may get a second quota{overlap}"
            ));
        }
    }
    found
}

/// Warns if a limit that keeps totals gets a different anchor or time zone.
fn moved_totals_warning(old: &[&Limit], new: &[&Limit]) -> Option<String> {
    let warning =
        "warning: the limit's windows shift immediately, so new totals overlap the current ones";
    let mut with_totals = new
        .iter()
        .filter(|limit| !limit.is_prepaid() && limit.retention.configured_keep().is_some());
    let has_moved = with_totals.any(|new| {
        let old = old
            .iter()
            .find(|old| old.window == new.window && old.retention.configured_keep().is_some());
        old.is_some_and(|old| old.capacity.window_identity != new.capacity.window_identity)
    });
    has_moved.then(|| warning.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::examples::tests::numbers;
    use crate::testing::{EXAMPLES, SEED, Source, compile_text};

    fn changes(old: &str, new: &str) -> Vec<String> {
        let policy = |api: &str| compile_text(&format!("schema = 1\n[api.a]\n{api}\n"));
        diff(&policy(old), &policy(new)).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_diff_says_what_changes_for_callers() {
        let limits = |policy_text: &str| {
            format!(
                "tiers = ['x', 'y']\nclass.c = ['GET *']\nclass.d = ['/d']\nlimit.l = {{ {policy_text} }}"
            )
        };
        for (old, new, expected) in [
            (
                "per = ['u'], bucket = '60/min burst 120'",
                "per = ['u'], bucket = '60/min burst 90', mode = 'shadow', status = 403",
                "a: ~ limit l: bucket 60/min burst 120 → 60/min burst 90 · status 429 → 403 · mode \
                 enforce → shadow · usage is kept",
            ),
            (
                "per = ['u'], fixed = '60/min'",
                "per = ['u', 'v'], fixed = '60/min'",
                "a: ~ limit l: per u → u, v · a key starts with a full quota, unless an earlier \
                 policy left its counter",
            ),
            (
                "fixed = '60/min'",
                "per = ['u'], sliding = '60/min'",
                "a: ~ limit l: fixed 60/min → sliding 60/min · all callers together → per u · \
                 a key starts with a full quota, unless an earlier policy left its counter",
            ),
            (
                "fixed = '5/min'",
                "fixed = '5/min, 9/day'",
                "a: ~ limit l: fixed 5/min → 5/min, 9/day · usage is kept, but for day a key starts \
                 with a full quota, unless an earlier policy left its counter",
            ),
            (
                "calendar = '5/month'",
                "calendar = '5/month', tz = 'Asia/Tokyo'",
                "a: ~ limit l: tz UTC → Asia/Tokyo · a key starts with a full quota, unless an \
                 earlier policy left its counter",
            ),
            (
                "concurrent = 5, lease = '1min'",
                "concurrent = 5, lease = '60 sec', per = ['u']",
                "a: ~ limit l: all callers together → per u · requests in flight are not counted: \
                 a key starts at 0, unless an earlier policy left its counter",
            ),
            (
                "sliding = '90/min', cost = 5",
                "sliding = '90/min', cost = 50",
                "a: ~ limit l: cost 5 → 50 · usage is kept",
            ),
            (
                "fixed.tier = { x = '5/min', y = '6/min' }",
                "fixed.tier = { y = '7/min', \"*\" = '1/min' }",
                "a: ~ limit l: fixed 6/min → 7/min for y, + 1/min for other tiers, - 5/min for x · \
                 usage is kept",
            ),
            (
                "on = ['c', '/e'], fixed = '1/s'",
                "on = ['/e', { class = 'd', tier = ['y', 'x'] }], fixed = '1/s'",
                "a: ~ limit l: on + class d and tier=x|y, - class c · usage is kept",
            ),
            (
                "mode = 'off', fixed = '1/s'",
                "fixed = '1/s'",
                "a: ~ limit l: mode off → enforce · a key starts with a full quota, unless an \
                 earlier policy left its counter",
            ),
            (
                "fixed = '1/s'",
                "mode = 'off', fixed = '1/s'",
                "a: ~ limit l: mode enforce → off · its counters are no longer used",
            ),
            ("cap = 7", "cap = 8", "a: ~ limit l: cap 7 → 8"),
        ] {
            assert_eq!(changes(&limits(old), &limits(new)), [expected], "{new}");
            assert!(changes(&limits(new), &limits(new)).is_empty(), "{new}");
        }
    }

    #[test]
    fn a_diff_names_the_keys_that_get_other_counters() {
        let old = "limit.l = { per = ['m/entry'], fixed.attr.m = { 'A-*' = '1/s', '*' = '2/s' } }
            limit.u = { per = ['u'], fixed = '1/s' }";
        let last = |new: &str| changes(old, new).pop().unwrap();
        assert_eq!(
            last(&old.replace("A-*", "A*")),
            "a: ~ limit l: fixed + 1/s for m=A*, - 1/s for m=A-* · the counters of m=A* are reset \
             · the counters of m=A-* are deleted · other usage is kept"
        );
        assert_eq!(
            last(&old.replace("2/s", "3/s")),
            "a: ~ limit l: fixed 2/s → 3/s for other m · usage is kept"
        );
        assert_eq!(
            last(&format!("{old}\nattribute.m.ignore_case = true")),
            "a: ~ limit l: m is now counted in lower case, so some spellings map to a different \
             counter · the counters of m=a-* are reset · the counters of m=A-* are deleted · other \
             usage is kept"
        );
        assert_eq!(
            last(&format!("{old}\nattribute.u.host = true")),
            "a: ~ limit u: u is now counted as a host, so some spellings map to a different \
             counter · other usage is kept"
        );
        assert_eq!(changes(old, &format!("{old}\nattribute.u.query = 'u'")).len(), 1);
    }

    /// Regression: `policy diff` showed none of these changes.
    #[test]
    fn rules_classes_headers_and_texts_are_compared() {
        let first = "class.read = ['GET *']
            deny = [{ when = '/b', code = 'b' }, { when = { plan = 'x' } }]
            limit.l = { on = 'read', fixed = '9/min' }
            headers.preset = 'x-ratelimit'
            denied.body = '{\"error\": \"You have sent too many requests. Please wait for a moment.\"}'";
        for (from, to, expected) in [
            (
                "GET *",
                "POST *",
                "a: ~ class read: GET * → POST * · used by limit l · usage is kept",
            ),
            (", { when = { plan = 'x' } }", "", "a: - deny when plan=x: status 403"),
            ("code = 'b'", "code = 'b', status = 404", "a: ~ deny b: status 403 → 404"),
            (
                "limit.l",
                "limit.m = { on = 'read', cap = 7 }\nlimit.l",
                "a: + limit m: cap 7 · on GET *",
            ),
            (
                "'b' }, { when = { plan = 'x' } }]",
                "'b' }]\nbypass = { when = '/ok', code = 'ok' }",
                "a: + bypass ok: when /ok|a: - deny when plan=x: status 403",
            ),
            (
                "{ when = '/b', code = 'b' }, { when = { plan = 'x' } }",
                "{ when = { plan = 'x' } }, { when = '/b', code = 'b' }",
                "a: ~ rules: evaluated in a different order",
            ),
            (
                "headers.preset",
                "headers.reset = 'reset_s'\nheaders.preset",
                "a: ~ header X-RateLimit-Reset: always {binding.reset_epoch} → {binding.reset_s}",
            ),
            (
                "headers.preset",
                "headers.denied.Retry-After = false\nheaders.from = 'l'\nheaders.preset",
                "a: ~ header X-RateLimit-Limit: always {binding.limit} → {l.minute.limit}|\
                 a: ~ header X-RateLimit-Remaining: always {binding.remaining} → \
                 {l.minute.remaining}|\
                 a: ~ header X-RateLimit-Reset: always {binding.reset_epoch} → \
                 {l.minute.reset_epoch}|\
                 a: ~ header Retry-After: denied {retry_after} → omitted",
            ),
            (
                "a moment",
                "an hour",
                "a: ~ body: …ease wait for a moment.\"} → …ease wait for an hour.\"}",
            ),
        ] {
            let expected: Vec<&str> = expected.split('|').collect();
            assert_eq!(changes(first, &first.replace(from, to)), expected, "{to}");
        }
    }

    fn without_tests(text: &str) -> &str {
        &text[..text.find("[[test]]").unwrap()]
    }

    /// The same policy with its tables, and most of their keys, in reverse order.
    fn reversed(text: &str) -> String {
        let mut tables: Vec<Vec<&str>> = vec![Vec::new()];
        for line in text.lines() {
            if line.starts_with('[') {
                tables.push(Vec::new());
            }
            tables.last_mut().unwrap().push(line);
        }
        for table in &mut tables[1..] {
            if table[0].ends_with("limit]") || table[0].contains(".headers") {
                table[1..].reverse();
            }
        }
        tables[1..].reverse();
        tables.concat().join("\n")
    }

    #[test]
    fn another_order_or_spelling_is_no_change() {
        for Source { text, .. } in EXAMPLES {
            let text = without_tests(text);
            let respelt = text.replace("/min\"", " per minute\"").replace("\"60s\"", "\"1 min\"");
            for other in [text.to_owned(), reversed(text), respelt] {
                let found = diff(&compile_text(text), &compile_text(&other));
                assert!(found.is_empty(), "{other}\n{}", render_changes(&found));
            }
        }
    }

    /// Each number of the examples is changed by one. The only change must have the name of the
    /// limit or rule, and the new number.
    #[test]
    fn every_changed_number_is_found_in_its_place() {
        let mut edits = 0;
        for Source { name, text } in EXAMPLES {
            let text = without_tests(text);
            let old = compile_text(text);
            for range in numbers(text) {
                let number = text[range.clone()].parse::<u64>().unwrap() + 1;
                let new = format!("{}{number}{}", &text[..range.start], &text[range.end..]);
                let Ok(new) = Policy::compile(&[Source { name, text: &new }], &SEED) else {
                    continue;
                };
                let table = text[..range.start].rfind("\n[").unwrap();
                let place = &text[table..range.end + text[range.end..].find('\n').unwrap()];
                let place = [place.lines().nth(1), place.lines().last()].map(Option::unwrap);
                let found = diff(&old, &new);
                let [change] = found.as_slice() else { panic!("{place:?}: {found:?}") };
                assert!(
                    place.iter().any(|line| line.contains(&change.name)),
                    "{place:?}: {change}"
                );
                assert!(change.to_string().contains(&number.to_string()), "{place:?}: {change}");
                edits += 1;
            }
        }
        assert!(edits > 100, "{edits}");
    }
}
