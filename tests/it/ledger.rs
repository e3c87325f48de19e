//! Judges totals by the callers' ledger: what callers were told, noted outside the server.
//!
//! To cross more than 50 windows under all faults, and for a year of a business, run `.ci/long ledger`.

mod model;

mod totals;

mod months;

mod callers;

mod site;

mod faults;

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
