//! A minimal Rust lexer that produces token trees and drops comments.

#[derive(Clone, Debug)]
pub(crate) struct Token {
    pub(crate) kind: Kind,
    pub(crate) line: usize,
}

#[derive(Clone, Debug)]
pub(crate) enum Kind {
    /// An identifier, a keyword or a number. A raw identifier has no `r#`.
    Word(&'static str),
    /// The content of a string literal, with its escapes as written.
    Text(&'static str),
    /// The content of a byte string or a C string.
    Bytes(&'static str),
    /// A character literal or a lifetime.
    Quoted,
    /// One punctuation character, or one of [`OPERATORS`].
    Symbol(&'static str),
    /// An opening delimiter, and the tokens up to the closing one.
    Group(u8, Vec<Token>),
}

const OPERATORS: [&[u8]; 4] = [b"::", b"=>", b"==", b"!="];

impl Token {
    /// Whether this is the given word or symbol.
    pub(crate) fn is(&self, text: &str) -> bool {
        matches!(self.kind, Kind::Word(own) | Kind::Symbol(own) if own == text)
    }

    pub(crate) fn word(&self) -> Option<&'static str> {
        if let Kind::Word(word) = self.kind { Some(word) } else { None }
    }

    pub(crate) fn text(&self) -> Option<&'static str> {
        if let Kind::Text(text) = self.kind { Some(text) } else { None }
    }

    /// Returns the content of a group with any delimiter.
    pub(crate) fn children(&self) -> Option<&[Token]> {
        if let Kind::Group(_, tokens) = &self.kind { Some(tokens) } else { None }
    }

    /// Returns the content of a group that opens with `delimiter`.
    pub(crate) fn group(&self, delimiter: u8) -> Option<&[Token]> {
        self.children().filter(|_| matches!(self.kind, Kind::Group(own, _) if own == delimiter))
    }
}

/// Splits at the commas that are not inside a group.
pub(crate) fn split_commas(tokens: &[Token]) -> impl Iterator<Item = &[Token]> {
    tokens.split(|token| token.is(",")).filter(|part| !part.is_empty())
}

/// Calls `visit` with `tokens`, and with the content of every group in them.
pub(crate) fn visit_groups<'t>(tokens: &'t [Token], visit: &mut impl FnMut(&'t [Token])) {
    visit(tokens);
    for children in tokens.iter().filter_map(Token::children) {
        visit_groups(children, visit);
    }
}

/// Panics if a delimiter, a literal or a comment is not closed.
pub(crate) fn lex(file: &str, source: &'static str) -> Vec<Token> {
    Lexer { file, source, offset: 0, line: 1 }.tokens_until(None)
}

struct Lexer<'f> {
    file: &'f str,
    source: &'static str,
    offset: usize,
    line: usize,
}

impl Lexer<'_> {
    fn tokens_until(&mut self, closing: Option<u8>) -> Vec<Token> {
        let mut tokens = Vec::new();
        loop {
            let line = self.line;
            let kind = match self.rest() {
                [] if closing.is_none() => return tokens,
                [byte, ..] if Some(*byte) == closing => {
                    self.offset += 1;
                    return tokens;
                }
                [] | [b')' | b']' | b'}', ..] => self.fail("unbalanced delimiters"),
                [byte @ (b' ' | b'\t' | b'\r' | b'\n'), ..] => {
                    self.line += usize::from(*byte == b'\n');
                    self.offset += 1;
                    continue;
                }
                [b'/', b'/', ..] => {
                    let rest = &self.source[self.offset..];
                    self.offset += rest.find('\n').unwrap_or(rest.len());
                    continue;
                }
                [b'/', b'*', ..] => {
                    self.skip_block_comment();
                    continue;
                }
                [b'(', ..] => self.group(b'(', b')'),
                [b'[', ..] => self.group(b'[', b']'),
                [b'{', ..] => self.group(b'{', b'}'),
                [b'"', ..] => Kind::Text(self.string()),
                [b'\'', ..] => self.character_or_lifetime(),
                [byte, ..] if is_word_byte(*byte) => self.word_or_prefixed_string(),
                rest => {
                    let is_operator = OPERATORS.iter().any(|operator| rest.starts_with(operator));
                    Kind::Symbol(self.advance(1 + usize::from(is_operator)))
                }
            };
            tokens.push(Token { kind, line });
        }
    }

