//! The compiled headers and bodies of an API's replies.

use tollkeeper_engine::decision::Verdict;

use crate::maxima::VALUE_BYTES_MAX;
use crate::text::field::{Field, TimeFormat};
use crate::text::keywords::{BodyType, Pick};

use super::template::{Placeholder, Quantity, ShownLimit, Template, TemplatePart};

pub(crate) const CONTENT_TYPE: &str = "Content-Type";

/// The templates of one API, shared by all of its handles.
#[derive(Clone, Debug)]
pub(crate) struct ReplyTemplates {
    pub(crate) headers: Vec<ReplyHeader>,
    /// Indexed by [`ShownLimit::From`].
    pub(crate) sources: Vec<LimitCandidates>,
    /// Indexed by [`Placeholder::Text`].
    pub(crate) texts: Vec<DenialTemplates>,
    pub(crate) bodies: DenialTemplates,
    pub(crate) body_type: BodyType,
    /// The index of `Content-Type` in `headers`, if the policy sets that header.
    pub(crate) content_type: Option<usize>,
    /// The result of [`Self::compile`]: the headers to send, by whether the request is denied and
    /// whether a limit warns.
    pub(crate) layouts: [[Box<[CompiledHeader]>; 2]; 2],
    /// The index and value of each header of an allow, if all are such numbers, as in most presets.
    pub(crate) allow_numbers: Option<Box<[(usize, BindingNumber)]>>,
    pub(crate) has_warnings: bool,
    /// Whether a template shows an attribute or the tier.
    pub(crate) shows_request: bool,
}

/// A header that one kind of reply sends, unless a placeholder has no value.
#[derive(Clone, Debug)]
pub(crate) struct CompiledHeader {
    /// The index in [`ReplyTemplates::headers`].
    pub(crate) index: usize,
    pub(crate) value: HeaderValue,
}

/// A header's value. Integers are most common, and need neither a template nor escaping.
#[derive(Clone, Debug)]
pub(crate) enum HeaderValue {
    Integer(ShownLimit, Field),
    RetryAfter(TimeFormat),
    /// Literal text, which was validated when the policy loaded.
    Constant(Box<str>),
    Text(Template),
}

/// One of the usual numbers of the binding limit.
#[derive(Clone, Copy, Debug)]
pub(crate) enum BindingNumber {
    Limit,
    Remaining,
    ResetSeconds,
    ResetEpoch,
}

impl HeaderValue {
    fn as_binding_number(&self) -> Option<BindingNumber> {
        let Self::Integer(ShownLimit::Binding, field) = self else { return None };
        match field {
            Field::Limit => Some(BindingNumber::Limit),
            Field::Remaining => Some(BindingNumber::Remaining),
            Field::Reset(TimeFormat::Seconds) => Some(BindingNumber::ResetSeconds),
            Field::Reset(TimeFormat::Epoch) => Some(BindingNumber::ResetEpoch),
            _ => None,
        }
    }

    fn new(template: &Template) -> Self {
        if let [TemplatePart::Value { placeholder, .. }] = template.parts[..] {
            match placeholder {
                Placeholder::Limit(shown, Quantity::Field(field)) if field.is_integer() => {
                    return Self::Integer(shown, field);
                }
                Placeholder::RetryAfter(time_format) if time_format.is_integer() => {
                    return Self::RetryAfter(time_format);
                }
                _ => {}
            }
        }
        match template.as_text() {
            Some(text) if text.len() <= VALUE_BYTES_MAX => Self::Constant(text.into()),
            _ => Self::Text(template.clone()),
        }
    }
}

/// The limits that a placeholder may show, and how to pick one of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LimitCandidates {
    pub(crate) pick: Pick,
    pub(crate) limits: Vec<ShownLimit>,
}

/// Templates that are selected by the cause of a denial. The other fields hold indexes into
/// `templates`.
#[derive(Clone, Debug, Default)]
pub(crate) struct DenialTemplates {
    pub(crate) templates: Vec<Template>,
    /// Indexed by the binding limit's index in the API.
    pub(crate) by_limit: Vec<Option<u16>>,
    /// Replaces `by_limit` if the cost can never fit.
    pub(crate) never_by_limit: Vec<Option<u16>>,
    pub(crate) by_rule: Vec<Option<u16>>,
}

