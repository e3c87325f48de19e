//! The library `cjson`: values to JSON, and back. It has the quirks and the errors of Redis' library.

use super::arguments::{Returned, STEPS_PER_NUMBER, before_nul, fail, refuse};
use super::globals::Library;
use super::machine::{Failure, Lua, Outcome, Slot, Value};
use super::settings::{Settings, Sparse};
use crate::reply::general;

/// Redis allows 1,000 levels. Those could overflow the stack of an unoptimised build.
const DEPTH_MAX: usize = 200;

pub(super) const CJSON: Library = Library {
    unchanged: "",
    functions: &[
        ("encode", encode),
        ("decode", decode),
        ("encode_number_precision", encode_number_precision),
        ("encode_sparse_array", encode_sparse_array),
    ],
    constants: &[("null", Value::Null)],
};

fn encode_number_precision(lua: &mut Lua<'_>) -> Returned {
    let json_digits = setting(lua, 1, lua.settings().json_digits as i32, [1, 14])? as usize;
    lua.set_settings(Settings { json_digits, ..lua.settings() });
    lua.give_pushed()
}

fn encode_sparse_array(lua: &mut Lua<'_>) -> Returned {
    let old = lua.settings().sparse;
    let becomes_object = match lua.argument(1) {
        Value::Absent | Value::Nil => old.becomes_object,
        Value::Bool(true) | Value::Text(b"on") => true,
        Value::Bool(false) | Value::Text(b"off") => false,
        _ => return refuse(1, "invalid option"),
    };
    lua.push(Value::Bool(becomes_object))?;
    let ratio = setting(lua, 2, old.ratio, [0, i32::MAX])?;
    let safe = setting(lua, 3, old.safe, [0, i32::MAX])?;
    lua.set_settings(Settings { sparse: Sparse { becomes_object, ratio, safe }, ..lua.settings() });
    lua.give_pushed()
}

/// Reads the new value of a setting, and pushes it.
fn setting(lua: &Lua<'_>, at: Slot, old: i32, [least, most]: [i32; 2]) -> Result<i32, Failure> {
    let value = lua.integer_or(at, old.into())? as i32;
    if !(least..=most).contains(&value) {
        return refuse(1, &format!("expected integer between {least} and {most}"));
    }
    lua.push(Value::Number(value.into())).map(|_| value)
}

fn encode(lua: &mut Lua<'_>) -> Returned {
    if lua.arguments() != 1 {
        return refuse(1, "expected 1 argument");
    }
    let mut out = Vec::new();
    write(lua, 1, 1, &mut out)?;
    lua.give(Value::Text(&out))
}

fn write(lua: &mut Lua<'_>, at: Slot, depth: usize, out: &mut Vec<u8>) -> Result<(), Failure> {
    if lua.get(at) != Value::Table {
        return write_plain(lua, lua.get(at), out);
    }
    let length = array_length(lua, at, depth)?;
    out.push(if length > 0 { b'[' } else { b'{' });
    for index in 1..=length {
        let element = lua.push_element(at, index)?;
        write(lua, element, depth + 1, out)?;
        lua.drop_from(element);
        out.push(b',');
    }
    if length == 0 {
        lua.each(at, |lua, key| {
            write_key(lua, lua.get(key), out)?;
            write(lua, key + 1, depth + 1, out).map(|()| out.push(b','))
        })?;
    }
    out.pop_if(|last| *last == b',');
    lua.append(out, if length > 0 { b"]" } else { b"}" })
}

/// The length of a table that is written as an array, and 0 for an object.
fn array_length(lua: &mut Lua<'_>, table: Slot, depth: usize) -> Result<i32, Failure> {
    if depth > DEPTH_MAX {
        return fail(&format!("Cannot serialise, excessive nesting ({depth})"));
    }
    let (count, last) = lua.count_keys(table)?;
    let Sparse { becomes_object, ratio, safe } = lua.settings().sparse;
    let is_sparse = ratio > 0 && last > count as f64 * f64::from(ratio) && last > safe.into();
    match (last > i32::MAX.into() || is_sparse && becomes_object, is_sparse) {
        (true, _) => Ok(0),
        (false, true) => cannot(Value::Table, "excessively sparse array"),
        (false, false) => Ok(last as i32),
    }
}

fn write_key(lua: &Lua<'_>, key: Value<'_>, out: &mut Vec<u8>) -> Result<(), Failure> {
    let quote: &[u8] = match key {
        Value::Text(_) => b"",
        Value::Number(_) => b"\"",
        _ => return cannot(key, "table key must be a number or string"),
    };
    out.extend(quote);
    write_plain(lua, key, out)?;
    out.extend(quote.iter().chain(b":"));
    Ok(())
}

