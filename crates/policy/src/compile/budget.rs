//! Bounds the time and memory that compiling a policy takes.
//!
//! A short policy can be expensive, because routes are compared in pairs and limits are copied for
//! each class. The compiler therefore counts such work in *steps*, and rejects a policy that needs
//! too many. A step stands for about 10 bytes of memory, or 0.1 µs in an unoptimized build.
//!
//! The count depends only on the text, so all nodes of a cluster agree on it. Work that is linear
//! in the text is not counted, because the text has a maximum length.

use crate::maxima::STEPS_MAX;
use crate::text::code::ErrorCode;
use crate::text::error::{Errors, Span};

/// Steps for one value of a limit, or one part of a condition.
pub(super) const ENTRY_STEPS: usize = 10;

/// Steps for each class or route that a limit's `per` distinguishes.
pub(super) const KEY_STEPS: usize = 50;

/// Steps for one node of the router.
pub(super) const NODE_STEPS: usize = 40;

/// Steps for one copy of a limit in a handle.
pub(super) const LIMIT_STEPS: usize = 100;

/// Steps for each combination of a handle's limit and a tier. Earlier releases spend these steps,
/// and must be able to load every policy that their cluster accepts.
pub(super) const CHARGE_STEPS: usize = 15;

/// A handle with more such combinations spends no steps on them.
pub(super) const BUDGETED_CHARGES_MAX: usize = 1024;

/// Steps for a regular expression, in addition to one for each byte of its automaton.
pub(super) const REGEX_STEPS: usize = 5000;

/// An upper bound on the memory per step, including allocator overhead.
const STEP_BYTES: u64 = 12;

#[derive(Default)]
pub(super) struct Budget {
    pub(super) steps: u64,
    /// Steps spent looking for unreachable limits. They do not count towards the maximum, because
    /// earlier releases do not take them and all nodes must reject the same policies.
    pub(super) reachability_steps: u64,
    /// The place and help text of the `try_consume` call that exhausted the budget.
    exceeded_at: Option<(Span, String)>,
    /// The memory limit, if it is stricter than `STEPS_MAX`.
    bytes_max: Option<u64>,
}

impl Budget {
    pub(super) fn with_bytes_max(bytes_max: u64) -> Self {
        let bytes_max = Some(bytes_max).filter(|bytes| bytes / STEP_BYTES < STEPS_MAX);
        Self { bytes_max, ..Self::default() }
    }

    pub(super) fn is_exhausted(&self) -> bool {
        self.steps > self.bytes_max.map_or(STEPS_MAX, |bytes| bytes / STEP_BYTES)
    }

    /// Adds `steps`, and returns `false` if the budget is exhausted. Call it before doing the work.
    /// If this call exhausts the budget, the error points at `span`, and `help` says how to need
    /// fewer steps.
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

    /// Reports that compilation stopped at `api`, which is defined at `span`.
    pub(super) fn report_exhausted(self, api: &str, span: Span, errors: &mut Errors) {
        // Route comparisons add to `steps` directly, so they leave no `exceeded_at`.
        let (span, help) = self.exceeded_at.unwrap_or_else(|| {
            let help = format!(
                "most steps are spent comparing the routes of API `{api}`, because many have \
                 `:name` where others have a literal segment; use fewer such routes"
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
