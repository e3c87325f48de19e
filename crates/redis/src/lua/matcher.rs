//! Lua 5.1's pattern matching, with a [budget](crate::budget).
//!
//! The matcher backtracks by recursion, which can take exponential time. Unlike Lua's own matcher,
//! it charges for each step and limits its depth.
//!
//! A *class* is a part of a pattern that matches one byte: `a`, `.`, `%d` or `[a-f]`.

/// The same limit as in Lua.
const CAPTURES_MAX: usize = 32;

/// The maximum recursion depth. Each parenthesis or repetition in a pattern can add a level. Later
/// versions of Lua have such a limit too.
const DEPTH_MAX: usize = 200;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MatchError {
    /// The pattern is invalid. Holds Lua's error message.
    Invalid(&'static str),
    OverBudget,
}

/// A capture, as byte offsets into the text.
#[derive(Clone, Copy)]
pub(super) enum Capture {
    /// The start of a capture that has not been closed yet.
    Open(usize),
    Text(usize, usize),
    /// The position capture `()`.
    Position(usize),
}

/// The end offset of the match, or `None` if there is no match.
type MatchResult = Result<Option<usize>, MatchError>;

pub(super) struct Matcher<'a> {
    text: &'a [u8],
    /// Charges steps, and returns `false` once the budget is exceeded.
    spend: &'a dyn Fn(usize) -> bool,
    /// The captures of the last match.
    pub(super) captures: Vec<Capture>,
}

impl<'a> Matcher<'a> {
    pub(super) fn new(text: &'a [u8], spend: &'a dyn Fn(usize) -> bool) -> Self {
        Self { text, spend, captures: Vec::new() }
    }

    /// Matches `pattern` at exactly `at`. The caller handles a leading `^`.
    pub(super) fn match_at(&mut self, at: usize, pattern: &[u8]) -> MatchResult {
        self.captures.clear();
        self.match_rest(at, pattern, 0)
    }

    fn spend_on_bytes(&self, bytes: usize) -> Result<(), MatchError> {
        if (self.spend)(1 + bytes / 4) { Ok(()) } else { Err(MatchError::OverBudget) }
    }

    fn class_matches(&self, at: usize, class: &[u8]) -> Result<bool, MatchError> {
        self.spend_on_bytes(class.len())?;
        Ok(self.text.get(at).is_some_and(|&byte| is_in_class(byte, class)))
    }

    fn match_rest(&mut self, mut at: usize, mut pattern: &[u8], depth: usize) -> MatchResult {
        if depth > DEPTH_MAX {
            return Err(MatchError::Invalid("pattern too complex"));
        }

        loop {
            self.spend_on_bytes(0)?;
            let (end, rest) = match pattern {
                [] => return Ok(Some(at)),
                [b'$'] => return Ok((at == self.text.len()).then_some(at)),
                [b'(', b')', rest @ ..] => {
                    return self.open_capture(Capture::Position(at), at, rest, depth);
                }
                [b'(', rest @ ..] => return self.open_capture(Capture::Open(at), at, rest, depth),
                [b')', rest @ ..] => return self.close_capture(at, rest, depth),
                [b'%', b'b', open, close, rest @ ..] => (self.balanced(at, *open, *close)?, rest),
                [b'%', b'b', ..] => return Err(MatchError::Invalid("unbalanced pattern")),
                [b'%', b'f', rest @ ..] => self.frontier(at, rest)?,
                [b'%', digit @ b'0'..=b'9', rest @ ..] => (self.back_reference(at, *digit)?, rest),
                _ => match split_class(pattern)? {
                    (class, [b'?', rest @ ..]) => {
                        if self.class_matches(at, class)?
                            && let Some(end) = self.match_rest(at + 1, rest, depth + 1)?
                        {
                            return Ok(Some(end));
                        }
                        (Some(at), rest)
                    }
                    (class, [b'*', rest @ ..]) => {
                        return self.match_greedy(at, 0, class, rest, depth);
                    }
                    (class, [b'+', rest @ ..]) => {
                        return self.match_greedy(at, 1, class, rest, depth);
                    }
                    (class, [b'-', rest @ ..]) => return self.match_lazy(at, class, rest, depth),
                    (class, rest) => (self.class_matches(at, class)?.then_some(at + 1), rest),
                },
            };

            let Some(end) = end else { return Ok(None) };
            at = end;
            pattern = rest;
        }
    }

    /// Matches `*` or `+`: consumes the longest run of `class`, then backtracks until `rest`
    /// matches.
    fn match_greedy(
        &mut self,
        at: usize,
        min_count: usize,
        class: &[u8],
        rest: &[u8],
        depth: usize,
    ) -> MatchResult {
        let mut last = at;
        while self.class_matches(last, class)? {
            last += 1;
        }

        for next in (at + min_count..=last).rev() {
            if let Some(end) = self.match_rest(next, rest, depth + 1)? {
                return Ok(Some(end));
            }
        }
        Ok(None)
    }

    /// Matches `-`: consumes bytes of `class` one at a time until `rest` matches.
    fn match_lazy(
        &mut self,
        mut at: usize,
        class: &[u8],
        rest: &[u8],
        depth: usize,
    ) -> MatchResult {
        loop {
            let end = self.match_rest(at, rest, depth + 1)?;
            if end.is_some() || !self.class_matches(at, class)? {
                return Ok(end);
            }
            at += 1;
        }
    }

