//! Enums for the policy settings that take one of a fixed set of keywords.

/// What a rule does with the requests that it matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RuleEffect {
    Deny,
    /// Allows the request without checking any limit.
    Bypass,
}

impl RuleEffect {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Deny => "deny",
            Self::Bypass => "bypass",
        }
    }
}

/// Whether a limit is enforced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Mode {
    Enforce,
    /// The limit counts requests and is reported, but never denies.
    Shadow,
    /// The limit has no effect, but still appears in listings and explanations.
    Off,
}

impl Mode {
    pub const ALL: [Self; 3] = [Self::Enforce, Self::Shadow, Self::Off];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Enforce => "enforce",
            Self::Shadow => "shadow",
            Self::Off => "off",
        }
    }
}

/// How headers choose among several limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pick {
    /// The first listed limit that applies to the request.
    First,
    /// The binding limit among those listed.
    Binding,
}

/// The format of a denial's body.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum BodyType {
    #[default]
    Json,
    Text,
}

impl BodyType {
    pub(crate) const ALL: [Self; 2] = [Self::Json, Self::Text];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Json => "json",
            Self::Text => "text",
        }
    }

    pub(crate) const fn content_type(self) -> &'static str {
        match self {
            Self::Json => "application/json",
            Self::Text => "text/plain; charset=utf-8",
        }
    }
}

/// What a limit does when no exact decision is available. Ordered from least to most strict.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum WhenUnavailable {
    /// Fail open.
    Allow,
    /// Use local fallback: the node decides from its table and the units it has admitted locally.
    #[default]
    Local,
    /// Fail closed. Takes precedence if a request's limits disagree.
    Deny,
}

impl WhenUnavailable {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Allow => "allow",
            Self::Local => "local",
            Self::Deny => "deny",
        }
    }
}

/// How a cluster decides a limit's checks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AnswerFrom {
    /// Replicate before responding.
    #[default]
    Log,
    /// Decide from a quota share, and replicate asynchronously.
    Memory,
}

impl AnswerFrom {
    pub(crate) const ALL: [Self; 2] = [Self::Log, Self::Memory];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Log => "log",
            Self::Memory => "memory",
        }
    }
}

/// How the keys of Envoy descriptors are interpreted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum DescriptorKeys {
    /// Keys such as `path`, `tier` and `limit` have their built-in meaning.
    #[default]
    Special,
    /// No key is special and values are plain strings, as in envoyproxy/ratelimit.
    Plain,
}

impl DescriptorKeys {
    pub(crate) const ALL: [Self; 2] = [Self::Special, Self::Plain];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Special => "special",
            Self::Plain => "plain",
        }
    }
}

/// Which descriptors of an Envoy call are counted as requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum CountedDescriptors {
    #[default]
    All,
    /// Only the first. Kuadrant sends labels in a second descriptor.
    First,
}

impl CountedDescriptors {
    pub(crate) const ALL: [Self; 2] = [Self::All, Self::First];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::All => "all",
            Self::First => "first",
        }
    }
}
