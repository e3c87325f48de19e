//! Takes the values out of a table of a rule set, one key after the other.

use crate::Diagnostic;
use crate::yaml::{YamlNode, YamlValue};

/// A table of the file. Keys that are not taken from it are reported.
pub(super) struct Fields<'a> {
    pub(super) line: usize,
    entries: Vec<&'a (YamlNode, YamlNode)>,
}

impl<'a> Fields<'a> {
    pub(super) fn from_node(node: &'a YamlNode, label: &str) -> Result<Self, Diagnostic> {
        match &node.value {
            YamlValue::Table(entries) => {
                Ok(Self { line: node.line, entries: entries.iter().collect() })
            }
            _ => Err(Diagnostic::warning(node.line, format!("{label} is not a table"))),
        }
    }

    pub(super) fn remove(&mut self, name: &str) -> Option<&'a YamlNode> {
        let position = self
            .entries
            .iter()
            .position(|(key, _)| matches!(&key.value, YamlValue::Text(text) if text == name))?;
        let (_, value) = self.entries.remove(position);
        Some(value)
    }

    pub(super) fn remaining_keys(&self) -> impl Iterator<Item = &'a YamlNode> {
        self.entries.iter().map(|(key, _)| key)
    }
}

pub(super) fn read_text(node: &YamlNode, label: &str) -> Result<String, Diagnostic> {
    match &node.value {
        YamlValue::Text(text) => Ok(text.clone()),
        _ => Err(Diagnostic::warning(node.line, format!("`{label}` is not a string"))),
    }
}

pub(super) fn read_flag(fields: &mut Fields<'_>, name: &str) -> Result<bool, Diagnostic> {
    let Some(node) = fields.remove(name) else { return Ok(false) };
    match read_text(node, name)?.to_ascii_lowercase().as_str() {
        "true" => Ok(true),
        "false" => Ok(false),
        found => Err(Diagnostic::warning(
            node.line,
            format!("{name} must be true or false, but is `{found}`"),
        )),
    }
}
