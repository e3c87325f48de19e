//! Converts compiled response headers to page entries.

use crate::runtime::handle::Handle;
use crate::runtime::limit::Limit;
use crate::runtime::reply::{HeaderSetting, ReplyHeader};
use crate::runtime::template::{Placeholder, Quantity, ShownLimit, TemplatePart};
use crate::text::document::TextsByDenial;
use crate::text::field::TimeFormat;
use crate::text::keywords::Pick;
use crate::text::presets::PolicyForm;
use crate::text::tree::Text;

use super::entry::{NONE, PageEntry, PageSection, PageSetting};

/// A formatter that turns compiled templates back into text with placeholders.
pub(super) struct TemplateFormatter<'a> {
    pub(super) handle: &'a Handle,
    pub(super) texts: &'a [(Text, TextsByDenial)],
}

impl TemplateFormatter<'_> {
    pub(super) fn header_entry<'a>(
        &self,
        ReplyHeader { name, always, warned, denied }: &ReplyHeader,
    ) -> PageEntry<'a> {
        let settings = vec![
            PageSetting::new("always", self.format_setting(always.as_ref()), NONE),
            PageSetting::new("warned", self.format_setting(warned.as_ref()), NONE),
            PageSetting::new("denied", self.format_setting(denied.as_ref()), NONE),
        ];
        PageEntry::new(PageSection::Header, &**name, settings)
    }

    fn format_setting(&self, setting: Option<&HeaderSetting>) -> String {
        match setting {
            None => NONE.to_owned(),
            Some(HeaderSetting::Omit) => "omitted".to_owned(),
            Some(HeaderSetting::Send(template)) => {
                template.parts.iter().map(|part| self.format_part(part)).collect()
            }
        }
    }

    fn format_part(&self, part: &TemplatePart) -> String {
        let placeholder = match part {
            TemplatePart::Literal(text) => return text.clone(),
            TemplatePart::Value { placeholder, placement: _ } => placeholder,
        };

        let text = match *placeholder {
            Placeholder::Limit(shown, quantity) => {
                let limit = self.format_shown_limit(shown);
                match quantity {
                    Quantity::Name => format!("{limit}.name"),
                    Quantity::Window => format!("{limit}.window"),
                    Quantity::Field(field) | Quantity::Integer(field) => {
                        format!("{limit}.{}", field.name())
                    }
                    Quantity::Item(keys) => {
                        let [units, seconds] = [keys.units, keys.seconds].map(char::from);
                        return format!("\"{limit}\";{units}=REMAINING;{seconds}=SECONDS");
                    }
                }
            }
            Placeholder::RetryAfter(TimeFormat::Seconds) => "retry_after".to_owned(),
            Placeholder::RetryAfter(time_format) => format!("retry_after_{}", time_format.name()),
            Placeholder::Attribute(index) => {
                let slot =
                    self.handle.slots.by_attribute.get(usize::from(index)).copied().flatten();
                let slot = slot.and_then(|slot| self.handle.slots().get(usize::from(slot)));
                format!("attr.{}", slot.map_or("?", |slot| &*slot.name))
            }
            Placeholder::Policies(time_format) => {
                return match time_format {
                    PolicyForm::Named => "\"LIMIT\";q=UNITS;w=SECONDS, …",
                    PolicyForm::Plain => "UNITS;w=SECONDS, …",
                    PolicyForm::Envoy => "UNITS;w=SECONDS;name=\"LIMIT\", …",
                }
                .to_owned();
            }
            Placeholder::Tier => "tier".to_owned(),
            Placeholder::TierName => "tier.name".to_owned(),
            Placeholder::Text(index) => {
                let text = self.texts.get(usize::from(index));
                format!("text.{}", text.map_or("?", |(name, _)| &*name.value))
            }
        };
        format!("{{{text}}}")
    }

    fn format_shown_limit(&self, shown: ShownLimit) -> String {
        let source = match shown {
            ShownLimit::Binding => return "binding".to_owned(),
            ShownLimit::Payer => return "payer".to_owned(),
            ShownLimit::Limit(index) => {
                let limit = self.handle.limits().get(usize::from(index));
                return limit.map_or("?".to_owned(), Limit::qualified_name);
            }
            ShownLimit::From(index) => self.handle.reply.sources.get(usize::from(index)),
        };
        let Some(source) = source else { return "?".to_owned() };

        let names: Vec<String> =
            source.limits.iter().map(|shown| self.format_shown_limit(*shown)).collect();
        match (names.as_slice(), source.pick) {
            ([name], _) => name.clone(),
            (names, Pick::First) => format!("({})", names.join(" or ")),
            (names, Pick::Binding) => format!("binding({})", names.join(", ")),
        }
    }
}
