//! Helpers that compile policies for tests. `runtime` must not import the compiler, so its tests
//! use these helpers instead.

use tollkeeper_engine::key::Seed;

#[cfg(test)]
pub(crate) use super::compile::overrides::OverrideText;
#[cfg(test)]
pub(crate) use super::compiled::BUILT_IN;
pub(crate) use super::compiled::{Policy, Source};
#[cfg(test)]
pub(crate) use super::examples::EXAMPLES;
#[cfg(test)]
pub(crate) use super::id_registry::IdRegistry;

pub(crate) const SEED: Seed = Seed::new([7; 16]);

/// Compiles `sources` with a fixed seed, and panics if the policy has errors.
pub fn compile(sources: &[Source<'_>]) -> Policy {
    Policy::compile(sources, &SEED).unwrap_or_else(|errors| panic!("{errors}"))
}

/// Compiles a policy that consists of one file, and panics if it has errors.
pub fn compile_text(text: &str) -> Policy {
    compile(&[Source { name: "p.toml", text }])
}

/// Returns the policy's error messages, or an empty list if it compiles.
pub fn errors_of(text: &str) -> Vec<String> {
    match Policy::compile(&[Source { name: "p.toml", text }], &SEED) {
        Ok(_) => Vec::new(),
        Err(errors) => errors.iter().map(|error| error.message.clone()).collect(),
    }
}