fn write_plain(lua: &Lua<'_>, value: Value<'_>, out: &mut Vec<u8>) -> Result<(), Failure> {
    match value {
        Value::Nil | Value::Null => lua.append(out, b"null"),
        Value::Bool(value) => lua.append(out, if value { b"true" } else { b"false" }),
        Value::Number(number) if number.is_finite() => {
            lua.spend(STEPS_PER_NUMBER)?;
            lua.append(out, general(number, lua.settings().json_digits).as_bytes())
        }
        Value::Number(_) => cannot(value, "must not be NaN or Inf"),
        Value::Text(text) => write_text(lua, text, out),
        _ => cannot(value, "type not supported"),
    }
}

fn write_text(lua: &Lua<'_>, mut text: &[u8], out: &mut Vec<u8>) -> Result<(), Failure> {
    lua.spend(text.len() / 4)?;
    out.push(b'"');
    while let Some(at) =
        text.iter().position(|byte| byte.is_ascii_control() || b"\"\\/".contains(byte))
    {
        lua.append(out, &text[..at])?;
        let hex = |digit: u8| b"0123456789abcdef"[usize::from(digit)];
        match ESCAPES.iter().find(|(_, byte)| *byte == text[at]) {
            Some(&(letter, _)) => lua.append(out, &[b'\\', letter])?,
            None => {
                lua.append(out, &[b'\\', b'u', b'0', b'0', hex(text[at] >> 4), hex(text[at] & 15)])?
            }
        }
        text = &text[at + 1..];
    }
    lua.append(out, text).map(|()| out.push(b'"'))
}

fn cannot<T>(value: Value<'_>, reason: &str) -> Result<T, Failure> {
    fail(&format!("Cannot serialise {}: {reason}", value.kind()))
}

/// The letter after a backslash, and the byte that it stands for.
const ESCAPES: [(u8, u8); 8] = [
    (b'"', b'"'),
    (b'\\', b'\\'),
    (b'/', b'/'),
    (b'b', 8),
    (b't', b'\t'),
    (b'n', b'\n'),
    (b'f', 12),
    (b'r', b'\r'),
];

