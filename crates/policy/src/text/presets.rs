//! Presets: sets of headers that other rate limiters and APIs send.

use super::field::{Field, Form};

/// A set of headers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Preset {
    pub(crate) name: &'static str,
    /// The roles that `from` must give limits to. Empty if all headers show the same limit.
    pub(crate) roles: &'static [&'static str],
    pub(crate) headers: &'static [PresetHeader],
}

/// One header of a preset. It is on every reply.
#[derive(Debug)]
pub(crate) struct PresetHeader {
    pub(crate) name: &'static str,
    pub(crate) source: PresetSource,
    pub(crate) value: &'static [Piece],
}

/// The limits that a header may show. It shows the first of them that applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PresetSource {
    /// Those in `from`.
    From,
    /// Those in `from` for this role.
    Role(&'static str),
    /// Those in `from` that have a window with this name, or all such limits if `from` is missing.
    /// The header is left out if there is none.
    Window(&'static str),
}

/// A piece of a header's value.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Piece {
    Text(&'static str),
    Field(Field),
    /// The quota or what remains, as an integer of a structured field.
    Integer(Field),
    /// The quantity that `reset` names, or else this one.
    Reset(Field),
    /// The name of the limit.
    Name,
    /// The limit as a structured field: `"name";r=50;t=30`.
    Item(ItemKeys),
    /// All limits that apply, with quota and window.
    Policies(PolicyForm),
}

/// The parameters of a [`Piece::Item`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ItemKeys {
    /// For the units that remain.
    pub(crate) units: u8,
    /// For the seconds until there are more.
    pub(crate) seconds: u8,
}

/// How [`Piece::Policies`] writes each limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PolicyForm {
    /// `"name";q=100;w=60`.
    Named,
    /// `100;w=60`.
    Plain,
    /// `100;w=60;name="name"`.
    Envoy,
}

/// Names of all presets.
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

const LIMIT: Piece = Piece::Field(Field::Limit);
const REMAINING: Piece = Piece::Field(Field::Remaining);
const LIMIT_INTEGER: Piece = Piece::Integer(Field::Limit);
const REMAINING_INTEGER: Piece = Piece::Integer(Field::Remaining);
const SECONDS: Field = Field::Reset(Form::Seconds);
const EPOCH: Field = Field::Reset(Form::Epoch);
const GO: Field = Field::Reset(Form::Go);
const RFC3339: Field = Field::Reset(Form::Rfc3339);

const fn header(name: &'static str, value: &'static [Piece]) -> PresetHeader {
    PresetHeader { name, source: PresetSource::From, value }
}

const fn of_role(name: &'static str, role: &'static str, value: &'static [Piece]) -> PresetHeader {
    PresetHeader { name, source: PresetSource::Role(role), value }
}

