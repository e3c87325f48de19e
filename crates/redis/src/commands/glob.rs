//! Redis's glob patterns, for `KEYS` and the `MATCH` option of scans: `*`, `?`, `[a-c]`, `[^a]`,
//! and `\` as the escape character.

use crate::staged_writes::StagedWrites;

use super::values::{RedisResult, spend};

/// A pattern matcher that counts its own steps, so that it can run while `StagedWrites` is
/// borrowed. A match costs at most the pattern's length times the text's length.
pub(super) struct Glob<'a> {
    pattern: &'a [u8],
    steps: usize,
    steps_max: usize,
}

/// A backtracking point: the pattern after a `*`, and the text that the `*` has not consumed.
struct Star<'p, 't> {
    pattern: &'p [u8],
    text: &'t [u8],
}

impl<'a> Glob<'a> {
    pub(super) fn new(pattern: &'a [u8], staged: &StagedWrites) -> Self {
        Self { pattern, steps: 0, steps_max: staged.budget.remaining() as usize }
    }

    /// Charges the steps counted so far to the command's work budget (`budget.rs`). Fails with
    /// `OVER_BUDGET` if the budget is exceeded.
    pub(super) fn spend_steps(&mut self, staged: &mut StagedWrites) -> RedisResult {
        spend(staged, core::mem::take(&mut self.steps))?;
        self.steps_max = staged.budget.remaining() as usize;
        Ok(())
    }

    /// Returns whether `text` matches. Also returns `false` if the steps run out, so the caller
    /// must call `spend_steps` before it relies on the result.
    pub(super) fn matches(&mut self, mut text: &[u8]) -> bool {
        let mut pattern = self.pattern;
        if text.is_empty() {
            return matches!(pattern, b"" | b"*");
        }

        // Backtracking to the most recent star is always sufficient.
        let mut last_star = None;
        while self.steps <= self.steps_max {
            self.steps += 1;
            match (pattern, text) {
                (b"*", _) | ([], []) => return true,
                ([b'*', rest @ ..], _) => {
                    pattern = rest;
                    last_star = Some(Star { pattern, text });
                }
                (_, []) => return false,
                (_, [byte, text_rest @ ..]) => {
                    let (is_match, rest) = match_one(pattern, *byte);
                    // A `[...]` class can be long, so add one step per two pattern bytes scanned.
                    self.steps += (pattern.len() - rest.len()) / 2;
                    if is_match {
                        pattern = rest;
                        text = text_rest;
                        continue;
                    }

                    // Let that star consume one more byte, and retry.
                    let Some(star) = &mut last_star else { return false };
                    let [_, star_text_rest @ ..] = star.text else { return false };
                    star.text = star_text_rest;
                    pattern = star.pattern;
                    text = star_text_rest;
                }
            }
        }
        false
    }
}

/// Matches `byte` against the first element of `pattern`, which is not `*`. Returns the result and
/// the rest of the pattern.
fn match_one(pattern: &[u8], byte: u8) -> (bool, &[u8]) {
    let (is_negated, mut class) = match pattern {
        [] => return (false, pattern),
        [b'?', rest @ ..] => return (true, rest),
        [b'[', b'^', class @ ..] => (true, class),
        [b'[', class @ ..] => (false, class),
        [b'\\', literal, rest @ ..] | [literal, rest @ ..] => return (*literal == byte, rest),
    };

    let mut is_found = false;
    loop {
        let (low, high, rest) = match class {
            [b'\\', literal, rest @ ..] => (literal, literal, rest),
            [b']', rest @ ..] | rest @ [] => return (is_found != is_negated, rest),
            [low, b'-', high, rest @ ..] => (low, high, rest),
            [literal, rest @ ..] => (literal, literal, rest),
        };
        // Redis compares signed `char`s.
        let [low, high, byte] = [*low, *high, byte].map(u8::cast_signed);
        is_found |= (low.min(high)..=low.max(high)).contains(&byte);
        class = rest;
    }
}
