//! `cjson.decode`: a recursive-descent parser that builds its result on the Lua stack.

use crate::lua::arguments::{FunctionResult, argument_error, before_nul, fail};
use crate::lua::machine::{FunctionOutcome, Lua, LuaError, Slot, Value};

use super::{DEPTH_MAX, ESCAPES};

/// The length of `\uXXXX`.
const UNICODE_ESCAPE_BYTES: usize = 6;

pub(super) fn decode(lua: &mut Lua<'_>) -> FunctionResult {
    if lua.argument_count() != 1 {
        return argument_error(1, "expected 1 argument");
    }
    let text = lua.text(1)?;
    if let [0, _, ..] | [_, 0, ..] = text {
        return fail("JSON parser does not support UTF-16 or UTF-32");
    }

    lua.charge_buffer(text.len())?;
    lua.spend(text.len() / 2)?;

    let mut reader =
        Reader { text: before_nul(text), offset: 0, token_start: 0, string: Vec::new() };
    let first = reader.next_token();
    reader.push(lua, first, 1)?;
    match reader.next_token() {
        Token::End => Ok(FunctionOutcome::Values(1)),
        other => reader.unexpected("the end", other),
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Token {
    Punctuation(u8),
    /// A string, whose unescaped bytes are in `Reader::string`.
    String,
    Number(f64),
    Bool(bool),
    Null,
    End,
    Invalid(&'static str),
}

struct Reader<'a> {
    text: &'a [u8],
    offset: usize,
    /// The start of the last token, or the position of the error within it.
    token_start: usize,
    string: Vec<u8>,
}

impl Reader<'_> {
    /// Parses and pushes the value that starts with `token`.
    fn push(&mut self, lua: &mut Lua<'_>, token: Token, depth: usize) -> Result<(), LuaError> {
        let Token::Punctuation(open @ (b'{' | b'[')) = token else {
            return self.push_scalar(lua, token);
        };
        let table = self.push_table(lua, depth)?;
        let (close, expected) =
            if open == b'{' { (b'}', "comma or object end") } else { (b']', "comma or array end") };
        let mut token = self.next_token();
        if token == Token::Punctuation(close) {
            return Ok(());
        }

        for index in 1.. {
            token = self.push_key(lua, token, (open == b'[').then_some(index))?;
            self.push(lua, token, depth + 1)?;
            lua.set(table)?;
            match self.next_token() {
                Token::Punctuation(b',') => token = self.next_token(),
                Token::Punctuation(punctuation) if punctuation == close => break,
                other => return self.unexpected(expected, other),
            }
        }
        Ok(())
    }

    fn push_table(&self, lua: &Lua<'_>, depth: usize) -> Result<Slot, LuaError> {
        if depth > DEPTH_MAX {
            let offset = self.offset;
            return fail(&format!(
                "Found too many nested data structures ({depth}) at character {offset}"
            ));
        }
        lua.push(Value::Table)
    }

    /// Pushes an element's key, and returns the first token of its value. `index` is `None` in an
    /// object.
    fn push_key(
        &mut self,
        lua: &Lua<'_>,
        token: Token,
        index: Option<i32>,
    ) -> Result<Token, LuaError> {
        lua.spend(8)?;
        match (index, token) {
            (Some(index), _) => return lua.push(Value::Number(index.into())).map(|_| token),
            (None, Token::String) => lua.push(Value::Text(&self.string))?,
            (None, _) => return self.unexpected("object key string", token),
        };
        match self.next_token() {
            Token::Punctuation(b':') => Ok(self.next_token()),
            other => self.unexpected("colon", other),
        }
    }

    fn push_scalar(&self, lua: &Lua<'_>, token: Token) -> Result<(), LuaError> {
        let value = match token {
            Token::String => Value::Text(&self.string),
            Token::Number(number) => Value::Number(number),
            Token::Bool(value) => Value::Bool(value),
            Token::Null => Value::Null,
            _ => return self.unexpected("value", token),
        };
        lua.push(value).map(drop)
    }

    fn unexpected<T>(&self, expected: &str, token: Token) -> Result<T, LuaError> {
        let found = match token {
            Token::Punctuation(b'{') => "T_OBJ_BEGIN",
            Token::Punctuation(b'}') => "T_OBJ_END",
            Token::Punctuation(b'[') => "T_ARR_BEGIN",
            Token::Punctuation(b']') => "T_ARR_END",
            Token::Punctuation(b':') => "T_COLON",
            Token::Punctuation(_) => "T_COMMA",
            Token::String => "T_STRING",
            Token::Number(_) => "T_NUMBER",
            Token::Bool(_) => "T_BOOLEAN",
            Token::Null => "T_NULL",
            Token::End => "T_END",
            Token::Invalid(reason) => reason,
        };
        fail(&format!(
            "Expected {expected} but found {found} at character {}",
            self.token_start + 1
        ))
    }

    fn next_token(&mut self) -> Token {
        self.offset +=
            self.text[self.offset..].iter().take_while(|byte| b" \t\r\n".contains(byte)).count();
        self.token_start = self.offset;

        let rest = &self.text[self.offset..];
        let (token, length) = match rest {
            [] => (Token::End, 0),
            [punctuation @ (b'{' | b'}' | b'[' | b']' | b':' | b','), ..] => {
                (Token::Punctuation(*punctuation), 1)
            }
            [b'"', ..] => return self.read_string(),
            [b't', b'r', b'u', b'e', ..] => (Token::Bool(true), 4),
            [b'f', b'a', b'l', b's', b'e', ..] => (Token::Bool(false), 5),
            [b'n', b'u', b'l', b'l', ..] => (Token::Null, 4),
            [b'.', ..] => (Token::Invalid("invalid token"), 0),
            [first, ..] => match number(rest) {
                Some((number, length)) => (Token::Number(number), length),
                None if b"+-".contains(first) => (Token::Invalid("invalid number"), 0),
                None => (Token::Invalid("invalid token"), 0),
            },
        };
        self.offset += length;
        token
    }

    fn read_string(&mut self) -> Token {
        self.string.clear();
        self.offset += 1;

        let reason = loop {
            let rest = &self.text[self.offset..];
            self.offset += match rest {
                [] => break "unexpected end of string",
                [b'"', ..] => {
                    self.offset += 1;
                    return Token::String;
                }
                [b'\\', b'u', ..] => {
                    let Some(character) = unicode(rest) else {
                        break "invalid unicode escape code";
                    };
                    self.string.extend(character.encode_utf8(&mut [0; 4]).as_bytes());
                    UNICODE_ESCAPE_BYTES * character.len_utf16()
                }
                [b'\\', rest @ ..] => {
                    let escape =
                        ESCAPES.iter().find(|(character, _)| rest.first() == Some(character));
                    let Some(&(_, byte)) = escape else { break "invalid escape code" };
                    self.string.push(byte);
                    2
                }
                [byte, ..] => {
                    self.string.push(*byte);
                    1
                }
            };
        };

        self.token_start = self.offset;
        Token::Invalid(reason)
    }
}

/// Decodes a leading `\uXXXX` escape or surrogate pair.
fn unicode(text: &[u8]) -> Option<char> {
    let units = text.as_chunks::<UNICODE_ESCAPE_BYTES>().0.iter().map_while(|escape| {
        let next =
            |unit: u16, &digit: &u8| Some(unit << 4 | char::from(digit).to_digit(16)? as u16);
        escape.strip_prefix(b"\\u")?.iter().try_fold(0, next)
    });
    char::decode_utf16(units).next()?.ok()
}

/// Parses a leading number, and returns it with its length. Like `strtod`, accepts hexadecimal,
/// `inf` and `nan`.
fn number(text: &[u8]) -> Option<(f64, usize)> {
    let sign = |at: usize| usize::from(matches!(text.get(at), Some(b'+' | b'-')));
    let digits = |at: usize| text.iter().skip(at).take_while(|byte| byte.is_ascii_digit()).count();
    let has = |at: usize, word: &str| {
        text.get(at..at + word.len()).is_some_and(|part| part.eq_ignore_ascii_case(word.as_bytes()))
    };

    let mut end = sign(0);
    if has(end, "0x") && text.get(end + 2).is_some_and(u8::is_ascii_hexdigit) {
        let hex = text[end + 2..].iter().map_while(|&digit| char::from(digit).to_digit(16));
        let mut number = 0.0;
        end += 2;
        for digit in hex {
            number = number * 16.0 + f64::from(digit);
            end += 1;
        }
        return Some((if has(0, "-") { -number } else { number }, end));
    }

    if let Some(word) = ["infinity", "inf", "nan"].into_iter().find(|word| has(end, word)) {
        end += word.len();
    } else {
        end += digits(end);
        if has(end, ".") {
            end += 1 + digits(end + 1);
        }
        let exponent = end + 1 + sign(end + 1);
        if has(end, "e") && digits(exponent) > 0 {
            end = exponent + digits(exponent);
        }
    }
    Some((str::from_utf8(&text[..end]).ok()?.parse().ok()?, end))
}