    fn open_capture(
        &mut self,
        capture: Capture,
        at: usize,
        rest: &[u8],
        depth: usize,
    ) -> MatchResult {
        if self.captures.len() >= CAPTURES_MAX {
            return Err(MatchError::Invalid("too many captures"));
        }

        self.captures.push(capture);
        let end = self.match_rest(at, rest, depth + 1)?;
        if end.is_none() {
            self.captures.pop();
        }
        Ok(end)
    }

    fn close_capture(&mut self, at: usize, rest: &[u8], depth: usize) -> MatchResult {
        let last_open = self.captures.iter().enumerate().rev().find_map(|(index, capture)| {
            if let Capture::Open(start) = capture { Some((index, *start)) } else { None }
        });
        let (index, start) = last_open.ok_or(MatchError::Invalid("invalid pattern capture"))?;

        self.captures[index] = Capture::Text(start, at);
        let end = self.match_rest(at, rest, depth + 1)?;
        if end.is_none() {
            self.captures[index] = Capture::Open(start);
        }
        Ok(end)
    }

    /// Matches `%bxy`: from an `open` byte to the `close` byte that balances it.
    fn balanced(&self, at: usize, open: u8, close: u8) -> MatchResult {
        if self.text.get(at) != Some(&open) {
            return Ok(None);
        }

        let mut unclosed = 1_usize;
        let length = self.text[at + 1..].iter().position(|&byte| {
            if byte == close {
                unclosed -= 1;
            } else if byte == open {
                unclosed += 1;
            }
            unclosed == 0
        });
        self.spend_on_bytes(length.unwrap_or(self.text.len() - at))?;
        Ok(length.map(|length| at + length + 2))
    }

    /// Matches `%f[set]`: the empty string between a byte outside the set and a byte inside it.
    /// Both ends of the text count as NUL. Also returns the rest of the pattern.
    fn frontier<'p>(
        &self,
        at: usize,
        pattern: &'p [u8],
    ) -> Result<(Option<usize>, &'p [u8]), MatchError> {
        if !pattern.starts_with(b"[") {
            return Err(MatchError::Invalid("missing '[' after '%f' in pattern"));
        }

        let (set, rest) = split_class(pattern)?;
        self.spend_on_bytes(2 * set.len())?;
        let has = |at: usize| is_in_class(self.text.get(at).copied().unwrap_or(0), set);
        Ok(((!has(at.wrapping_sub(1)) && has(at)).then_some(at), rest))
    }

    fn back_reference(&self, at: usize, digit: u8) -> MatchResult {
        match self.captures.get(usize::from(digit.wrapping_sub(b'1'))) {
            Some(&Capture::Text(start, end)) => {
                self.spend_on_bytes((end - start) / 4)?;
                Ok(self.text[at..].starts_with(&self.text[start..end]).then_some(at + end - start))
            }
            Some(Capture::Position(_)) => Ok(None),
            _ => Err(MatchError::Invalid("invalid capture index")),
        }
    }
}

/// Splits the leading character class off `pattern`.
fn split_class(pattern: &[u8]) -> Result<(&[u8], &[u8]), MatchError> {
    let length = match pattern {
        [b'%'] => return Err(MatchError::Invalid("malformed pattern (ends with '%')")),
        [b'%', ..] => 2,
        [b'[', rest @ ..] => {
            // A `]` at the start of a set is a literal.
            let first = 1 + usize::from(rest.starts_with(b"^"));
            let mut at = first;
            loop {
                match pattern.get(at) {
                    None => return Err(MatchError::Invalid("malformed pattern (missing ']')")),
                    Some(b']') if at > first => break at + 1,
                    Some(b'%') => at += 2,
                    Some(_) => at += 1,
                }
            }
        }
        _ => pattern.len().min(1),
    };
    Ok(pattern.split_at(length))
}

fn is_in_class(byte: u8, class: &[u8]) -> bool {
    match class {
        [b'.'] => true,
        [b'%', letter] => is_in_named_class(byte, *letter),
        [b'[', b'^', set @ .., b']'] => !is_in_set(byte, set),
        [b'[', set @ .., b']'] => is_in_set(byte, set),
        _ => class == [byte],
    }
}

fn is_in_set(byte: u8, mut set: &[u8]) -> bool {
    loop {
        let (is_in, rest) = match set {
            [] => return false,
            [b'%', letter, rest @ ..] => (is_in_named_class(byte, *letter), rest),
            [low, b'-', high, rest @ ..] => ((*low..=*high).contains(&byte), rest),
            [only, rest @ ..] => (*only == byte, rest),
        };
        if is_in {
            return true;
        }
        set = rest;
    }
}

/// Returns whether `byte` is in a class such as `%d`. An upper-case letter negates the class.
fn is_in_named_class(byte: u8, letter: u8) -> bool {
    let is_in = match letter.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => matches!(byte, b' ' | b'\t'..=b'\r'),
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return byte == letter,
    };
    is_in != letter.is_ascii_uppercase()
}
