//! Parses YAML 1.2 and keeps each value as it was typed: `1.10` does not become 1.1, and `12e4` does not become 120000.
//! The code that uses a value decides whether it is a text, a number or a flag.

use saphyr_parser::{Event, Parser, ScalarStyle, ScanError, Span, StrInput, Tag};
use std::borrow::Cow;
use std::collections::HashMap;

/// Maximum nesting depth of lists and mappings in a YAML file.
const DEPTH_MAX: usize = 64;
/// Maximum number of values in one YAML file, without those that aliases repeat.
const NODES_MAX: usize = 1_000_000;
/// Maximum size of all parts of the file that have an anchor (`&name`) or are repeated by an alias (`*name`). A value
/// counts as 1, and a text as 1 more for each 32 bytes.
const REPEATED_MAX: usize = 1 << 18;

/// Reason why a text is refused as YAML.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {problem}")]
pub struct YamlError {
    /// Line of the mistake, counted from 1.
    pub line: usize,
    /// Description of the mistake. It quotes names of keys, but never values, which may be secret.
    pub problem: String,
}

/// YAML value, with the line where it begins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// Line where the value begins, counted from 1.
    pub line: usize,
    /// Whether the value is a text whose lines YAML has joined with spaces.
    pub is_folded: bool,
    /// Content of the value: null, scalar, list or mapping.
    pub data: Data,
}

/// YAML value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Data {
    /// Null: `~`, `null`, or nothing after the colon.
    Null,
    /// Value without quotes (a text, a number or a flag), as it was typed.
    Plain(String),
    /// Text in quotes, or a block of text.
    Quoted(String),
    /// List of values.
    List(Vec<Node>),
    /// Mapping: keys and values in the order of the file. Each key occurs once, and merge keys (`<<`) are resolved.
    Map(Vec<(Node, Node)>),
}

impl Node {
    /// Returns the text of a scalar, or `None` for null, a list or a mapping.
    #[must_use]
    pub fn text(&self) -> Option<&str> {
        if let Data::Plain(text) | Data::Quoted(text) = &self.data { Some(text) } else { None }
    }

    /// Returns the value of a key, or `None` if this is no mapping or lacks the key.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&Self> {
        let Data::Map(entries) = &self.data else { return None };
        entries.iter().find(|(known, _)| known.text() == Some(key)).map(|(_, value)| value)
    }
}

/// Parses a text with one YAML document. The result for an empty text is [`Data::Null`].
///
/// # Errors
/// Fails with the first mistake in the text.
pub fn parse(text: &str) -> Result<Node, YamlError> {
    let text = with_plain_spaces(text);
    let mut builder = Builder { lines: text.split('\n').collect(), ..Builder::default() };
    for event in Parser::new(StrInput::new(&text)) {
        let (event, span) = event.map_err(scan_error)?;
        builder.take(event, span)?;
    }
    Ok(builder.document.unwrap_or(Node { line: 1, is_folded: false, data: Data::Null }))
}

/// Replaces no-break spaces by plain ones where YAML needs a space: at the start of a line, after the colon of a key,
/// and after the dash of a list. Text copied from web pages contains them; they look like spaces, but YAML does not
/// accept them.
fn with_plain_spaces(text: &str) -> Cow<'_, str> {
    const HARD: char = '\u{a0}';
    if !text.contains(HARD) {
        return text.into();
    }
    let mut plain = String::with_capacity(text.len());
    for line in text.split_inclusive('\n') {
        let rest = line.trim_start_matches([' ', HARD]);
        plain.extend(std::iter::repeat_n(' ', line.chars().count() - rest.chars().count()));
        let dash = rest.strip_prefix('-').and_then(|rest| rest.strip_prefix(HARD));
        plain.push_str(if dash.is_some() { "- " } else { "" });
        let mut after_colon = false;
        for c in dash.unwrap_or(rest).chars() {
            plain.push(if after_colon && c == HARD { ' ' } else { c });
            after_colon = c == ':' || (after_colon && matches!(c, ' ' | HARD));
        }
    }
    plain.into()
}

fn scan_error(error: ScanError) -> YamlError {
    YamlError { line: error.marker().line().max(1), problem: format!("invalid YAML: {}", error.info()) }
}

/// List or mapping whose end the parser has not reached yet.
struct Open {
    line: usize,
    anchor: usize,
    /// Values that were read so far. For a mapping, keys and values alternate.
    nodes: Vec<Node>,
    is_map: bool,
}

#[derive(Default)]
struct Builder<'a> {
    lines: Vec<&'a str>,
    document: Option<Node>,
    documents: usize,
    open: Vec<Open>,
    /// Value of each YAML anchor (`&name`), with its size.
    anchors: HashMap<usize, (Node, usize)>,
    count: usize,
    repeated: usize,
}

