//! Detects the format of a file, and parses its lines into named fields.
//!
//! `recognize` chooses the parser, and `messages` identifies lines that are not requests. `text`
//! and `heroku` parse lines of text. `named`, `json` and `table` parse lines and tables that name
//! their own fields.

pub(crate) mod detect;
pub(crate) mod heroku;
mod json;
pub(crate) mod key_value;
pub(crate) mod messages;
pub(crate) mod table;
pub(crate) mod text;
