//! Header presets, which reproduce the rate limit headers of the IETF drafts and of well-known
//! APIs.

use super::field::{Field, TimeFormat};

#[derive(Clone, Copy, Debug)]
pub(crate) struct Preset {
    pub(crate) name: &'static str,
    /// The roles that `headers.from` assigns limits to. Empty if the preset shows a single limit.
    pub(crate) roles: &'static [&'static str],
    pub(crate) headers: &'static [PresetHeader],
}

/// A header that a preset adds to every reply.
#[derive(Debug)]
pub(crate) struct PresetHeader {
    pub(crate) name: &'static str,
    pub(crate) source: PresetSource,
    pub(crate) value: &'static [PresetPart],
}

/// The limits that a preset header may describe. The first that applies is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PresetSource {
    /// The limits in `headers.from`.
    From,
    /// The limits that `headers.from` assigns to this role.
    Role(&'static str),
    /// The limits in `headers.from`, or all limits if it is absent, that have a window with this
    /// name. The header is omitted if there are none.
    Window(&'static str),
}

/// A part of a preset header's value.
#[derive(Clone, Copy, Debug)]
pub(crate) enum PresetPart {
    Text(&'static str),
    Field(Field),
    /// A field formatted as an integer of an HTTP structured field.
    Integer(Field),
    /// The reset time. `headers.reset` can replace the field.
    Reset(Field),
    /// The limit's name.
    Name,
    /// An item of the IETF `RateLimit` header, such as `"name";r=50;t=30`.
    Item(ItemKeys),
    /// The quota and window of every limit that applies.
    Policies(PolicyForm),
}

/// The one-letter parameter names of a `RateLimit` item, which differ between drafts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ItemKeys {
    /// The parameter for the remaining units.
    pub(crate) units: u8,
    /// The parameter for the seconds until more units are available.
    pub(crate) seconds: u8,
}

/// The syntax of an entry in a list of quotas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PolicyForm {
    /// `"LIMIT";q=UNITS;w=SECONDS`
    Named,
    /// `UNITS;w=SECONDS`
    Plain,
    /// `UNITS;w=SECONDS;name="LIMIT"`
    Envoy,
}

pub(crate) const NAMES: [&str; 12] = [
    "x-ratelimit",
    "ietf-12",
    "ietf-10",
    "ietf-07",
    "ietf-06",
    "polli-03",
    "github",
    "twitter",
    "openai",
    "anthropic",
    "kong",
    "none",
];

const LIMIT: PresetPart = PresetPart::Field(Field::Limit);
const REMAINING: PresetPart = PresetPart::Field(Field::Remaining);
const LIMIT_INTEGER: PresetPart = PresetPart::Integer(Field::Limit);
const REMAINING_INTEGER: PresetPart = PresetPart::Integer(Field::Remaining);
const SECONDS: Field = Field::Reset(TimeFormat::Seconds);
const EPOCH: Field = Field::Reset(TimeFormat::Epoch);
const GO: Field = Field::Reset(TimeFormat::Go);
const RFC3339: Field = Field::Reset(TimeFormat::Rfc3339);

const fn header(name: &'static str, value: &'static [PresetPart]) -> PresetHeader {
    PresetHeader { name, source: PresetSource::From, value }
}

const fn role_header(
    name: &'static str,
    role: &'static str,
    value: &'static [PresetPart],
) -> PresetHeader {
    PresetHeader { name, source: PresetSource::Role(role), value }
}

const fn window_header(
    name: &'static str,
    window: &'static str,
    value: &'static [PresetPart],
) -> PresetHeader {
    PresetHeader { name, source: PresetSource::Window(window), value }
}

