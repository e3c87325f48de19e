//! The patterns of `KEYS` and `SCAN`: `*`, `?`, `[a-c]`, `[^a]`, and `\` before any of these.

use crate::staged_writes::StagedWrites;

use super::values::{RedisResult, spend};

/// A pattern, with the work of matching it. That is at most its length times that of the text.
pub(super) struct Glob<'a> {
    pattern: &'a [u8],
    steps: usize,
    steps_max: usize,
}

/// What is left of the pattern and of the text behind a `*`.
struct Star<'p, 't> {
    pattern: &'p [u8],
    text: &'t [u8],
}

impl<'a> Glob<'a> {
    pub(super) fn new(pattern: &'a [u8], staged: &StagedWrites) -> Self {
        Self { pattern, steps: 0, steps_max: staged.budget.remaining() as usize }
    }

    /// Charges the budget for the matching so far. Call this before using the results: once the
    /// steps are used up, [`Self::matches`] gives up and returns false, and only this call fails.
    pub(super) fn spend_steps(&mut self, staged: &mut StagedWrites) -> RedisResult {
        spend(staged, core::mem::take(&mut self.steps))?;
        self.steps_max = staged.budget.remaining() as usize;
        Ok(())
    }

    pub(super) fn matches(&mut self, mut text: &[u8]) -> bool {
        let mut pattern = self.pattern;
        if text.is_empty() {
            return matches!(pattern, b"" | b"*");
        }

        // Only the last star ever needs to take more.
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
                (_, [byte, others @ ..]) => {
                    let (is_match, rest) = match_one(pattern, *byte);
                    self.steps += (pattern.len() - rest.len()) / 2;
                    if is_match {
                        pattern = rest;
                        text = others;
                        continue;
                    }

                    // Let the last star take one more byte, and try again from there.
                    let Some(star) = &mut last_star else { return false };
                    let [_, shorter @ ..] = star.text else { return false };
                    star.text = shorter;
                    pattern = star.pattern;
                    text = shorter;
                }
            }
        }
        false
    }
}

/// Whether the first part of a pattern matches a byte, and what follows that part.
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
        // Redis compares C's signed characters.
        let [low, high, byte] = [*low, *high, byte].map(u8::cast_signed);
        is_found |= (low.min(high)..=low.max(high)).contains(&byte);
        class = rest;
    }
}
