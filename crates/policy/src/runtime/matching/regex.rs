//! Regular expressions in conditions.
//!
//! Each is compiled to a whole automaton when the policy loads. So a match takes one step for each
//! byte, and needs neither memory nor a lock.

use regex_automata::Input;
use regex_automata::dfa::{Automaton, StartKind, dense};
use regex_automata::nfa::thompson::{self, WhichCaptures};

use crate::maxima::REGEX_AUTOMATON_BYTES_MAX;

/// How deep groups and repetitions may be nested. The library's compiler recurses for each level.
const NESTING_MAX: u32 = 32;

/// Whether `A` differs from `a`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Case {
    Sensitive,
    Insensitive,
}

/// A compiled expression.
#[derive(Debug)]
pub(crate) struct Regex {
    source: Box<str>,
    automaton: dense::DFA<Vec<u32>>,
}

/// Why an expression cannot be used.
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
    /// Compiles an expression over bytes. `.` matches every byte, so that no line break evades it.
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
            return Err(RegexError::Syntax("`\\b` knows only ASCII".to_owned()));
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

    /// The memory that it takes.
    pub(crate) fn bytes(&self) -> usize {
        self.automaton.memory_usage()
    }

    /// Whether it is plain to see that it matches every value, as `bot|` does.
    pub(crate) fn matches_all(&self) -> bool {
        self.is_match(b"") && !self.source.contains(['^', '$', '\\'])
    }

    /// Whether it names no letter, as `^2\d\d$` does.
    pub(crate) fn is_for_numbers(&self) -> bool {
        self.source.split("\\d").all(|part| !part.contains(char::is_alphabetic))
    }

    /// Whether it matches some part of a value.
    #[inline(never)]
    pub(crate) fn is_match(&self, value: &[u8]) -> bool {
        // A search fails only with settings that `new` does not use.
        matches!(self.automaton.try_search_fwd(&Input::new(value).earliest(true)), Ok(Some(_)))
    }
}

impl PartialEq for Regex {
    fn eq(&self, other: &Self) -> bool {
        self.source == other.source
    }
}

impl Eq for Regex {}
