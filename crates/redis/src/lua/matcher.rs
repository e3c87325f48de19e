//! Matches Lua's patterns. Unlike Lua's own matcher, it counts its steps and limits its depth.
//!
//! It backtracks by recursion. To match `%d+0` in `100`, `%d+` first takes all three digits. The
//! rest of the pattern then fails, so `%d+` gives one digit back. A *class* is a piece of a pattern
//! that matches one byte: `a`, `.`, `%d` or `[a-f]`. Steps are those of the
//! [budget](crate::budget).

/// As in Lua.
const CAPTURES_MAX: usize = 32;

/// The deepest recursion. Each parenthesis and each repetition in a pattern can add a level. Later
/// versions of Lua have such a limit too.
const DEPTH_MAX: usize = 200;

/// Why there is no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MatchError {
    /// The pattern is wrong. This is Lua's message.
    Invalid(&'static str),
    /// The steps are used up.
    OverBudget,
}

/// What a pair of parentheses has matched.
#[derive(Clone, Copy)]
pub(super) enum Capture {
    /// It begins here, and has not ended yet.
    Open(usize),
    /// From one offset to another.
    Text(usize, usize),
    /// `()`, at this offset.
    Position(usize),
}

/// The offset after a match, if there is one.
type MatchResult = Result<Option<usize>, MatchError>;

/// Matches patterns in one text.
pub(super) struct Matcher<'a> {
    text: &'a [u8],
    /// Counts steps, and says whether the work may go on.
    spend: &'a dyn Fn(usize) -> bool,
    /// Those of the last match.
    pub(super) captures: Vec<Capture>,
}

impl<'a> Matcher<'a> {
    pub(super) fn new(text: &'a [u8], spend: &'a dyn Fn(usize) -> bool) -> Self {
        Self { text, spend, captures: Vec::new() }
    }

    /// Matches a pattern that begins exactly at an offset.
    pub(super) fn match_at(&mut self, at: usize, pattern: &[u8]) -> MatchResult {
        self.captures.clear();
        self.match_rest(at, pattern, 0)
    }

    /// Counts the steps of reading so many bytes.
    fn spend_on_bytes(&self, bytes: usize) -> Result<(), MatchError> {
        if (self.spend)(1 + bytes / 4) { Ok(()) } else { Err(MatchError::OverBudget) }
    }

    /// Whether the byte at an offset belongs to a class.
    fn class_matches(&self, at: usize, class: &[u8]) -> Result<bool, MatchError> {
        self.spend_on_bytes(class.len())?;
        Ok(self.text.get(at).is_some_and(|&byte| is_in_class(byte, class)))
    }

    /// Matches what is left of a pattern. `depth` is the depth of the recursion.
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

    /// `*` and `+`: takes all bytes of a class, and gives them back until the rest matches.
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

    /// `-`: takes bytes of a class one by one until the rest matches.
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

    /// `(`: begins a capture, and undoes that if the rest does not match.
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

    /// `)`: ends the last open capture, and undoes that if the rest does not match.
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

    /// `%b()`: matches from an `open` byte to the `close` that balances it, such as all of
    /// `(a(b))`.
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

    /// `%f[set]`: matches the empty text between a byte outside the set and one inside. Both ends
    /// of the text count as a zero byte. It also returns the pattern after the set.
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

    /// `%1` to `%9`: matches the text of that capture once more.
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

/// Splits a pattern after its first class: a byte, an escape or a set.
fn split_class(pattern: &[u8]) -> Result<(&[u8], &[u8]), MatchError> {
    let length = match pattern {
        [b'%'] => return Err(MatchError::Invalid("malformed pattern (ends with '%')")),
        [b'%', ..] => 2,
        [b'[', rest @ ..] => {
            // The first byte of a set may be `]`.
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

/// Whether a byte belongs to a class such as `%d`. A capital letter names the opposite.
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
