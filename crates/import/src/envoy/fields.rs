//! Reads the fields of a YAML table by name.

use crate::Diagnostic;
use crate::yaml::{YamlNode, YamlValue};

/// The unread entries of a table. Reading removes an entry, so the remaining keys are the unknown
/// ones.
pub(super) struct Fields<'a> {
    pub(super) line: usize,
    entries: Vec<&'a (YamlNode, YamlNode)>,
}

impl<'a> Fields<'a> {
    /// Fails unless `node` is a table. `label` names the node in the error.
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

/// Removes and parses the boolean field `name`, which defaults to `false`.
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
