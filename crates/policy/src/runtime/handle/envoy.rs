//! The table `envoy` of an API.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::text::document::EnvoyText;
use crate::text::keywords::{CountedDescriptors, DescriptorKeys};

/// How an API reads the calls of Envoy's rate limit service.
#[derive(Clone)]
pub struct EnvoySettings {
    pub(crate) text: Arc<EnvoyText>,
}

impl EnvoySettings {
    /// Whether the key of a descriptor is only a key: `envoy.keys = "plain"`.
    pub fn has_plain_keys(&self) -> bool {
        self.text.keys == DescriptorKeys::Plain
    }

    /// Whether only the first descriptor of a call counts: `envoy.descriptors = "first"`.
    pub fn counts_only_first_descriptor(&self) -> bool {
        self.text.descriptors == CountedDescriptors::First
    }

    /// Whether some limit or rule replaces another: `envoy.replaces`.
    pub fn has_replacements(&self) -> bool {
        !self.text.replaces.is_empty()
    }

    /// The names of the limits and rules that these replace.
    pub fn replaced_by(&self, names: &BTreeSet<&str>) -> BTreeSet<&str> {
        let replacing = self.text.replaces.iter().filter(|(name, _)| names.contains(&*name.value));
        replacing.flat_map(|(_, replaced)| replaced).map(|name| name.value.as_str()).collect()
    }
}
