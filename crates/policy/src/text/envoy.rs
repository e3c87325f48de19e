//! Parses an API's `envoy` table, which controls how Envoy's rate limit descriptors are
//! interpreted.

use crate::maxima::LIST_ENTRIES_MAX;

use super::document::EnvoyText;
use super::error::Errors;
use super::keywords::{CountedDescriptors, DescriptorKeys};
use super::table_reader::{
    TableReader, read_choice, read_entries_with_help, read_table_with_help, read_texts,
    report_if_too_many,
};
use super::tree::TomlEntry;

pub(super) fn read_envoy(entry: &TomlEntry, errors: &mut Errors) -> EnvoyText {
    let mut envoy = EnvoyText { span: Some(entry.key.span), ..EnvoyText::default() };
    let Some(table) = read_table_with_help(&entry.node, "write `envoy.keys = \"plain\"`", errors)
    else {
        return envoy;
    };

    let mut table_reader = TableReader::new(table);
    if let Some(entry) = table_reader.lookup("keys") {
        let known = DescriptorKeys::ALL.map(|table_reader| (table_reader.name(), table_reader));
        envoy.keys = read_choice(&entry.node, &known, errors).unwrap_or_default();
    }
    if let Some(entry) = table_reader.lookup("descriptors") {
        let known = CountedDescriptors::ALL.map(|counted| (counted.name(), counted));
        envoy.descriptors = read_choice(&entry.node, &known, errors).unwrap_or_default();
    }

    if let Some(entry) = table_reader.lookup("replaces") {
        let help = "use the replacing limit as the key, as in `envoy.replaces.vip = [\"usual\"]`";
        for entry in read_entries_with_help(&entry.node, help, errors) {
            let names = read_texts(&entry.node, errors);
            report_if_too_many("entries", names.len(), LIST_ENTRIES_MAX, entry.key.span, errors);
            envoy.replaces.push((entry.key.clone(), names.into_iter().cloned().collect()));
        }
    }

    table_reader.finish(errors);
    envoy
}
