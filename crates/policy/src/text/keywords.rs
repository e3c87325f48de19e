//! Settings that are one of a few words.

/// What a rule does with a request that it matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RuleEffect {
    /// Denies it.
    Deny,
    /// Allows it without looking at any limit.
    Bypass,
}

impl RuleEffect {
    /// The word in a policy.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Deny => "deny",
            Self::Bypass => "bypass",
        }
    }
}

/// Whether a limit is in force.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Mode {
    /// The limit is in force.
    Enforce,
    /// The limit counts and is reported, but denies nothing.
    Shadow,
    /// The limit does nothing. It is only listed and explained.
    Off,
}

impl Mode {
    /// All modes.
    pub const ALL: [Self; 3] = [Self::Enforce, Self::Shadow, Self::Off];

    /// The word in a policy.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Enforce => "enforce",
            Self::Shadow => "shadow",
            Self::Off => "off",
        }
    }
}

/// Which of several limits a header shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pick {
    /// The first that applies.
    First,
    /// The binding one.
    Binding,
}

/// What the bodies of denials are.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum BodyType {
    #[default]
    Json,
    Text,
}

impl BodyType {
    /// All types.
    pub(crate) const ALL: [Self; 2] = [Self::Json, Self::Text];

    /// The word in a policy.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Json => "json",
            Self::Text => "text",
        }
    }

    /// The value of the header `Content-Type`.
    pub(crate) const fn content_type(self) -> &'static str {
        match self {
            Self::Json => "application/json",
            Self::Text => "text/plain; charset=utf-8",
        }
    }
}

/// What to answer during an outage, when a limit cannot be decided.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum WhenUnavailable {
    /// Allow the request.
    Allow,
    /// The node decides by itself, by its table and what it has admitted since.
    #[default]
    Local,
    /// Deny the request. If limits differ, this wins.
    Deny,
}

impl WhenUnavailable {
    /// The word in a policy.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Allow => "allow",
            Self::Local => "local",
            Self::Deny => "deny",
        }
    }
}

/// How a cluster allows a check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AnswerFrom {
    /// The node answers once the log has the charge.
    #[default]
    Log,
    /// The node answers at once, within its share of each counter, and tells the log afterwards.
    Memory,
}

impl AnswerFrom {
    pub(crate) const ALL: [Self; 2] = [Self::Log, Self::Memory];

    /// The word in a policy.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Log => "log",
            Self::Memory => "memory",
        }
    }
}

/// What the keys of Envoy's descriptors mean.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum DescriptorKeys {
    /// Some have a meaning of their own, such as `path`, `tier` and `limit`.
    #[default]
    Special,
    /// A key is only a key, and a value is only text, as in envoyproxy/ratelimit.
    Plain,
}

impl DescriptorKeys {
    pub(crate) const ALL: [Self; 2] = [Self::Special, Self::Plain];

    /// The word in a policy.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Special => "special",
            Self::Plain => "plain",
        }
    }
}

/// Which descriptors of a call of Envoy are requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum CountedDescriptors {
    #[default]
    All,
    /// Only the first. Kuadrant sends labels in a second one.
    First,
}

impl CountedDescriptors {
    pub(crate) const ALL: [Self; 2] = [Self::All, Self::First];

    /// The word in a policy.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::All => "all",
            Self::First => "first",
        }
    }
}
