//! The billing side of checks: usage totals, their customer names and gaps, and usage
//! notifications.
//!
//! A plain rate-limit check does not need this code.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`totals`] | completes the totals of a decided request |
//! | [`names`] | attaches customer names to totals |
//! | [`mode_gaps`] | records a gap when a request passes a limit without a charge |
//! | [`booked_notices`] | sends usage notifications for split chains |
//! | [`standing`], [`absences`] | track which nodes may have usage that is not yet replicated |

pub(super) mod totals;

pub(super) mod names;

pub(super) mod mode_gaps;

pub(super) mod booked_notices;

pub(super) mod standing;

pub(super) mod absences;
