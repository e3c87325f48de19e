//! Parses YAML into a tree that keeps line numbers and duplicate keys.
//!
//! Aliases are expanded, so a small input could produce a huge tree. Size and depth are therefore
//! bounded.

use std::collections::HashMap;

use saphyr_parser::{Event, Parser, ScalarStyle};

use super::Diagnostic;

/// The memory budget for all the trees of one import.
const TREE_BYTES_MAX: usize = 32 << 20;

/// The estimated size of a node, excluding its text.
const NODE_BYTES: usize = 64;

const DEPTH_MAX: usize = 64;

/// The anchor id of a node without an anchor. The parser numbers anchors from 1.
const NO_ANCHOR: usize = 0;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct YamlNode {
    pub(super) line: usize,
    pub(super) value: YamlValue,
    pub(super) style: YamlStyle,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum YamlValue {
    Text(String),
    List(Vec<YamlNode>),
    Table(Vec<(YamlNode, YamlNode)>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum YamlStyle {
    /// An unquoted scalar. Only such a scalar can be null or the merge key.
    Plain,
    /// A `|` block, whose lines correspond to lines of the file.
    Literal,
    /// A scalar in quotes, after `>` or tagged `!!str`. Also used for lists and tables.
    Quoted,
}

#[derive(Clone, Copy)]
pub(super) struct YamlEntry<'a> {
    /// The key, or an empty string if the key is a list or table.
    pub(super) name: &'a str,
    /// The line of the key.
    pub(super) line: usize,
    pub(super) node: &'a YamlNode,
    /// The line of the `<<` that merged this entry into the table, if any.
    pub(super) merged_at: Option<usize>,
}

impl YamlNode {
    pub(super) fn new(line: usize, value: YamlValue) -> Self {
        Self { line, value, style: YamlStyle::Quoted }
    }

    pub(super) fn is_null(&self) -> bool {
        matches!(self.unquoted_text(), Some("" | "~" | "null" | "Null" | "NULL"))
    }

    pub(super) fn is_table(&self) -> bool {
        matches!(self.value, YamlValue::Table(_))
    }

    /// Returns a scalar as written, even a number or boolean. Returns `None` for null.
    pub(super) fn text(&self) -> Option<&str> {
        match &self.value {
            YamlValue::Text(text) if !self.is_null() => Some(text),
            _ => None,
        }
    }

    pub(super) fn unquoted_text(&self) -> Option<&str> {
        match &self.value {
            YamlValue::Text(text) if self.style == YamlStyle::Plain => Some(text),
            _ => None,
        }
    }

    pub(super) fn items(&self) -> &[Self] {
        if let YamlValue::List(items) = &self.value { items } else { &[] }
    }

    /// Returns a table's entries with merge keys (`<<`) expanded in place. Among duplicates, the
    /// last takes precedence.
    pub(super) fn entries(&self) -> Vec<YamlEntry<'_>> {
        let YamlValue::Table(pairs) = &self.value else { return Vec::new() };
        let mut entries = Vec::new();
        for (key, node) in pairs {
            let tables = match &node.value {
                YamlValue::List(items) => items.as_slice(),
                _ => core::slice::from_ref(node),
            };
            if key.unquoted_text() == Some("<<") && tables.iter().all(Self::is_table) {
                // The first of several merged tables takes precedence, so it must come last.
                let merged = tables.iter().rev().flat_map(Self::entries);
                entries
                    .extend(merged.map(|entry| YamlEntry { merged_at: Some(key.line), ..entry }));
            } else {
                let name = key.unquoted_text().or(key.text()).unwrap_or_default();
                entries.push(YamlEntry { name, line: key.line, node, merged_at: None });
            }
        }
        entries
    }

    /// Returns the value of the last entry called `name`.
    pub(super) fn find(&self, name: &str) -> Option<&Self> {
        self.entries().into_iter().rfind(|entry| entry.name == name).map(|entry| entry.node)
    }

    fn size(&self) -> NodeSize {
        match &self.value {
            YamlValue::Text(text) => NodeSize { bytes: NODE_BYTES + text.len(), depth: 0 },
            YamlValue::List(items) => NodeSize::for_container(items.iter()),
            YamlValue::Table(pairs) => {
                NodeSize::for_container(pairs.iter().flat_map(|(key, node)| [key, node]))
            }
        }
    }
}

struct NodeSize {
    bytes: usize,
    depth: usize,
}

impl NodeSize {
    fn for_container<'n>(nodes: impl Iterator<Item = &'n YamlNode>) -> Self {
        let mut size = Self { bytes: NODE_BYTES, depth: 1 };
        for inner in nodes.map(YamlNode::size) {
            size.bytes += inner.bytes;
            size.depth = size.depth.max(inner.depth + 1);
        }
        size
    }
}