const fn of_window(
    name: &'static str,
    window: &'static str,
    value: &'static [Piece],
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
            header("X-RateLimit-Reset", &[Piece::Reset(EPOCH)]),
        ],
    },
    Preset {
        name: "ietf-12",
        roles: &[],
        headers: &[
            header("RateLimit-Policy", &[Piece::Policies(PolicyForm::Named)]),
            header("RateLimit", &[Piece::Item(ItemKeys { units: b'a', seconds: b'w' })]),
        ],
    },
    Preset {
        name: "ietf-10",
        roles: &[],
        headers: &[
            header("RateLimit-Policy", &[Piece::Policies(PolicyForm::Named)]),
            header("RateLimit", &[Piece::Item(ItemKeys { units: b'r', seconds: b't' })]),
        ],
    },
    Preset {
        name: "ietf-07",
        roles: &[],
        headers: &[
            header("RateLimit-Policy", &[Piece::Policies(PolicyForm::Plain)]),
            header(
                "RateLimit",
                &[
                    Piece::Text("limit="),
                    LIMIT_INTEGER,
                    Piece::Text(", remaining="),
                    REMAINING_INTEGER,
                    Piece::Text(", reset="),
                    Piece::Reset(SECONDS),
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
            header("RateLimit-Reset", &[Piece::Reset(SECONDS)]),
            header("RateLimit-Policy", &[Piece::Policies(PolicyForm::Plain)]),
        ],
    },
    Preset {
        name: "polli-03",
        roles: &[],
        headers: &[
            header(
                "X-RateLimit-Limit",
                &[LIMIT_INTEGER, Piece::Text(", "), Piece::Policies(PolicyForm::Envoy)],
            ),
            header("X-RateLimit-Remaining", &[REMAINING_INTEGER]),
            header("X-RateLimit-Reset", &[Piece::Reset(SECONDS)]),
        ],
    },
    Preset {
        name: "github",
        roles: &[],
        headers: &[
            header("x-ratelimit-limit", &[LIMIT]),
            header("x-ratelimit-remaining", &[REMAINING]),
            header("x-ratelimit-used", &[Piece::Field(Field::Used)]),
            header("x-ratelimit-reset", &[Piece::Reset(EPOCH)]),
            header("x-ratelimit-resource", &[Piece::Name]),
        ],
    },
    Preset {
        name: "twitter",
        roles: &[],
        headers: &[
            header("x-rate-limit-limit", &[LIMIT]),
            header("x-rate-limit-remaining", &[REMAINING]),
            header("x-rate-limit-reset", &[Piece::Reset(EPOCH)]),
        ],
    },
    Preset {
        name: "openai",
        roles: &["requests", "tokens"],
        headers: &[
            of_role("x-ratelimit-limit-requests", "requests", &[LIMIT]),
            of_role("x-ratelimit-limit-tokens", "tokens", &[LIMIT]),
            of_role("x-ratelimit-remaining-requests", "requests", &[REMAINING]),
            of_role("x-ratelimit-remaining-tokens", "tokens", &[REMAINING]),
            of_role("x-ratelimit-reset-requests", "requests", &[Piece::Reset(GO)]),
            of_role("x-ratelimit-reset-tokens", "tokens", &[Piece::Reset(GO)]),
        ],
    },
    Preset {
        name: "anthropic",
        roles: &["requests", "tokens", "input_tokens", "output_tokens"],
        headers: &[
            of_role("anthropic-ratelimit-requests-limit", "requests", &[LIMIT]),
            of_role("anthropic-ratelimit-requests-remaining", "requests", &[REMAINING]),
            of_role("anthropic-ratelimit-requests-reset", "requests", &[Piece::Reset(RFC3339)]),
            of_role("anthropic-ratelimit-tokens-limit", "tokens", &[LIMIT]),
            of_role("anthropic-ratelimit-tokens-remaining", "tokens", &[REMAINING]),
            of_role("anthropic-ratelimit-tokens-reset", "tokens", &[Piece::Reset(RFC3339)]),
            of_role("anthropic-ratelimit-input-tokens-limit", "input_tokens", &[LIMIT]),
            of_role("anthropic-ratelimit-input-tokens-remaining", "input_tokens", &[REMAINING]),
            of_role(
                "anthropic-ratelimit-input-tokens-reset",
                "input_tokens",
                &[Piece::Reset(RFC3339)],
            ),
            of_role("anthropic-ratelimit-output-tokens-limit", "output_tokens", &[LIMIT]),
            of_role("anthropic-ratelimit-output-tokens-remaining", "output_tokens", &[REMAINING]),
            of_role(
                "anthropic-ratelimit-output-tokens-reset",
                "output_tokens",
                &[Piece::Reset(RFC3339)],
            ),
        ],
    },
    Preset {
        name: "kong",
        roles: &[],
        headers: &[
            of_window("X-RateLimit-Limit-Second", "second", &[LIMIT]),
            of_window("X-RateLimit-Remaining-Second", "second", &[REMAINING]),
            of_window("X-RateLimit-Limit-Minute", "minute", &[LIMIT]),
            of_window("X-RateLimit-Remaining-Minute", "minute", &[REMAINING]),
            of_window("X-RateLimit-Limit-Hour", "hour", &[LIMIT]),
            of_window("X-RateLimit-Remaining-Hour", "hour", &[REMAINING]),
            of_window("X-RateLimit-Limit-Day", "day", &[LIMIT]),
            of_window("X-RateLimit-Remaining-Day", "day", &[REMAINING]),
            of_window("X-RateLimit-Limit-Month", "month", &[LIMIT]),
            of_window("X-RateLimit-Remaining-Month", "month", &[REMAINING]),
            of_window("X-RateLimit-Limit-Year", "year", &[LIMIT]),
            of_window("X-RateLimit-Remaining-Year", "year", &[REMAINING]),
            header("RateLimit-Limit", &[LIMIT_INTEGER]),
            header("RateLimit-Remaining", &[REMAINING_INTEGER]),
            header("RateLimit-Reset", &[Piece::Reset(SECONDS)]),
        ],
    },
];

/// The preset with this name.
pub(crate) fn preset(name: &str) -> Option<Preset> {
    PRESETS.iter().find(|preset| preset.name == name).copied()
}

impl Preset {
    /// Whether one of its headers can show another quantity, named by `reset`.
    pub(crate) fn shows_reset(&self) -> bool {
        let mut pieces = self.headers.iter().flat_map(|header| header.value);
        pieces.any(|piece| matches!(piece, Piece::Reset(_)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_preset_has_a_name_and_uses_its_roles() {
        for name in NAMES {
            let preset = preset(name).unwrap();
            assert_eq!(preset.name, name);
            for role in preset.roles {
                assert!(preset.headers.iter().any(|h| h.source == PresetSource::Role(role)));
            }
        }
        assert_eq!(PRESETS.len(), NAMES.len());
    }
}
