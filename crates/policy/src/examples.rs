//! The example policies, embedded for use in tests.

use super::Source;

/// The built-in policy and the policies in `examples/policies`.
pub const EXAMPLES: [Source<'static>; 7] = [
    Source { name: "media", text: include_str!("media.toml") },
    Source { name: "chat", text: include_str!("../../../examples/policies/chat.toml") },
    Source { name: "generate", text: include_str!("../../../examples/policies/generate.toml") },
    Source { name: "vault", text: include_str!("../../../examples/policies/vault.toml") },
    Source { name: "studio", text: include_str!("../../../examples/policies/studio.toml") },
    Source { name: "llm", text: include_str!("../../../examples/policies/llm.toml") },
    Source { name: "github", text: include_str!("../../../examples/policies/github.toml") },
];

#[cfg(test)]
pub(crate) mod tests;
