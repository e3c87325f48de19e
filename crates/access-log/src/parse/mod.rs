//! Splits lines into named fields.
//!
//! `detect` chooses the parser, and `messages` identifies lines that are not requests. `text` and
//! `heroku` parse text formats. `key_value`, `json` and `table` parse logs that name their own
//! fields.

pub(crate) mod detect;
pub(crate) mod heroku;
mod json;
pub(crate) mod key_value;
pub(crate) mod messages;
pub(crate) mod table;
pub(crate) mod text;