/// A header's settings. Of those that apply, `denied` overrides `warned`, which overrides `always`.
/// A setting is `None` if the policy does not mention the header for that case.
#[derive(Clone, Debug)]
pub(crate) struct ReplyHeader {
    pub(crate) name: Box<str>,
    pub(crate) always: Option<HeaderSetting>,
    pub(crate) warned: Option<HeaderSetting>,
    pub(crate) denied: Option<HeaderSetting>,
}

#[derive(Clone, Debug)]
pub(crate) enum HeaderSetting {
    Send(Template),
    /// Suppresses the header, as in `Retry-After = false`.
    Omit,
}

impl HeaderSetting {
    #[inline]
    fn template(&self) -> Option<&Template> {
        match self {
            Self::Send(template) => Some(template),
            Self::Omit => None,
        }
    }
}

impl ReplyHeader {
    pub(crate) fn new(name: &str) -> Self {
        Self { name: name.into(), always: None, warned: None, denied: None }
    }

    pub(in crate::runtime) fn template_for(
        &self,
        verdict: Verdict,
        warns: bool,
    ) -> Option<&Template> {
        let denied = self.denied.as_ref().filter(|_| verdict == Verdict::Deny);
        let warned = self.warned.as_ref().filter(|_| warns);
        denied.or(warned).or(self.always.as_ref())?.template()
    }

    /// Returns the header's value on a denial, if the value has no placeholders and so needs no
    /// decision. Excludes `Content-Type`, because such a denial does not have the policy's body.
    pub(crate) fn constant_on_denial(&self) -> Option<&str> {
        self.template_for(Verdict::Deny, false)
            .and_then(Template::as_text)
            .filter(|_| !self.is_content_type())
    }

    pub(crate) fn is_content_type(&self) -> bool {
        self.name.eq_ignore_ascii_case(CONTENT_TYPE)
    }
}

impl ReplyTemplates {
    pub(crate) fn new(
        headers: Vec<ReplyHeader>,
        sources: Vec<LimitCandidates>,
        texts: Vec<DenialTemplates>,
        bodies: DenialTemplates,
        body_type: BodyType,
    ) -> Self {
        let mut reply = Self {
            content_type: headers.iter().position(ReplyHeader::is_content_type),
            headers,
            sources,
            texts,
            bodies,
            body_type,
            layouts: Default::default(),
            allow_numbers: None,
            has_warnings: false,
            shows_request: false,
        };
        reply.compile();
        reply
    }

    /// Derives from the templates what every reply would otherwise have to work out.
    fn compile(&mut self) {
        let layout = |verdict, warns| {
            let headers = self.headers.iter().enumerate().filter_map(|(index, header)| {
                let value = HeaderValue::new(header.template_for(verdict, warns)?);
                Some(CompiledHeader { index, value })
            });
            headers.collect()
        };
        self.layouts = [Verdict::Allow, Verdict::Deny]
            .map(|verdict| [false, true].map(|warns| layout(verdict, warns)));
        self.has_warnings = self.headers.iter().any(|header| header.warned.is_some());
        let numbers = self.layouts[0][0]
            .iter()
            .map(|header| Some((header.index, header.value.as_binding_number()?)));
        self.allow_numbers = if self.has_warnings { None } else { numbers.collect() };
        self.shows_request = self.shows_tier() || self.attributes().next().is_some();
    }

    pub(crate) fn header_names(&self) -> impl ExactSizeIterator<Item = &str> {
        self.headers.iter().map(|header| &*header.name)
    }

    pub(crate) fn placeholders(&self) -> impl Iterator<Item = Placeholder> {
        let headers = self.headers.iter();
        let headers = headers
            .flat_map(|header| [&header.always, &header.warned, &header.denied])
            .flatten()
            .filter_map(HeaderSetting::template);
        let keyed = self.texts.iter().chain([&self.bodies]).flat_map(|keyed| &keyed.templates);
        headers.chain(keyed).flat_map(Template::placeholders).map(|(placeholder, _)| placeholder)
    }

    /// Returns the attributes that the templates show, by their indexes in the API.
    pub(crate) fn attributes(&self) -> impl Iterator<Item = u16> {
        self.placeholders().filter_map(|placeholder| match placeholder {
            Placeholder::Attribute(index) => Some(index),
            _ => None,
        })
    }

    pub(crate) fn shows_tier(&self) -> bool {
        self.placeholders()
            .any(|placeholder| matches!(placeholder, Placeholder::Tier | Placeholder::TierName))
    }
}
