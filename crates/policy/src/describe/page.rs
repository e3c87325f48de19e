//! Converts each API to a page: everything that its callers can observe, in the terms of the policy
//! language.
//!
//! The parsed policy is destructured without `..`, so a new field does not compile until a page
//! shows it.

use crate::compiled::Policy;
use crate::runtime::handle::Handle;
use crate::text::document::{ApiText, ClassText, EnvoyText, RuleText, TextsByDenial, TierText};
use crate::text::keywords::{AnswerFrom, BodyType, CountedDescriptors, DescriptorKeys};
use crate::text::tree::Text;
use crate::text::value_tree::DEFAULT_KEY;

use super::entry::{
    NONE, PageEntry, PageSection, PageSetting, Row, describe_matches, join_ordered, value_or_none,
    values,
};
use super::header_entry::TemplateFormatter;
use super::limit_entry::limit_entry;

/// All settings of one API, as text.
pub(super) struct Page<'a> {
    pub(super) api: &'a str,
    pub(super) entries: Vec<PageEntry<'a>>,
}

impl<'a> Page<'a> {
    /// Returns one page per API, sorted by name.
    pub(super) fn all(policy: &'a Policy) -> Vec<Self> {
        let page =
            |text: &'a ApiText| Some(Self::new(text, policy.find_handle(&text.name.value, None)?));
        policy.texts.iter().filter_map(page).collect()
    }

    pub(super) fn entries_in(&self, section: PageSection) -> impl Iterator<Item = &PageEntry<'a>> {
        self.entries.iter().filter(move |entry| entry.section == section)
    }

    fn new(text: &'a ApiText, handle: &'a Handle) -> Self {
        let ApiText {
            name,
            tiers,
            tier_default,
            identities,
            log_attributes,
            attributes,
            answer,
            classes,
            rules,
            limits,
            incomplete: _,
            // Taken from the handle, which also has the preset's headers.
            headers: _,
            texts,
            body,
            body_type,
            envoy,
        } = text;
        let EnvoyText { span: _, keys, descriptors, replaces } = &**envoy;

        let replaces = replaces.iter().flat_map(|(name, replaced)| {
            replaced.iter().map(move |other| format!("{} over {}", name.value, other.value))
        });
        let settings = vec![
            PageSetting::list("tiers", tiers.iter().map(tier_text).collect(), NONE),
            PageSetting::new("tier_default", value_or_none(tier_default.as_ref()), NONE),
            PageSetting::new("subject.account", join_ordered(identities, NONE), NONE),
            PageSetting::list(
                "attribute",
                attributes.iter().map(ToString::to_string).collect(),
                NONE,
            ),
            PageSetting::list("log_attrs", values(log_attributes), NONE),
            PageSetting::new("answer", answer.unwrap_or_default().name(), AnswerFrom::Log.name()),
            PageSetting::new("denied.type", body_type.name(), BodyType::Json.name()),
            PageSetting::new("envoy.keys", keys.name(), DescriptorKeys::Special.name()),
            PageSetting::new(
                "envoy.descriptors",
                descriptors.name(),
                CountedDescriptors::All.name(),
            ),
            PageSetting::list("envoy.replaces", replaces.collect(), NONE),
        ];

        let mut entries = vec![PageEntry::new(PageSection::Api, "", settings)];
        entries.extend(limits.iter().map(|text| limit_entry(text, handle)));
        entries.extend(rules.iter().map(rule_entry));
        entries.extend(classes.iter().map(class_entry));

        let formatter = TemplateFormatter { handle, texts };
        entries.extend(handle.reply.headers.iter().map(|header| formatter.header_entry(header)));
        for (name, texts) in texts {
            entries.push(PageEntry::new(
                PageSection::Text,
                &name.value,
                vec![denial_setting(texts)],
            ));
        }
        if !body.is_empty() {
            entries.push(PageEntry::new(PageSection::Body, "", vec![denial_setting(body)]));
        }
        Self { api: &name.value, entries }
    }
}

fn tier_text(TierText { name, display }: &TierText) -> String {
    match display {
        Some(display) => format!("{} ({display})", name.value),
        None => name.value.clone(),
    }
}

fn class_entry<'a>(ClassText { name, routes }: &ClassText) -> PageEntry<'a> {
    let routes = routes.iter().map(|route| route.route.text().to_owned()).collect();
    PageEntry::new(PageSection::Class, &name.value, vec![PageSetting::list("", routes, NONE)])
}

fn rule_entry<'a>(RuleText { denies, when, unless, status, code }: &RuleText) -> PageEntry<'a> {
    let section = if *denies { PageSection::Deny } else { PageSection::Bypass };
    let mut when = PageSetting::list("when", describe_matches(when), "always");
    let mut unless = PageSetting::list("unless", describe_matches(unless), NONE);

    // A rule without a code is named by its conditions, which are then not shown again.
    let name = match code {
        Some(code) => code.value.clone(),
        None => {
            let conditions = [&when, &unless].into_iter().filter(|setting| !setting.is_default);
            let name = conditions.map(PageSetting::describe).collect::<Vec<_>>().join(" ");
            when.is_default = true;
            unless.is_default = true;
            name
        }
    };

    let status = if *denies { status.to_string() } else { NONE.to_owned() };
    PageEntry::new(section, name, vec![when, unless, PageSetting::new("status", status, NONE)])
}

/// Returns one row for each cause of denial that has a text.
fn denial_setting(texts: &TextsByDenial) -> PageSetting {
    let row = |(key, text): &(Option<Text>, Text)| {
        let key = key.as_ref().map_or("", |key| &key.value);
        Row::new(if key == DEFAULT_KEY { "" } else { key }, &*text.value)
    };
    PageSetting { name: "", rows: texts.iter().map(row).collect(), is_default: false }
}