/// Merge key of YAML, which includes the entries of another mapping.
const MERGE: &str = "<<";

impl Builder<'_> {
    fn take(&mut self, event: Event<'_>, span: Span) -> Result<(), YamlError> {
        let line = span.start.line().max(1);
        let error = |problem: &str| YamlError { line, problem: problem.to_owned() };
        match event {
            Event::Nothing | Event::StreamStart | Event::StreamEnd | Event::DocumentEnd => Ok(()),
            Event::DocumentStart(_) => {
                self.documents += 1;
                if self.documents > 1 {
                    Err(error("`---` begins a second document, but a file must have only one"))
                } else {
                    Ok(())
                }
            }
            Event::Alias(anchor) => {
                let known = self.anchors.get(&anchor);
                let (node, size) =
                    known.ok_or_else(|| error("an alias (`*name`) is used within its own anchor (`&name`)"))?;
                // The limit is checked before the copy: ten lines of nested aliases can stand for more values than fit
                // into memory.
                repeat(&mut self.repeated, *size, line)?;
                let node = Node { line, ..node.clone() };
                self.add(node)
            }
            Event::Scalar(text, style, anchor, tag) => {
                let tag = known_tag(tag.as_deref()).ok_or_else(|| error(TAGS))?;
                let data = scalar(&text, style, tag);
                let node = Node { line, is_folded: is_folded(style, span, &self.lines), data };
                self.name(anchor, &node)?;
                self.count += 1;
                self.add(node)
            }
            Event::SequenceStart(anchor, tag) => self.begin(line, anchor, tag.as_deref(), false),
            Event::MappingStart(anchor, tag) => self.begin(line, anchor, tag.as_deref(), true),
            Event::SequenceEnd | Event::MappingEnd => {
                let Some(Open { line, anchor, nodes, is_map }) = self.open.pop() else { return Ok(()) };
                let data = if is_map { Data::Map(mapping(nodes)?) } else { Data::List(nodes) };
                let node = Node { line, is_folded: false, data };
                self.name(anchor, &node)?;
                self.add(node)
            }
        }
    }

    fn begin(&mut self, line: usize, anchor: usize, tag: Option<&Tag>, is_map: bool) -> Result<(), YamlError> {
        if known_tag(tag).is_none() {
            return Err(YamlError { line, problem: TAGS.to_owned() });
        }
        if self.open.len() == DEPTH_MAX {
            let problem = format!("lists and mappings are nested more than {DEPTH_MAX} levels deep");
            return Err(YamlError { line, problem });
        }
        self.count += 1;
        self.open.push(Open { line, anchor, nodes: Vec::new(), is_map });
        Ok(())
    }

    /// Keeps a copy of a value with an anchor, for its aliases. A value without an anchor has the number 0.
    fn name(&mut self, anchor: usize, node: &Node) -> Result<(), YamlError> {
        if anchor != 0 {
            let size = size(node);
            repeat(&mut self.repeated, size, node.line)?;
            self.anchors.insert(anchor, (node.clone(), size));
        }
        Ok(())
    }

    fn add(&mut self, node: Node) -> Result<(), YamlError> {
        if self.count > NODES_MAX {
            let problem = format!("the file has more than {NODES_MAX} values");
            return Err(YamlError { line: node.line, problem });
        }
        match self.open.last_mut() {
            Some(open) => open.nodes.push(node),
            None => self.document = Some(node),
        }
        Ok(())
    }
}

const TAGS: &str = "the value has an unsupported tag (`!name`); write the value without it";

/// Returns whether a YAML tag turns a scalar into a text, or `None` if the tag is not supported.
fn known_tag(tag: Option<&Tag>) -> Option<bool> {
    match tag {
        None => Some(false),
        Some(tag) if tag.is_yaml_core_schema() => match tag.suffix.as_str() {
            "str" => Some(true),
            "int" | "float" | "bool" | "null" | "seq" | "map" => Some(false),
            _ => None,
        },
        Some(tag) => (tag.handle.is_empty() && tag.suffix == "!").then_some(true),
    }
}

fn is_folded(style: ScalarStyle, Span { start, end, .. }: Span, lines: &[&str]) -> bool {
    if style != ScalarStyle::Folded {
        return style != ScalarStyle::Literal && end.line() > start.line();
    }
    // The span of a block includes its header, and the blank lines and the indentation after it.
    let Some((last, block)) = lines.get(start.line()..end.line()).and_then(<[_]>::split_last) else { return false };
    let has_last = last.chars().take(end.col()).any(|c| !c.is_whitespace());
    block.iter().filter(|line| !line.trim().is_empty()).count() + usize::from(has_last) > 1
}

