//! An API's `envoy` table, which says how to interpret calls to Envoy's rate limit service.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::text::document::EnvoyText;
use crate::text::keywords::{CountedDescriptors, DescriptorKeys};

#[derive(Clone)]
pub struct EnvoySettings {
    pub(crate) text: Arc<EnvoyText>,
}

impl EnvoySettings {
    /// Returns whether descriptor keys have no special meaning (`envoy.keys = "plain"`).
    pub fn has_plain_keys(&self) -> bool {
        self.text.keys == DescriptorKeys::Plain
    }

    pub fn counts_only_first_descriptor(&self) -> bool {
        self.text.descriptors == CountedDescriptors::First
    }

    pub fn has_replacements(&self) -> bool {
        !self.text.replaces.is_empty()
    }

    /// Returns the limits and rules that those in `names` replace, according to `envoy.replaces`.
    pub fn replaced_by(&self, names: &BTreeSet<&str>) -> BTreeSet<&str> {
        let replacing = self.text.replaces.iter().filter(|(name, _)| names.contains(&*name.value));
        replacing.flat_map(|(_, replaced)| replaced).map(|name| name.value.as_str()).collect()
    }
}
