//! Reads `envoy` of an API: how it understands the calls of Envoy's rate limit service.

use crate::maxima::LIST_ENTRIES_MAX;

use super::document::EnvoyText;
use super::error::Errors;
use super::keys::{Keys, choice, entries_or, report_if_too_many, table_or, texts};
use super::tree::TomlEntry;
use super::words::{CountedDescriptors, DescriptorKeys};

pub(super) fn envoy(entry: &TomlEntry, errors: &mut Errors) -> EnvoyText {
    let mut envoy = EnvoyText { span: Some(entry.key.span), ..EnvoyText::default() };
    let Some(table) = table_or(&entry.node, "write `envoy.keys = \"plain\"`", errors) else {
        return envoy;
    };

    let mut keys = Keys::new(table);
    if let Some(entry) = keys.take("keys") {
        let known = DescriptorKeys::ALL.map(|keys| (keys.name(), keys));
        envoy.keys = choice(&entry.node, &known, errors).unwrap_or_default();
    }
    if let Some(entry) = keys.take("descriptors") {
        let known = CountedDescriptors::ALL.map(|counted| (counted.name(), counted));
        envoy.descriptors = choice(&entry.node, &known, errors).unwrap_or_default();
    }

    if let Some(entry) = keys.take("replaces") {
        let help = "name the limit that replaces, as in `envoy.replaces.vip = [\"usual\"]`";
        for entry in entries_or(&entry.node, help, errors) {
            let names = texts(&entry.node, errors);
            report_if_too_many("entries", names.len(), LIST_ENTRIES_MAX, entry.key.span, errors);
            envoy.replaces.push((entry.key.clone(), names.into_iter().cloned().collect()));
        }
    }

    keys.finish(errors);
    envoy
}
