//! Compares usage totals with the *ledger*: a record, kept outside the server, of the responses
//! that callers received.
//!
//! `.ci/long ledger` runs the long tests, which cross more than 50 windows under all faults and
//! simulate a year of a business.

mod model;

mod totals;

mod months;

mod callers;

mod site;

mod faults;

mod stalled_links;

mod departures;

mod ids;

mod price_list;

mod plans;

mod calculator;

mod year;

mod weights;

mod wrong_clock;

pub(crate) use callers::{Callers, Clock, POLICY, Work};
pub(crate) use totals::Totals;