const PRESETS: [Preset; 12] = [
    Preset { name: "none", roles: &[], headers: &[] },
    Preset {
        name: "x-ratelimit",
        roles: &[],
        headers: &[
            header("X-RateLimit-Limit", &[LIMIT]),
            header("X-RateLimit-Remaining", &[REMAINING]),
            header("X-RateLimit-Reset", &[PresetPart::Reset(EPOCH)]),
        ],
    },
    Preset {
        name: "ietf-12",
        roles: &[],
        headers: &[
            header("RateLimit-Policy", &[PresetPart::Policies(PolicyForm::Named)]),
            header("RateLimit", &[PresetPart::Item(ItemKeys { units: b'a', seconds: b'w' })]),
        ],
    },
    Preset {
        name: "ietf-10",
        roles: &[],
        headers: &[
            header("RateLimit-Policy", &[PresetPart::Policies(PolicyForm::Named)]),
            header("RateLimit", &[PresetPart::Item(ItemKeys { units: b'r', seconds: b't' })]),
        ],
    },
    Preset {
        name: "ietf-07",
        roles: &[],
        headers: &[
            header("RateLimit-Policy", &[PresetPart::Policies(PolicyForm::Plain)]),
            header(
                "RateLimit",
                &[
                    PresetPart::Text("limit="),
                    LIMIT_INTEGER,
                    PresetPart::Text(", remaining="),
                    REMAINING_INTEGER,
                    PresetPart::Text(", reset="),
                    PresetPart::Reset(SECONDS),
                ],
            ),
        ],
    },
    Preset {
        name: "ietf-06",
        roles: &[],
        headers: &[
            header("RateLimit-Limit", &[LIMIT_INTEGER]),
            header("RateLimit-Remaining", &[REMAINING_INTEGER]),
            header("RateLimit-Reset", &[PresetPart::Reset(SECONDS)]),
            header("RateLimit-Policy", &[PresetPart::Policies(PolicyForm::Plain)]),
        ],
    },
    Preset {
        name: "polli-03",
        roles: &[],
        headers: &[
            header(
                "X-RateLimit-Limit",
                &[LIMIT_INTEGER, PresetPart::Text(", "), PresetPart::Policies(PolicyForm::Envoy)],
            ),
            header("X-RateLimit-Remaining", &[REMAINING_INTEGER]),
            header("X-RateLimit-Reset", &[PresetPart::Reset(SECONDS)]),
        ],
    },
    Preset {
        name: "github",
        roles: &[],
        headers: &[
            header("x-ratelimit-limit", &[LIMIT]),
            header("x-ratelimit-remaining", &[REMAINING]),
            header("x-ratelimit-used", &[PresetPart::Field(Field::Used)]),
            header("x-ratelimit-reset", &[PresetPart::Reset(EPOCH)]),
            header("x-ratelimit-resource", &[PresetPart::Name]),
        ],
    },
    Preset {
        name: "twitter",
        roles: &[],
        headers: &[
            header("x-rate-limit-limit", &[LIMIT]),
            header("x-rate-limit-remaining", &[REMAINING]),
            header("x-rate-limit-reset", &[PresetPart::Reset(EPOCH)]),
        ],
    },
    Preset {
        name: "openai",
        roles: &["requests", "tokens"],
        headers: &[
            role_header("x-ratelimit-limit-requests", "requests", &[LIMIT]),
            role_header("x-ratelimit-limit-tokens", "tokens", &[LIMIT]),
            role_header("x-ratelimit-remaining-requests", "requests", &[REMAINING]),
            role_header("x-ratelimit-remaining-tokens", "tokens", &[REMAINING]),
            role_header("x-ratelimit-reset-requests", "requests", &[PresetPart::Reset(GO)]),
            role_header("x-ratelimit-reset-tokens", "tokens", &[PresetPart::Reset(GO)]),
        ],
    },
    Preset {
        name: "anthropic",
        roles: &["requests", "tokens", "input_tokens", "output_tokens"],
        headers: &[
            role_header("anthropic-ratelimit-requests-limit", "requests", &[LIMIT]),
            role_header("anthropic-ratelimit-requests-remaining", "requests", &[REMAINING]),
            role_header(
                "anthropic-ratelimit-requests-reset",
                "requests",
                &[PresetPart::Reset(RFC3339)],
            ),
            role_header("anthropic-ratelimit-tokens-limit", "tokens", &[LIMIT]),
            role_header("anthropic-ratelimit-tokens-remaining", "tokens", &[REMAINING]),
            role_header(
                "anthropic-ratelimit-tokens-reset",
                "tokens",
                &[PresetPart::Reset(RFC3339)],
            ),
            role_header("anthropic-ratelimit-input-tokens-limit", "input_tokens", &[LIMIT]),
            role_header("anthropic-ratelimit-input-tokens-remaining", "input_tokens", &[REMAINING]),
            role_header(
                "anthropic-ratelimit-input-tokens-reset",
                "input_tokens",
                &[PresetPart::Reset(RFC3339)],
            ),
            role_header("anthropic-ratelimit-output-tokens-limit", "output_tokens", &[LIMIT]),
            role_header(
                "anthropic-ratelimit-output-tokens-remaining",
                "output_tokens",
                &[REMAINING],
            ),
            role_header(
                "anthropic-ratelimit-output-tokens-reset",
                "output_tokens",
                &[PresetPart::Reset(RFC3339)],
            ),
        ],
    },
    Preset {
        name: "kong",
        roles: &[],
        headers: &[
            window_header("X-RateLimit-Limit-Second", "second", &[LIMIT]),
            window_header("X-RateLimit-Remaining-Second", "second", &[REMAINING]),
            window_header("X-RateLimit-Limit-Minute", "minute", &[LIMIT]),
            window_header("X-RateLimit-Remaining-Minute", "minute", &[REMAINING]),
            window_header("X-RateLimit-Limit-Hour", "hour", &[LIMIT]),
            window_header("X-RateLimit-Remaining-Hour", "hour", &[REMAINING]),
            window_header("X-RateLimit-Limit-Day", "day", &[LIMIT]),
            window_header("X-RateLimit-Remaining-Day", "day", &[REMAINING]),
            window_header("X-RateLimit-Limit-Month", "month", &[LIMIT]),
            window_header("X-RateLimit-Remaining-Month", "month", &[REMAINING]),
            window_header("X-RateLimit-Limit-Year", "year", &[LIMIT]),
            window_header("X-RateLimit-Remaining-Year", "year", &[REMAINING]),
            header("RateLimit-Limit", &[LIMIT_INTEGER]),
            header("RateLimit-Remaining", &[REMAINING_INTEGER]),
            header("RateLimit-Reset", &[PresetPart::Reset(SECONDS)]),
        ],
    },
];

pub(crate) fn find_preset(name: &str) -> Option<Preset> {
    PRESETS.iter().find(|preset| preset.name == name).copied()
}

impl Preset {
    /// Returns whether the preset has a reset time that `headers.reset` can replace.
    pub(crate) fn shows_reset(&self) -> bool {
        let mut preset_parts = self.headers.iter().flat_map(|header| header.value);
        preset_parts.any(|preset_part| matches!(preset_part, PresetPart::Reset(_)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_preset_has_a_name_and_uses_its_roles() {
        for name in NAMES {
            let preset = find_preset(name).unwrap();
            assert_eq!(preset.name, name);
            for role in preset.roles {
                assert!(preset.headers.iter().any(|h| h.source == PresetSource::Role(role)));
            }
        }
        assert_eq!(PRESETS.len(), NAMES.len());
    }
}
