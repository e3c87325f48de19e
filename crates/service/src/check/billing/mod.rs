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
//! | [`booked_thresholds`] | sends usage notifications for split chains |
//! | [`member_sync`], [`absence_detector`] | track which nodes may have usage that is not yet replicated |

pub(super) mod totals;

pub(super) mod names;

pub(super) mod mode_gaps;

pub(super) mod booked_thresholds;

pub(super) mod member_sync;

pub(super) mod absence_detector;