    fn group(&mut self, opening: u8, closing: u8) -> Kind {
        self.offset += 1;
        Kind::Group(opening, self.tokens_until(Some(closing)))
    }

    fn skip_block_comment(&mut self) {
        let mut depth = 0;
        loop {
            let (length, change) = match self.rest() {
                [b'/', b'*', ..] => (2, 1),
                [b'*', b'/', ..] => (2, -1),
                [] => self.fail("unclosed comment"),
                [byte, ..] => {
                    self.line += usize::from(*byte == b'\n');
                    (1, 0)
                }
            };
            self.offset += length;
            depth += change;
            if depth == 0 {
                return;
            }
        }
    }

    /// Reads a literal that ends with the quote it starts with, and that may have escapes.
    fn string(&mut self) -> &'static str {
        let rest = self.rest();
        let mut end = 1;
        loop {
            match rest.get(end) {
                Some(byte) if *byte == rest[0] => break,
                Some(b'\\') => end += 2,
                Some(_) => end += 1,
                None => self.fail("unclosed literal"),
            }
        }
        &self.advance_lines(end + 1)[1..end]
    }

    fn raw_string(&mut self) -> &'static str {
        let hashes = self.rest().iter().take_while(|byte| **byte == b'#').count();
        self.offset += hashes + 1;
        let closing = format!("\"{}", "#".repeat(hashes));
        let Some(end) = self.source[self.offset..].find(&closing) else {
            self.fail("unclosed literal")
        };
        &self.advance_lines(end + closing.len())[..end]
    }

    fn character_or_lifetime(&mut self) -> Kind {
        let mut characters = self.source[self.offset + 1..].chars();
        if characters.next() == Some('\\') || characters.next() == Some('\'') {
            self.string();
        } else {
            self.offset += 1;
            self.word();
        }
        Kind::Quoted
    }

    fn word_or_prefixed_string(&mut self) -> Kind {
        match (self.word(), self.rest()) {
            ("r", [b'#', next, ..]) if is_word_byte(*next) => {
                self.offset += 1;
                Kind::Word(self.word())
            }
            ("r", [b'"' | b'#', ..]) => Kind::Text(self.raw_string()),
            ("br" | "cr", [b'"' | b'#', ..]) => Kind::Bytes(self.raw_string()),
            ("b" | "c", [b'"', ..]) => Kind::Bytes(self.string()),
            (word, _) => Kind::Word(word),
        }
    }

    fn word(&mut self) -> &'static str {
        let rest = self.rest();
        let mut length = 0;
        while length < rest.len() && is_word_byte(rest[length]) {
            length += 1;
        }
        self.advance(length)
    }

    fn rest(&self) -> &'static [u8] {
        &self.source.as_bytes()[self.offset..]
    }

    fn advance(&mut self, length: usize) -> &'static str {
        self.offset += length;
        &self.source[self.offset - length..self.offset]
    }

    fn advance_lines(&mut self, length: usize) -> &'static str {
        let text = self.advance(length);
        self.line += text.matches('\n').count();
        text
    }

    fn fail(&self, problem: &str) -> ! {
        panic!("{}:{}: {problem}", self.file, self.line)
    }
}

fn is_word_byte(byte: u8) -> bool {
    matches!(byte, b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'_' | 0x80..)
}

#[test]
fn quotes_and_delimiters_in_literals_and_comments_are_not_tokens() {
    let source = r###"// "comment" (
        /* "outer" /* ) */ "still a comment" */
        f::<'a>('"', '\'', '(', 'é', b"bytes", "a \" )
        b", r#"raw " \"#, r#type, "last")"###;
    let tokens = lex("test.rs", source);
    let arguments = tokens.last().unwrap().group(b'(').unwrap();
    let texts: Vec<_> = arguments.iter().filter_map(Token::text).collect();
    assert_eq!(texts, ["a \\\" )\n        b", "raw \" \\", "last"]);
    assert!(arguments.iter().any(|token| token.is("type")));
    assert_eq!([tokens[0].line, arguments.last().unwrap().line], [3, 4]);
}

#[test]
#[should_panic(expected = "test.rs:2: unbalanced delimiters")]
fn unbalanced_delimiters_are_an_error() {
    lex("test.rs", "f(\n]");
}