/// A parser whose memory budget is shared by all the texts that it reads.
#[derive(Default)]
pub(super) struct YamlReader {
    bytes: usize,
}

/// A list or table that is still being parsed.
struct OpenContainer {
    node: YamlNode,
    pending_key: Option<YamlNode>,
    anchor: usize,
}

impl YamlReader {
    /// Returns the non-empty documents in `text`. `line_of` maps a line of `text`, counted from 1,
    /// to the line to report.
    pub(super) fn read(
        &mut self,
        text: &str,
        line_of: &dyn Fn(usize) -> usize,
    ) -> Result<Vec<YamlNode>, Diagnostic> {
        let mut documents = Vec::new();
        let mut open = Vec::<OpenContainer>::new();
        let mut anchors = HashMap::<usize, YamlNode>::new();

        for event in Parser::new_from_str(text.trim_start_matches('\u{feff}')) {
            let (event, span) = event.map_err(|error| {
                let text = format!("invalid YAML: {}", error.info());
                Diagnostic::warning(line_of(error.marker().line().max(1)), text)
            })?;
            let line = line_of(span.start.line().max(1));

            let (node, anchor) = match event {
                Event::Alias(anchor) => {
                    let Some(node) = anchors.get(&anchor) else {
                        return Err(Diagnostic::warning(line, "an alias inside of its own anchor"));
                    };
                    self.consume_budget(node, open.len(), line)?;
                    (node.clone(), NO_ANCHOR)
                }
                Event::Scalar(text, style, anchor, tag) => {
                    let style = match style {
                        ScalarStyle::Literal => YamlStyle::Literal,
                        _ if tag.is_some_and(|tag| tag.suffix == "str") => YamlStyle::Quoted,
                        ScalarStyle::Plain => YamlStyle::Plain,
                        _ => YamlStyle::Quoted,
                    };
                    let node = YamlNode { line, value: YamlValue::Text(text.into_owned()), style };
                    self.consume_budget(&node, open.len(), line)?;
                    (node, anchor)
                }
                Event::SequenceStart(anchor, _) | Event::MappingStart(anchor, _) => {
                    let node = match event {
                        Event::SequenceStart(..) => YamlNode::new(line, YamlValue::List(vec![])),
                        _ => YamlNode::new(line, YamlValue::Table(vec![])),
                    };
                    self.consume_budget(&node, open.len(), line)?;
                    open.push(OpenContainer { node, pending_key: None, anchor });
                    continue;
                }
                Event::SequenceEnd | Event::MappingEnd => {
                    let Some(OpenContainer { node, anchor, .. }) = open.pop() else { continue };
                    (node, anchor)
                }
                _ => continue,
            };

            if anchor != NO_ANCHOR {
                self.consume_budget(&node, open.len(), node.line)?;
                anchors.insert(anchor, node.clone());
            }
            match open.last_mut() {
                Some(parent) => parent.add(node),
                None if node.is_null() => {}
                None => documents.push(node),
            }
        }
        Ok(documents)
    }

