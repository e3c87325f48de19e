//! Keeps usage totals complete as requests are decided. A plain rate-limit check needs none of this
//! code.
//!
//! A final total must either equal what was served or report a *gap*: a period in which the total
//! may be wrong. The engine adds up the units, and these modules supply what the engine cannot
//! know.
//!
//! The check path has two hooks: [`BeforeSubmit`] while it builds a command batch for the log, and
//! [`complete_totals`] once a request is decided.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`before_submit`] | adds names and gaps to a command batch |
//! | [`totals`] | completes the totals of a decided request |
//! | [`names`] | attaches customer names to totals |
//! | [`mode_gaps`] | records a gap when a request passes a limit without a charge |
//! | [`gap_time`] | dates the gaps of a node that is catching up |
//! | [`provisional_times`] | dates requests again once the log has confirmed the time |
//! | [`booked_thresholds`] | queues webhook events for split chains |
//! | [`member_sync`], [`absence_detector`] | track which nodes may have unreplicated usage |
//! | [`removal`] | determines the gap that removing a node leaves |

mod before_submit;

pub(super) mod totals;

pub(super) mod names;

pub(super) mod mode_gaps;

mod gap_time;

mod time_confirmation;

pub(super) mod booked_thresholds;

pub(super) mod member_sync;

pub(super) mod absence_detector;

pub(super) mod removal;

pub(super) use before_submit::BeforeSubmit;
pub(super) use gap_time::{GapTime, estimate_calendar};
pub(super) use totals::complete_totals;
