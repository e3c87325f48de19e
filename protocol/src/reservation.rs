//! Reservations, for costs that are known only after a request has been served.
//!
//! [`Reserve`] sets an estimate aside and returns a [`Receipt`]. A [`FollowUp`] then extends the
//! reservation, settles it at the actual cost, or cancels it.

pub use crate::request::reservation::{FollowUp, ReservationId, Reserve, Step, Total, Usage};
pub use crate::response::reservation::{FollowUpAnswer, Receipt};