fn scalar(text: &str, style: ScalarStyle, is_text: bool) -> Data {
    if style != ScalarStyle::Plain {
        return Data::Quoted(text.to_string());
    }
    // YAML itself removes spaces and tabs around a value. No-break spaces look the same and get into files from web
    // pages and word processors, so they are removed too.
    let text = text.trim_matches(|c: char| c.is_whitespace() || matches!(c, '\u{feff}' | '\u{200b}'));
    match text {
        "" | "~" | "null" | "Null" | "NULL" if !is_text => Data::Null,
        _ => Data::Plain(text.to_owned()),
    }
}

/// Adds the size of a copied value, and checks [`REPEATED_MAX`].
fn repeat(repeated: &mut usize, size: usize, line: usize) -> Result<(), YamlError> {
    *repeated += size;
    if *repeated <= REPEATED_MAX {
        return Ok(());
    }
    let problem = "anchors (`&name`) and aliases (`*name`) repeat too many values or too much text".to_owned();
    Err(YamlError { line, problem })
}

fn size(node: &Node) -> usize {
    match &node.data {
        Data::Null => 1,
        Data::Plain(text) | Data::Quoted(text) => 1 + text.len() / 32,
        Data::List(items) => 1 + items.iter().map(size).sum::<usize>(),
        Data::Map(entries) => 1 + entries.iter().map(|(key, value)| size(key) + size(value)).sum::<usize>(),
    }
}

