//! Templates for the headers, texts and bodies of an API's replies.

use tollkeeper_engine::decision::Verdict;

use crate::text::field::{Field, TimeFormat};
use crate::text::keywords::{BodyType, Pick};

use super::template::{Placeholder, Quantity, ShownLimit, Template};

/// The header with which a policy replaces the type of its bodies.
pub(crate) const CONTENT_TYPE: &str = "Content-Type";

/// The templates of one API. All its handles share them.
#[derive(Clone, Debug)]
pub(crate) struct ReplyTemplates {
    pub(crate) headers: Vec<ReplyHeader>,
    /// The limits from which [`ShownLimit::From`] picks one.
    pub(crate) sources: Vec<LimitCandidates>,
    pub(crate) texts: Vec<DenialTemplates>,
    pub(crate) bodies: DenialTemplates,
    pub(crate) body_type: BodyType,
    /// The index of [`CONTENT_TYPE`] among the headers, if the policy sets it.
    pub(crate) content_type: Option<usize>,
}

/// Limits of which a reply shows one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LimitCandidates {
    pub(crate) pick: Pick,
    pub(crate) limits: Vec<ShownLimit>,
}

/// Templates of which the limit or rule that denied picks one.
#[derive(Clone, Debug, Default)]
pub(crate) struct DenialTemplates {
    pub(crate) templates: Vec<Template>,
    /// For each limit of the API the index of its template.
    pub(crate) by_limit: Vec<Option<u16>>,
    /// The same for requests that would never pass the limit.
    pub(crate) never_by_limit: Vec<Option<u16>>,
    /// For each rule of the API the index of its template.
    pub(crate) by_rule: Vec<Option<u16>>,
}

/// One header of a reply. If several of its settings apply, `denied` wins over `warned`, and that
/// wins over `always`. A setting is `None` if the policy does not mention the header there.
#[derive(Clone, Debug)]
pub(crate) struct ReplyHeader {
    pub(crate) name: Box<str>,
    /// For every reply.
    pub(crate) always: Option<HeaderSetting>,
    /// If a limit warns.
    pub(crate) warned: Option<HeaderSetting>,
    /// If the request is denied.
    pub(crate) denied: Option<HeaderSetting>,
}

/// What a policy says about a header for one kind of reply.
#[derive(Clone, Debug)]
pub(crate) enum HeaderSetting {
    Send(Template),
    /// The header is left out, as with `Retry-After = false`.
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

    /// Its value on a denial without quantities, if it is the same for all requests. Such a
    /// denial lacks the policy's body, and so its type.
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
    pub(crate) fn header_names(&self) -> impl ExactSizeIterator<Item = &str> {
        self.headers.iter().map(|header| &*header.name)
    }

    /// Everything that the templates show.
    pub(crate) fn placeholders(&self) -> impl Iterator<Item = Placeholder> {
        let headers = self.headers.iter();
        let headers = headers
            .flat_map(|header| [&header.always, &header.warned, &header.denied])
            .flatten()
            .filter_map(HeaderSetting::template);
        let keyed = self.texts.iter().chain([&self.bodies]).flat_map(|keyed| &keyed.templates);
        headers.chain(keyed).flat_map(Template::placeholders).map(|(placeholder, _)| placeholder)
    }

    /// Attributes of the request that the templates show, by index.
    pub(crate) fn attributes(&self) -> impl Iterator<Item = u16> {
        self.placeholders().filter_map(|placeholder| match placeholder {
            Placeholder::Attribute(index) => Some(index),
            _ => None,
        })
    }

    /// Whether they need version 2 of the language, see [`Policy::language`].
    ///
    /// [`Policy::language`]: crate::Policy::language
    pub(crate) fn needs_language_2(&self) -> bool {
        self.body_type == BodyType::Text || self.placeholders().any(is_http_date)
    }

    /// Whether any template shows the customer's tier.
    pub(crate) fn shows_tier(&self) -> bool {
        self.placeholders()
            .any(|placeholder| matches!(placeholder, Placeholder::Tier | Placeholder::TierName))
    }
}

fn is_http_date(placeholder: Placeholder) -> bool {
    match placeholder {
        Placeholder::RetryAfter(time_format)
        | Placeholder::Limit(
            _,
            Quantity::Field(Field::Reset(time_format) | Field::Next(time_format)),
        ) => time_format == TimeFormat::HttpDate,
        _ => false,
    }
}