    /// Charges `node` to the budget. Fails if the budget is exceeded, or if `node` nests too deeply
    /// when placed at `depth`.
    fn consume_budget(
        &mut self,
        node: &YamlNode,
        depth: usize,
        line: usize,
    ) -> Result<(), Diagnostic> {
        let size = node.size();
        self.bytes += size.bytes;

        let text = if self.is_exhausted() {
            format!("with all aliases expanded, the values take more than {TREE_BYTES_MAX} bytes")
        } else if depth + size.depth > DEPTH_MAX {
            format!("lists and tables are nested more than {DEPTH_MAX} levels deep")
        } else {
            return Ok(());
        };
        Err(Diagnostic::warning(line, text))
    }

    pub(super) fn is_exhausted(&self) -> bool {
        self.bytes > TREE_BYTES_MAX
    }
}

impl OpenContainer {
    fn add(&mut self, node: YamlNode) {
        match (&mut self.node.value, self.pending_key.take()) {
            (YamlValue::List(list), _) => list.push(node),
            (YamlValue::Table(entries), Some(key)) => entries.push((key, node)),
            (YamlValue::Table(_), None) => self.pending_key = Some(node),
            (YamlValue::Text(_), _) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn read(text: &str) -> Result<Vec<YamlNode>, Diagnostic> {
        YamlReader::default().read(text, &|line| line)
    }

    #[test]
    fn yaml_values_have_their_lines() {
        let node = read("a: 1\nb:\n  - 'x*'\n  - {c: d}\n").unwrap().remove(0);
        let list = node.find("b").unwrap();
        assert_eq!((node.entries()[0].line, list.line), (1, 3));
        assert_eq!((list.items()[0].text(), list.items()[1].line), (Some("x*"), 4));
    }

    /// Neither is valid YAML, but releases import such files.
    #[test]
    fn unindented_lines_in_quotes_and_control_characters_in_comments_are_accepted() {
        let node = read("a:\n- \"b\nc\"\n# \x1b[0m\n").unwrap().remove(0);
        assert_eq!(node.find("a").unwrap().items()[0].text(), Some("b c"));
    }

    #[test]
    fn of_several_merged_tables_the_first_holds() {
        let text = "a: &a {x: 1, y: 1}\nb: &b {x: 2, z: 2}\nc: {<<: [*a, *b], y: 3}\n";
        let node = read(text).unwrap().remove(0);
        let merged = ["x", "y", "z"].map(|name| node.find("c")?.find(name)?.text());
        assert_eq!(merged, [Some("1"), Some("3"), Some("2")]);
    }

    #[test]
    fn expansion_and_nesting_are_bounded() {
        let refused = |message: &str| read(message).unwrap_err().message;
        let chain = |first: &str, copies: usize| {
            let link = |n: usize| format!("- &a{} [{}]\n", n + 1, format!("*a{n},").repeat(copies));
            format!("- &a0 {first}\n{}", (0..70).map(link).collect::<String>())
        };
        assert!(refused(&chain("x", 9)).contains("aliases expanded"));
        assert!(refused(&chain(&"x".repeat(500_000), 2)).contains("aliases expanded"));
        assert!(refused(&chain("x", 1)).contains("deep"));
        assert!(refused("&a [*a]").contains("its own anchor"));
        let nested: String = (0..70).map(|depth| format!("{}-\n", " ".repeat(depth))).collect();
        assert!(refused(&nested).contains("deep"), "{}", refused(&nested));
        // The parser has a maximum of its own.
        assert!(refused(&"[".repeat(1000)).contains("invalid YAML"));
        assert!(refused("a: [").contains("invalid YAML"));
    }

    proptest! {
        #[test]
        fn no_text_panics(text in "[-a: <\\[\\]{}\n'\"|>#&*!,?0-9]{0,80}") {
            let _ = read(&text);
        }
    }
}