/// Makes a YAML mapping of alternating keys and values. Refuses duplicate keys, and inserts the entries of mappings
/// that are included by merge keys.
fn mapping(nodes: Vec<Node>) -> Result<Vec<(Node, Node)>, YamlError> {
    let mut entries: Vec<(Node, Node)> = Vec::with_capacity(nodes.len() / 2);
    let mut merged: Vec<Node> = Vec::new();
    let mut lines: HashMap<String, usize> = HashMap::new();
    let mut nodes = nodes.into_iter();
    while let (Some(key), Some(value)) = (nodes.next(), nodes.next()) {
        if key.text() == Some(MERGE) {
            match value.data {
                Data::List(items) => merged.extend(items),
                _ => merged.push(value),
            }
            continue;
        }
        if let Some(name) = key.text()
            && let Some(first) = lines.insert(name.to_owned(), key.line)
        {
            let problem = format!("duplicate key {name:?}, which line {first} has already");
            return Err(YamlError { line: key.line, problem });
        }
        entries.push((key, value));
    }
    for source in merged {
        let Data::Map(included) = source.data else {
            let problem = "the merge key `<<` needs a mapping or a list of mappings".to_owned();
            return Err(YamlError { line: source.line, problem });
        };
        for (key, value) in included {
            // Keys of the mapping itself take precedence over merged ones, and earlier merged mappings over later ones.
            let is_new = key.text().is_none_or(|name| lines.insert(name.to_owned(), key.line).is_none());
            if is_new {
                entries.push((key, value));
            }
        }
    }
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Returns the value as text without line numbers, for comparisons.
    fn show(node: &Node) -> String {
        match &node.data {
            Data::Null => "null".into(),
            Data::Plain(text) | Data::Quoted(text) => format!("{text:?}"),
            Data::List(items) => format!("[{}]", items.iter().map(show).collect::<Vec<_>>().join(",")),
            Data::Map(entries) => {
                let entries: Vec<_> =
                    entries.iter().map(|(key, value)| format!("{}:{}", show(key), show(value))).collect();
                format!("{{{}}}", entries.join(","))
            }
        }
    }

    #[test]
    fn scalars_stay_as_they_were_typed() {
        for typed in
            ["12e4", "+4915112345", "1.10", "007", "0x1F", "yes", "True", "89490200000123456789", "1_000", "-0", ".5"]
        {
            assert_eq!(parse(&format!("a: {typed}")).unwrap().get("a").unwrap().text(), Some(typed));
        }
        assert_eq!(
            show(&parse("a: 'x'\nb: \"\\u00f6\"\nc:\nd: ~\ne: ''\nf: 'null'").unwrap()),
            r#"{"a":"x","b":"ö","c":null,"d":null,"e":"","f":"null"}"#
        );
        assert_eq!(parse("a: 15\u{a0}\u{a0}").unwrap().get("a").unwrap().text(), Some("15"));
        assert_eq!(parse("a: '15\u{a0}'").unwrap().get("a").unwrap().text(), Some("15\u{a0}"));
        assert_eq!(parse("a: !!str null").unwrap().get("a").unwrap().text(), Some("null"));
        assert_eq!(show(&parse("").unwrap()), "null");
    }

    #[test]
    fn a_no_break_space_is_a_space_where_yaml_needs_one() {
        let text = "a:\u{a0}1\nb:\n\u{a0}\u{a0}c:\u{a0}\u{a0}'x\u{a0}y'\n\u{a0} d: [2]\ne:\n-\u{a0}3\n";
        assert_eq!(
            show(&parse(text).unwrap()),
            "{\"a\":\"1\",\"b\":{\"c\":\"x\\u{a0}y\",\"d\":[\"2\"]},\"e\":[\"3\"]}"
        );
    }

    /// A node with such a file must still start after an upgrade.
    #[test]
    fn invalid_yaml_that_earlier_releases_accept_is_still_read() {
        for (text, read) in [
            ("# page break \u{c}\na: 1\n# end \u{1a}", r#"{"a":"1"}"#),
            ("a: Stra\u{c3}\u{9f}e", r#"{"a":"StraÃ\u{9f}e"}"#),
            ("a:\n  - 'one\n  two'", r#"{"a":["one two"]}"#),
        ] {
            assert_eq!(parse(text).map(|node| show(&node)).as_deref(), Ok(read));
        }
    }

    #[test]
    fn merge_keys_include_a_mapping() {
        let text = "one: &one { a: 1, b: 2 }\ntwo: { b: 3, <<: *one }\nthree: { <<: [*one, { a: 9, c: 4 }] }\n";
        assert_eq!(
            show(&parse(text).unwrap()),
            r#"{"one":{"a":"1","b":"2"},"two":{"b":"3","a":"1"},"three":{"a":"1","b":"2","c":"4"}}"#
        );
    }

    #[test]
    fn lines_are_those_of_the_editor() {
        let node = parse("# first\na:\n  b: 1\n  c: [x,\n      y]\n").unwrap();
        let a = node.get("a").unwrap();
        assert_eq!(a.get("b").unwrap().line, 3);
        let Data::List(items) = &a.get("c").unwrap().data else { panic!() };
        assert_eq!(items.iter().map(|item| item.line).collect::<Vec<_>>(), [4, 5]);
    }

    #[test]
    fn mistakes_are_named_with_their_line() {
        let deep = format!("{}{}", "[".repeat(100), "]".repeat(100));
        let mut bomb = "a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n".to_owned();
        for level in 1..10 {
            let alias = vec![format!("*a{}", level - 1); 10].join(", ");
            bomb.push_str(&format!("a{level}: &a{level} [{alias}]\n"));
        }
        let long = format!("a: &a {}\nb: [{}]\n", "x".repeat(100_000), ["*a"; 1000].join(", "));
        for (text, line, part) in [
            ("a: 1\nb: 2\na: 3", 3, "duplicate key \"a\", which line 1 has"),
            ("a: 1\n---\nb: 2", 2, "second document"),
            ("a: !!binary aGk=", 1, "tag"),
            ("a: !secret x", 1, "tag"),
            ("a: 1\nb: [1, 2", 2, "invalid YAML"),
            ("a: &x [*x]", 1, "alias"),
            ("<<: 3", 1, "needs a mapping"),
            (&deep, 1, "levels deep"),
            (&bomb, 6, "values"),
            (&long, 2, "too much text"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.problem.contains(part) && error.line >= line, "{error}");
        }
    }

    proptest! {
        #[test]
        fn any_text_is_yaml_or_an_error(text in "[ab:\\-\\[\\]{},&*!|>'\"#%@\n\t ]{0,40}") {
            let _ = parse(&text);
        }

        #[test]
        fn a_name_in_quotes_comes_back(name in "\\PC{1,20}") {
            let text = format!("a: '{}'", name.replace('\'', "''"));
            let node = parse(&text).unwrap();
            prop_assert_eq!(node.get("a").unwrap().text(), Some(name.as_str()));
        }
    }

    #[test]
    fn a_text_is_folded_if_yaml_has_joined_its_lines() {
        let is_folded = |value: &str| {
            ["", "\n", "\n\n\n", "\n\nnext: 1\n"]
                .map(|rest| parse(&format!("key: {value}{rest}")).unwrap().get("key").unwrap().is_folded)
        };
        for value in [">-\n  a\n  b", ">\r\n  a\r\n  b", "a\n  b", "\n  a\n  b", "'a\n  b'"] {
            assert_eq!(is_folded(value), [true; 4], "{value:?}");
        }
        for value in [">-\n  a b", ">-\n\n  a b", "|\n  a\n  b", "a b", "\n  a b", "'a b'"] {
            assert_eq!(is_folded(value), [false; 4], "{value:?}");
        }
    }
}
