//! Parses a limit's `scale`, which multiplies its quota by a numeric attribute such as a number of
//! seats.

use core::fmt;

use tollkeeper_engine::quota::UNITS_MAX;

use super::code::ErrorCode;
use super::error::Errors;
use super::table_reader::{
    Hints, TableReader, check_name, read_integer, read_table_with_help, read_text,
};
use super::tree::{Text, TomlNode};

pub(super) const HELP: &str = "write `scale = { by = \"seats\", default = 1, max = 500 }`, which \
                               multiplies the quota by that attribute";

const HINTS: Hints = Hints {
    words: &[
        ("attr attribute from", "write `by = \"seats\"`"),
        ("ceiling cap", "write `max = 500`"),
    ],
    fallback: None,
};

#[derive(Debug)]
pub(crate) struct ScaleText {
    /// The attribute that holds the multiplier.
    pub(crate) by: Text,
    /// The multiplier if the attribute is absent.
    pub(crate) default: u64,
    /// The maximum multiplier.
    pub(crate) max: u64,
}

impl fmt::Display for ScaleText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "by {} ({} by default, at most {})", self.by.value, self.default, self.max)
    }
}

pub(super) fn read_scale(node: &TomlNode, errors: &mut Errors) -> Option<ScaleText> {
    let mut table_reader =
        TableReader::with_hints(read_table_with_help(node, HELP, errors)?, HINTS);
    let entries = ["by", "default", "max"].map(|key| table_reader.lookup(key));
    table_reader.finish(errors);
    let [Some(by), Some(default), Some(max)] = entries else {
        let message = "`scale` needs `by`, `default` and `max`";
        errors.push_with_help(ErrorCode::Missing, node.span, message, HELP);
        return None;
    };

    let by = read_text(&by.node, errors)?.clone();
    check_name("attribute", &by, errors);
    let max = read_integer(&max.node, 1, UNITS_MAX, errors)?;
    let default = read_integer(&default.node, 0, max, errors)?;
    Some(ScaleText { by, default, max })
}
