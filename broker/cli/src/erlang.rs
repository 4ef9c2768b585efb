//! Parses Erlang terms, which EMQX uses for `acl.conf` and prints from `emqx eval`.

use std::iter::Peekable;
use std::str::Chars;

/// Maximum nesting of lists and tuples.
const DEPTH_MAX: usize = 32;

/// An Erlang term. Maps, floats and expressions are not supported.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Term {
    Atom(String),
    Integer(u64),
    /// A string or a binary.
    Text(String),
    List(Vec<Self>),
    Tuple(Vec<Self>),
}

impl Term {
    /// Returns the name of an atom, or an empty text for any other term.
    pub(crate) fn atom(&self) -> &str {
        if let Self::Atom(name) = self { name } else { "" }
    }

    /// Returns the items of a tuple, or none for any other term.
    pub(crate) fn tuple(&self) -> &[Self] {
        if let Self::Tuple(items) = self { items } else { &[] }
    }
}

/// Reads the terms of a text one by one. Errors begin with the line, and never quote the text, which may be secret.
pub(crate) struct Parser<'a> {
    rest: Peekable<Chars<'a>>,
    line: usize,
}

impl<'a> Parser<'a> {
    pub(crate) fn new(text: &'a str) -> Self {
        Self { rest: text.chars().peekable(), line: 1 }
    }

    /// Skips the first lines of the text.
    pub(crate) fn after_lines(mut self, lines: usize) -> Self {
        while self.line <= lines && self.next().is_some() {}
        self
    }

    /// Returns the line on which the next term begins.
    pub(crate) fn line(&mut self) -> usize {
        self.peek();
        self.line
    }

    pub(crate) fn is_at_end(&mut self) -> bool {
        self.peek().is_none()
    }

    /// Skips the next character if it is this one.
    pub(crate) fn take(&mut self, sign: char) -> bool {
        self.peek() == Some(sign) && self.next().is_some()
    }

    pub(crate) fn expect(&mut self, sign: char) -> Result<(), String> {
        if self.take(sign) { Ok(()) } else { Err(self.expected(&format!("`{sign}`"))) }
    }

    pub(crate) fn term(&mut self) -> Result<Term, String> {
        self.nested(0)
    }

    /// Calls `item` for each of the items that are separated by commas, up to the sign `end`.
    pub(crate) fn items(
        &mut self,
        end: char,
        mut item: impl FnMut(&mut Self) -> Result<(), String>,
    ) -> Result<(), String> {
        if self.take(end) {
            return Ok(());
        }
        loop {
            item(self)?;
            if !self.take(',') {
                return self.expect(end);
            }
        }
    }

    fn expected(&self, what: &str) -> String {
        format!("line {}: expected {what}", self.line)
    }

    fn next(&mut self) -> Option<char> {
        self.rest.next().inspect(|sign| self.line += usize::from(*sign == '\n'))
    }

    /// Skips spaces and comments, and returns the next character.
    fn peek(&mut self) -> Option<char> {
        loop {
            match *self.rest.peek()? {
                '%' => while self.next()? != '\n' {},
                sign if sign.is_whitespace() => drop(self.next()),
                sign => return Some(sign),
            }
        }
    }

    fn word(&mut self) -> String {
        std::iter::from_fn(|| self.rest.next_if(|sign| sign.is_alphanumeric() || "_@".contains(*sign))).collect()
    }

    fn nested(&mut self, depth: usize) -> Result<Term, String> {
        match self.peek() {
            Some('{' | '[') if depth == DEPTH_MAX => Err(self.expected("fewer nested lists")),
            Some(start @ ('{' | '[')) => {
                self.next();
                let mut items = Vec::new();
                let end = if start == '{' { '}' } else { ']' };
                self.items(end, |parser| parser.nested(depth + 1).map(|item| items.push(item)))?;
                Ok(if start == '{' { Term::Tuple(items) } else { Term::List(items) })
            }
            Some('"') => self.string().map(Term::Text),
            Some('\'') => self.quoted('\'').map(Term::Atom),
            Some('<') => self.binary().map(Term::Text),
            Some('a'..='z') => Ok(Term::Atom(self.word())),
            Some('0'..='9') => self.word().parse().map(Term::Integer).map_err(|_| self.expected("a number")),
            _ => Err(self.expected("an Erlang term, such as {…}, […], \"text\" or a word in lower case")),
        }
    }

    /// Reads adjacent strings, which count as one.
    fn string(&mut self) -> Result<String, String> {
        let mut text = String::new();
        while self.peek() == Some('"') {
            text += &self.quoted('"')?;
        }
        Ok(text)
    }

    fn quoted(&mut self, quote: char) -> Result<String, String> {
        let (unclosed, mut text) = (self.expected("a closing quotation mark"), String::new());
        self.next();
        loop {
            text.push(match self.next().ok_or(&unclosed)? {
                sign if sign == quote => return Ok(text),
                '\\' => match self.next().ok_or(&unclosed)? {
                    'n' => '\n',
                    'r' => '\r',
                    't' => '\t',
                    's' => ' ',
                    sign if sign.is_ascii_alphanumeric() || sign == '^' => {
                        return Err(self.expected("no escape for a control character; a backslash is written as \\\\"));
                    }
                    sign => sign,
                },
                sign => sign,
            });
        }
    }

    /// Reads `<<"text">>` or `<<1,2>>`. Erlang prints each byte of a binary as one Latin-1 character, so these are
    /// decoded as UTF-8 if that is possible.
    fn binary(&mut self) -> Result<String, String> {
        self.expect('<').and_then(|()| self.expect('<'))?;
        let (mut text, mut is_decoded) = (String::new(), false);
        self.items('>', |parser| {
            match parser.peek() {
                Some('"') => text += &parser.string()?,
                _ => text.push(parser.word().parse::<u8>().map_err(|_| parser.expected("a byte"))?.into()),
            }
            if parser.take('/') {
                is_decoded = parser.word() == "utf8";
                return is_decoded.then_some(()).ok_or_else(|| parser.expected("utf8"));
            }
            Ok(())
        })?;
        self.expect('>')?;
        let bytes: Option<Vec<u8>> = text.chars().map(|sign| u8::try_from(sign).ok()).collect();
        Ok(bytes.filter(|_| !is_decoded).and_then(|bytes| String::from_utf8(bytes).ok()).unwrap_or(text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_is_the_same_in_all_its_spellings() {
        for spelling in
            [r#""ä\"""#, r#""ä" "\"""#, r#"<<"ä\""/utf8>>"#, r#"<<"Ã¤\"">>"#, r#"<<"ä\"">>"#, "<<195,\n164,34>>"]
        {
            assert_eq!(Parser::new(spelling).term(), Ok(Term::Text("ä\"".into())), "{spelling}");
        }
    }

    #[test]
    fn an_error_names_its_line() {
        for text in [
            "% {\n{a, \"b}\n\n",
            "{a,\n B}",
            "{a,\n b c}",
            "[\n<<300>>]",
            "\n\"\\d\"",
            &format!("\n{}", "[".repeat(999)),
        ] {
            assert!(Parser::new(text).term().unwrap_err().starts_with("line 2: expected "), "{text}");
        }
    }
}
