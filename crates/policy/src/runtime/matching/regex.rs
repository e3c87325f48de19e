//! Regular expressions for conditions.
//!
//! Values come from untrusted clients, so each expression is compiled to a DFA of bounded size when
//! the policy is loaded. Matching takes one step per byte, and neither allocates nor locks.

use regex_automata::Input;
use regex_automata::dfa::{Automaton, StartKind, dense};
use regex_automata::nfa::thompson::{self, WhichCaptures};

use crate::maxima::REGEX_AUTOMATON_BYTES_MAX;

/// The maximum depth of groups and repetitions. The regex compiler recurses for each level.
const NESTING_MAX: u32 = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Case {
    Sensitive,
    Insensitive,
}

/// An unanchored regular expression over bytes. Equality compares only the source text.
#[derive(Debug)]
pub(crate) struct Regex {
    source: Box<str>,
    automaton: dense::DFA<Vec<u32>>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum RegexError {
    #[error("the expression is not valid: {0}")]
    Syntax(String),
    #[error("the expression needs more than {REGEX_AUTOMATON_BYTES_MAX} bytes once it is compiled")]
    TooLarge,
}

impl From<regex_syntax::Error> for RegexError {
    fn from(error: regex_syntax::Error) -> Self {
        Self::Syntax(match error {
            regex_syntax::Error::Parse(error) => error.kind().to_string(),
            regex_syntax::Error::Translate(error) => error.kind().to_string(),
            other => other.to_string(),
        })
    }
}

impl Regex {
    /// Compiles `source`. `.` matches every byte, so that a client cannot evade an expression with
    /// a line break.
    pub(crate) fn new(source: &str, case: Case) -> Result<Self, RegexError> {
        let syntax = regex_syntax::ParserBuilder::new()
            .unicode(false)
            .utf8(false)
            .dot_matches_new_line(true)
            .case_insensitive(case == Case::Insensitive)
            .nest_limit(NESTING_MAX)
            .build()
            .parse(source)?;
        if syntax.properties().look_set().contains_word_unicode() {
            return Err(RegexError::Syntax("`\\b` supports only ASCII".to_owned()));
        }

        let bytes_max = Some(REGEX_AUTOMATON_BYTES_MAX);
        let settings = thompson::Config::new()
            .utf8(false)
            .which_captures(WhichCaptures::None)
            .nfa_size_limit(bytes_max);
        let states = thompson::Compiler::new().configure(settings).build_from_hir(&syntax);
        let states = states.map_err(|_| RegexError::TooLarge)?;

        let settings = dense::Config::new()
            .start_kind(StartKind::Unanchored)
            .dfa_size_limit(bytes_max)
            .determinize_size_limit(bytes_max);
        let automaton = dense::Builder::new().configure(settings).build_from_nfa(&states);
        Ok(Self { source: source.into(), automaton: automaton.map_err(|_| RegexError::TooLarge)? })
    }

    /// Returns an expression that matches `text` literally.
    pub(crate) fn escape(text: &str) -> String {
        regex_syntax::escape(text)
    }

    /// Returns the memory usage of the automaton.
    pub(crate) fn memory_usage(&self) -> usize {
        self.automaton.memory_usage()
    }

    /// Returns true only if the expression matches every value, as `bot|` does. False may mean
    /// unknown.
    pub(crate) fn matches_all(&self) -> bool {
        self.is_match(b"") && !self.source.contains(['^', '$', '\\'])
    }

    /// Guesses whether the expression is meant for numbers: its source has no letters except in
    /// `\d`.
    pub(crate) fn is_for_numbers(&self) -> bool {
        self.source.split("\\d").all(|part| !part.contains(char::is_alphabetic))
    }

    #[inline(never)]
    pub(crate) fn is_match(&self, value: &[u8]) -> bool {
        // The search can fail only with options that `new` does not enable.
        matches!(self.automaton.try_search_fwd(&Input::new(value).earliest(true)), Ok(Some(_)))
    }
}

impl PartialEq for Regex {
    fn eq(&self, other: &Self) -> bool {
        self.source == other.source
    }
}

impl Eq for Regex {}
