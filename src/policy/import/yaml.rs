//! Reads YAML into a tree with line numbers. References are refused, so the tree is never larger
//! than the text.

use saphyr_parser::{Event, Parser};

use super::Note;

/// The most texts, lists and tables in one file.
const NODES_MAX: usize = 100_000;

/// How deep lists and tables may be nested.
const DEPTH_MAX: usize = 64;

/// A value and its line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct YamlNode {
    pub(super) line: usize,
    pub(super) value: YamlValue,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum YamlValue {
    Text(String),
    List(Vec<YamlNode>),
    Table(Vec<(YamlNode, YamlNode)>),
}

/// Reads a file with one document.
pub(super) fn read(text: &str) -> Result<YamlNode, Note> {
    let mut open: Vec<(YamlNode, Option<YamlNode>)> = Vec::new();
    let (mut root, mut nodes) = (None, 0);
    for event in Parser::new_from_str(text) {
        let (event, span) = event.map_err(|error| {
            let text = format!("this is not YAML: {}", error.info());
            Note::warning(error.marker().line().max(1), text)
        })?;
        let line = span.start.line().max(1);
        let wrong = |text: String| Err(Note::warning(line, text));
        let value = match event {
            Event::Alias(_) => {
                return wrong(
                    "references such as `*name` are not supported: write the value itself".into(),
                );
            }
            Event::Scalar(text, ..) => YamlValue::Text(text.into_owned()),
            Event::SequenceStart(..) => YamlValue::List(Vec::new()),
            Event::MappingStart(..) => YamlValue::Table(Vec::new()),
            Event::SequenceEnd | Event::MappingEnd => {
                let Some((node, _)) = open.pop() else { continue };
                close(node, &mut open, &mut root);
                continue;
            }
            Event::DocumentStart(_) if root.is_some() => {
                return wrong("a second document, but only one is allowed".into());
            }
            _ => continue,
        };
        nodes += 1;
        if nodes > NODES_MAX {
            return wrong(format!("more than {NODES_MAX} texts, lists and tables"));
        }
        let node = YamlNode { line, value };
        if matches!(node.value, YamlValue::Text(_)) {
            close(node, &mut open, &mut root);
        } else if open.len() >= DEPTH_MAX {
            return wrong(format!("lists and tables more than {DEPTH_MAX} deep"));
        } else {
            open.push((node, None));
        }
    }
    root.ok_or_else(|| Note::warning(1, "the file is empty"))
}

/// Adds a complete value to the list or table around it.
fn close(node: YamlNode, open: &mut [(YamlNode, Option<YamlNode>)], root: &mut Option<YamlNode>) {
    let Some((parent, key)) = open.last_mut() else {
        *root = Some(node);
        return;
    };
    match (&mut parent.value, key.take()) {
        (YamlValue::List(list), _) => list.push(node),
        (YamlValue::Table(entries), Some(key)) => entries.push((key, node)),
        (YamlValue::Table(_), None) => *key = Some(node),
        (YamlValue::Text(_), _) => {}
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn yaml_values_have_their_lines() {
        let node = read("a: 1\nb:\n  - 'x*'\n  - {c: d}\n").unwrap();
        let YamlValue::Table(entries) = node.value else { panic!() };
        assert_eq!((entries[0].0.line, entries[1].1.line), (1, 3));
        let YamlValue::List(list) = &entries[1].1.value else { panic!() };
        assert_eq!((list[0].value.clone(), list[1].line), (YamlValue::Text("x*".into()), 4));
    }

    #[test]
    fn references_and_deep_nesting_are_refused() {
        let refused = |text: &str| read(text).unwrap_err().text;
        assert!(refused("a: &x [1]\nb: *x\n").contains("references"));
        let nested: String = (0..70).map(|depth| format!("{}-\n", " ".repeat(depth))).collect();
        assert!(refused(&nested).contains("deep"), "{}", refused(&nested));
        // The parser has a maximum of its own.
        assert!(refused(&"[".repeat(1000)).contains("not YAML"));
        assert!(refused("a: 1\n---\nb: 2\n").contains("a second document"));
        assert!(refused("").contains("empty"));
        assert!(refused("a: [").contains("not YAML"));
    }

    proptest! {
        #[test]
        fn no_text_panics(text in "[-a: \\[\\]{}\n'\"|>#&*!,?0-9]{0,80}") {
            let _ = read(&text);
        }
    }
}
