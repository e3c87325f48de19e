//! Reads YAML into trees with line numbers. An alias becomes a copy of its anchor's value, and a
//! budget limits what all values and copies may take.

use std::collections::HashMap;

use saphyr_parser::{Event, Parser, ScalarStyle};

use super::Diagnostic;

/// The most bytes that the trees of one import may take.
const TREE_BYTES_MAX: usize = 32 << 20;

/// What a value counts for, without its text.
const NODE_BYTES: usize = 64;

/// How deep lists and tables may be nested.
const DEPTH_MAX: usize = 64;

/// The parser numbers anchors from 1.
const NO_ANCHOR: usize = 0;

/// A value and its line.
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

/// How a text is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum YamlStyle {
    /// Without quotes. Only then can it be null, or the merge key.
    Plain,
    /// After `|`, so each of its lines is a line of the file.
    Literal,
    /// In quotes, after `>`, or with the tag `!!str`.
    Quoted,
}

/// A key of a table and its value.
#[derive(Clone, Copy)]
pub(super) struct YamlEntry<'a> {
    /// The key. It is empty if the key is a list or a table.
    pub(super) name: &'a str,
    /// The line of the key.
    pub(super) line: usize,
    pub(super) node: &'a YamlNode,
    /// The line of the merge key `<<`, if that has brought the entry.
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

    /// The text as it is written, also of a number or a boolean. Null has none.
    pub(super) fn text(&self) -> Option<&str> {
        match &self.value {
            YamlValue::Text(text) if !self.is_null() => Some(text),
            _ => None,
        }
    }

    /// The text, if it has no quotes.
    pub(super) fn unquoted_text(&self) -> Option<&str> {
        match &self.value {
            YamlValue::Text(text) if self.style == YamlStyle::Plain => Some(text),
            _ => None,
        }
    }

    /// The items, if this is a list.
    pub(super) fn items(&self) -> &[Self] {
        if let YamlValue::List(items) = &self.value { items } else { &[] }
    }

    /// The entries, if this is a table. The entries that `<<` brings stand in its place. A key may
    /// come several times, and then the last one counts.
    pub(super) fn entries(&self) -> Vec<YamlEntry<'_>> {
        let YamlValue::Table(pairs) = &self.value else { return Vec::new() };
        let mut entries = Vec::new();
        for (key, node) in pairs {
            let tables = match &node.value {
                YamlValue::List(items) => items.as_slice(),
                _ => core::slice::from_ref(node),
            };
            if key.unquoted_text() == Some("<<") && tables.iter().all(Self::is_table) {
                // Of several merged tables, the first one counts.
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

    /// The value of a key, if this is a table.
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

/// What a value takes from the budget.
struct NodeSize {
    bytes: usize,
    /// How many lists and tables are nested in it.
    depth: usize,
}

impl NodeSize {
    /// The size of a list or a table with these nodes in it.
    fn for_container<'n>(nodes: impl Iterator<Item = &'n YamlNode>) -> Self {
        let mut size = Self { bytes: NODE_BYTES, depth: 1 };
        for inner in nodes.map(YamlNode::size) {
            size.bytes += inner.bytes;
            size.depth = size.depth.max(inner.depth + 1);
        }
        size
    }
}

/// Reads all texts of one import, within one budget.
#[derive(Default)]
pub(super) struct YamlReader {
    bytes: usize,
}

/// A list or table whose end has not come yet.
struct OpenContainer {
    node: YamlNode,
    /// The key that waits for its value.
    pending_key: Option<YamlNode>,
    /// The parser's number for its anchor, or [`NO_ANCHOR`].
    anchor: usize,
}

impl YamlReader {
    /// Reads the documents of a text, without the empty ones. `line_of` turns a line of the text
    /// into the line to report.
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
                let text = format!("this is not YAML: {}", error.info());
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

    /// Takes a value from the budget. `depth` lists and tables are around it.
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
            format!("lists and tables more than {DEPTH_MAX} deep")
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
        assert!(refused(&"[".repeat(1000)).contains("not YAML"));
        assert!(refused("a: [").contains("not YAML"));
    }

    proptest! {
        #[test]
        fn no_text_panics(text in "[-a: <\\[\\]{}\n'\"|>#&*!,?0-9]{0,80}") {
            let _ = read(&text);
        }
    }
}