fn decode(lua: &mut Lua<'_>) -> Returned {
    if lua.arguments() != 1 {
        return refuse(1, "expected 1 argument");
    }
    let text = lua.text(1)?;
    if let [0, _, ..] | [_, 0, ..] = text {
        return fail("JSON parser does not support UTF-16 or UTF-32");
    }
    lua.afford(text.len())?;
    lua.spend(text.len() / 2)?;
    let mut reader = Reader { text: before_nul(text), at: 0, start: 0, string: Vec::new() };
    let first = reader.next();
    reader.push(lua, first, 1)?;
    match reader.next() {
        Token::End => Ok(Outcome::Values(1)),
        other => reader.unexpected("the end", other),
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Token {
    /// One of `{}[]:,`.
    Mark(u8),
    /// Its bytes are in the reader.
    String,
    Number(f64),
    Bool(bool),
    Null,
    End,
    Invalid(&'static str),
}

struct Reader<'a> {
    text: &'a [u8],
    at: usize,
    /// Where the last token begins, or where it is wrong.
    start: usize,
    string: Vec<u8>,
}

impl Reader<'_> {
    /// Pushes the value that begins with this token.
    fn push(&mut self, lua: &mut Lua<'_>, token: Token, depth: usize) -> Result<(), Failure> {
        let Token::Mark(open @ (b'{' | b'[')) = token else { return self.push_plain(lua, token) };
        let table = self.push_table(lua, depth)?;
        let (close, expected) =
            if open == b'{' { (b'}', "comma or object end") } else { (b']', "comma or array end") };
        let mut token = self.next();
        if token == Token::Mark(close) {
            return Ok(());
        }
        for index in 1.. {
            token = self.push_key(lua, token, (open == b'[').then_some(index))?;
            self.push(lua, token, depth + 1)?;
            lua.set(table)?;
            match self.next() {
                Token::Mark(b',') => token = self.next(),
                Token::Mark(mark) if mark == close => break,
                other => return self.unexpected(expected, other),
            }
        }
        Ok(())
    }

    fn push_table(&self, lua: &Lua<'_>, depth: usize) -> Result<Slot, Failure> {
        if depth > DEPTH_MAX {
            let at = self.at;
            return fail(&format!(
                "Found too many nested data structures ({depth}) at character {at}"
            ));
        }
        lua.push(Value::Table)
    }

    /// Pushes the index of an array, or reads the key of an object. Returns the value's first token.
    fn push_key(
        &mut self,
        lua: &Lua<'_>,
        token: Token,
        index: Option<i32>,
    ) -> Result<Token, Failure> {
        lua.spend(8)?;
        match (index, token) {
            (Some(index), _) => return lua.push(Value::Number(index.into())).map(|_| token),
            (None, Token::String) => lua.push(Value::Text(&self.string))?,
            (None, _) => return self.unexpected("object key string", token),
        };
        match self.next() {
            Token::Mark(b':') => Ok(self.next()),
            other => self.unexpected("colon", other),
        }
    }

    fn push_plain(&self, lua: &Lua<'_>, token: Token) -> Result<(), Failure> {
        let value = match token {
            Token::String => Value::Text(&self.string),
            Token::Number(number) => Value::Number(number),
            Token::Bool(value) => Value::Bool(value),
            Token::Null => Value::Null,
            _ => return self.unexpected("value", token),
        };
        lua.push(value).map(drop)
    }

    fn unexpected<T>(&self, expected: &str, token: Token) -> Result<T, Failure> {
        let found = match token {
            Token::Mark(b'{') => "T_OBJ_BEGIN",
            Token::Mark(b'}') => "T_OBJ_END",
            Token::Mark(b'[') => "T_ARR_BEGIN",
            Token::Mark(b']') => "T_ARR_END",
            Token::Mark(b':') => "T_COLON",
            Token::Mark(_) => "T_COMMA",
            Token::String => "T_STRING",
            Token::Number(_) => "T_NUMBER",
            Token::Bool(_) => "T_BOOLEAN",
            Token::Null => "T_NULL",
            Token::End => "T_END",
            Token::Invalid(reason) => reason,
        };
        fail(&format!("Expected {expected} but found {found} at character {}", self.start + 1))
    }

    fn next(&mut self) -> Token {
        self.at += self.text[self.at..].iter().take_while(|byte| b" \t\r\n".contains(byte)).count();
        self.start = self.at;
        let rest = &self.text[self.at..];
        let (token, length) = match rest {
            [] => (Token::End, 0),
            [mark @ (b'{' | b'}' | b'[' | b']' | b':' | b','), ..] => (Token::Mark(*mark), 1),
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
        self.at += length;
        token
    }

    fn read_string(&mut self) -> Token {
        self.string.clear();
        self.at += 1;
        let reason = loop {
            let rest = &self.text[self.at..];
            self.at += match rest {
                [] => break "unexpected end of string",
                [b'"', ..] => {
                    self.at += 1;
                    return Token::String;
                }
                [b'\\', b'u', ..] => {
                    let Some(letter) = unicode(rest) else { break "invalid unicode escape code" };
                    self.string.extend(letter.encode_utf8(&mut [0; 4]).as_bytes());
                    6 * letter.len_utf16()
                }
                [b'\\', rest @ ..] => {
                    let escape = ESCAPES.iter().find(|(letter, _)| rest.first() == Some(letter));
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
        self.start = self.at;
        Token::Invalid(reason)
    }
}

/// The letter of one escape `\uXXXX`, or of a pair.
fn unicode(text: &[u8]) -> Option<char> {
    let units = text.as_chunks::<6>().0.iter().map_while(|escape| {
        let next =
            |unit: u16, &digit: &u8| Some(unit << 4 | char::from(digit).to_digit(16)? as u16);
        escape.strip_prefix(b"\\u")?.iter().try_fold(0, next)
    });
    char::decode_utf16(units).next()?.ok()
}

/// The number at the start of a text, and its length. Like C, this reads `+1`, `0x1f`, `inf` and `nan`.
fn number(text: &[u8]) -> Option<(f64, usize)> {
    let sign = |at: usize| usize::from(matches!(text.get(at), Some(b'+' | b'-')));
    let digits = |at: usize| text.iter().skip(at).take_while(|byte| byte.is_ascii_digit()).count();
    let has = |at: usize, word: &str| {
        text.get(at..at + word.len()).is_some_and(|part| part.eq_ignore_ascii_case(word.as_bytes()))
    };
    let mut end = sign(0);
    if has(end, "0x") && text.get(end + 2).is_some_and(u8::is_ascii_hexdigit) {
        let hex = text[end + 2..].iter().map_while(|&digit| char::from(digit).to_digit(16));
        let next = |(sum, end): (f64, usize), digit| (sum * 16.0 + f64::from(digit), end + 1);
        let (number, end) = hex.fold((0.0, end + 2), next);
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
