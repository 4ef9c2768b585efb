//! Text of a new configuration file.

use std::fmt;

/// Settings of a new configuration file, in the order in which they are added.
#[derive(Debug, Default)]
pub(super) struct NodeFile(Vec<(String, Tree)>);

#[derive(Debug)]
enum Tree {
    /// YAML on one line.
    Value(String),
    Section(Vec<(String, Tree)>),
}

impl NodeFile {
    /// Sets a number, a flag, or other YAML on one line. Replaces an earlier value. `path` has a dot between the keys.
    pub(super) fn set(&mut self, path: &str, yaml: impl fmt::Display) {
        self.put(path, Tree::Value(yaml.to_string()));
    }

    pub(super) fn set_section(&mut self, path: &str, section: Self) {
        self.put(path, Tree::Section(section.0));
    }

    pub(super) fn has(&self, path: &str) -> bool {
        let found = path.split('.').try_fold(&self.0[..], |section, key| {
            section.iter().find(|(name, _)| name == key).map(|(_, tree)| match tree {
                Tree::Section(inner) => &inner[..],
                Tree::Value(_) => &[],
            })
        });
        found.is_some()
    }

    fn put(&mut self, path: &str, value: Tree) {
        let mut section = &mut self.0;
        let mut keys = path.split('.').peekable();
        while let Some(key) = keys.next() {
            let at = section.iter().position(|(name, _)| name == key).unwrap_or_else(|| {
                section.push((key.to_owned(), Tree::Section(Vec::new())));
                section.len() - 1
            });
            let tree = &mut section[at].1;
            if keys.peek().is_none() {
                *tree = value;
                return;
            }
            section = match tree {
                Tree::Section(inner) => inner,
                Tree::Value(_) => return,
            };
        }
    }

    /// Sets a value if there is one.
    pub(super) fn set_some(&mut self, path: &str, yaml: Option<impl fmt::Display>) {
        if let Some(yaml) = yaml {
            self.set(path, yaml);
        }
    }
}

/// Returns a text in YAML, in quotes if it needs them.
pub(super) fn quoted(text: &str) -> String {
    let is_plain = text.starts_with(|first: char| first.is_ascii_alphabetic() || first == '/')
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c))
        && !text.eq_ignore_ascii_case("null");
    if is_plain {
        return text.to_owned();
    }
    let escaped = text.chars().map(|c| match c {
        '"' | '\\' => format!("\\{c}"),
        _ if c.is_control() || c.is_whitespace() && c != ' ' => format!("\\u{:04x}", u32::from(c)),
        _ => c.to_string(),
    });
    format!("\"{}\"", escaped.collect::<String>())
}

/// Returns a list of texts in YAML.
pub(super) fn list(texts: impl IntoIterator<Item: AsRef<str>>) -> String {
    format!("[{}]", texts.into_iter().map(|text| quoted(text.as_ref())).collect::<Vec<_>>().join(", "))
}

impl fmt::Display for NodeFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fn write(section: &[(String, Tree)], depth: usize, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            for (key, tree) in section {
                match tree {
                    Tree::Value(value) => writeln!(f, "{:depth$}{key}: {value}", "")?,
                    Tree::Section(inner) => {
                        writeln!(f, "{:depth$}{key}:", "")?;
                        write(inner, depth + 2, f)?;
                    }
                }
            }
            Ok(())
        }
        write(&self.0, 0, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn every_text_is_read_back_as_it_was(text in "null|Null|~|a:\u{a0}b|\\PC*|[\\x00-\\xff]*") {
            let read = base_files::yaml::parse(&format!("key: {}", quoted(&text))).unwrap();
            prop_assert_eq!(read.get("key").unwrap().text(), Some(&*text));
        }
    }
}
