//! The budget of a policy: how many steps compiling it may take.
//!
//! A few lines can ask for a lot. For instance, every class gets a copy of each limit that may
//! apply to it. So the compiler counts such work before it begins, and refuses a policy that needs
//! too much. The number of steps depends only on the text, so all nodes of a cluster agree.
//!
//! Work that grows only as fast as the text is not counted: the length of the text limits it.

use crate::maxima::STEPS_MAX;
use crate::text::code::ErrorCode;
use crate::text::error::{Errors, Span};

/// Steps for one value of a limit, or one part of a condition.
pub(super) const ENTRY_STEPS: usize = 10;

/// Steps for one class or route that tells the counters of a limit apart.
pub(super) const KEY_STEPS: usize = 50;

/// Steps for one node in the tree of an API's routes.
pub(super) const NODE_STEPS: usize = 40;

/// Steps for one limit of a handle.
pub(super) const LIMIT_STEPS: usize = 100;

/// Steps for one prepared charge of a handle.
pub(super) const CHARGE_STEPS: usize = 15;

/// Steps for one regular expression, beside one for each byte of its automaton.
pub(super) const REGEX_STEPS: usize = 5000;

/// The memory that a step takes at most, with what the allocator needs besides.
const STEP_BYTES: u64 = 12;

/// Counts the steps of compiling a policy. A step stands for about 10 bytes of memory, or a tenth
/// of a microsecond in a build without optimization.
#[derive(Default)]
pub(super) struct Budget {
    /// The steps so far.
    pub(super) steps: u64,
    /// The steps of the search for unreachable limits. They are counted separately, because earlier
    /// versions do not take them, and all nodes must refuse the same policies.
    pub(super) reachability_steps: u64,
    /// The location in the text that exceeded the maximum, and help on how to need fewer steps.
    exceeded_at: Option<(Span, String)>,
    /// The memory that the policy may take, if that allows fewer steps than any policy may have.
    bytes_max: Option<u64>,
}

impl Budget {
    /// A budget for a policy that may take so much memory.
    pub(super) fn with_bytes_max(bytes_max: u64) -> Self {
        let bytes_max = Some(bytes_max).filter(|bytes| bytes / STEP_BYTES < STEPS_MAX);
        Self { bytes_max, ..Self::default() }
    }

    /// Whether the policy needs too many steps, so that the compiler must stop.
    pub(super) fn is_exhausted(&self) -> bool {
        self.steps > self.bytes_max.map_or(STEPS_MAX, |bytes| bytes / STEP_BYTES)
    }

    /// Counts steps before they are taken. Returns `false` if they are too many. `help` says how to
    /// need fewer.
    pub(super) fn try_consume(
        &mut self,
        steps: usize,
        span: Span,
        help: impl Fn() -> String,
    ) -> bool {
        let was_spent = self.is_exhausted();
        self.steps = self.steps.saturating_add(steps as u64);
        if self.is_exhausted() && !was_spent {
            self.exceeded_at = Some((span, help()));
        }
        !self.is_exhausted()
    }

    /// Reports that compiling stopped at the API with this name and location.
    pub(super) fn report_exhausted(self, api: &str, span: Span, errors: &mut Errors) {
        let (span, help) = self.exceeded_at.unwrap_or_else(|| {
            let help = format!(
                "comparing the routes of API `{api}` takes most of them, because many have `:name` \
                 where others have text; list fewer such routes"
            );
            (span, help)
        });

        let message = match self.bytes_max.filter(|_| self.steps <= STEPS_MAX) {
            Some(bytes) => format!(
                "the policy needs more than the {} MB of memory that the smallest node has free: raise \
                 --max-memory, or make the policy smaller",
                bytes / 1_000_000
            ),
            None => format!(
                "compiling the policy takes at least {} steps, but at most {STEPS_MAX} are allowed",
                self.steps
            ),
        };
        errors.push_with_help(ErrorCode::Maximum, span, message, help);
    }
}
