//! Reads the `scale` of a limit.

use core::fmt;

use tollkeeper_engine::quota::UNITS_MAX;

use super::code::ErrorCode;
use super::error::Errors;
use super::keys::{Hints, Keys, check_name, integer, table_or, text};
use super::tree::{Text, TomlNode};

/// How a quota comes from an attribute.
pub(super) const HELP: &str = "write `scale = { by = \"seats\", default = 1, max = 500 }`, which \
                               multiplies the quota by that attribute";

const HINTS: Hints = Hints {
    words: &[
        ("attr attribute from", "write `by = \"seats\"`"),
        ("ceiling cap", "write `max = 500`"),
    ],
    others: None,
};

/// A [`Scale`](crate::runtime::scale::Scale) as it is written.
#[derive(Debug)]
pub(crate) struct ScaleText {
    /// The name of the attribute.
    pub(crate) by: Text,
    pub(crate) default: u64,
    pub(crate) max: u64,
}

impl fmt::Display for ScaleText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "by {} ({} by default, at most {})", self.by.value, self.default, self.max)
    }
}

pub(super) fn scale(node: &TomlNode, errors: &mut Errors) -> Option<ScaleText> {
    errors.need_language(8);
    let mut keys = Keys::with_hints(table_or(node, HELP, errors)?, HINTS);
    let entries = ["by", "default", "max"].map(|key| keys.take(key));
    keys.finish(errors);
    let [Some(by), Some(default), Some(max)] = entries else {
        let message = "`scale` needs `by`, `default` and `max`";
        errors.push_with_help(ErrorCode::Missing, node.span, message, HELP);
        return None;
    };

    let by = text(&by.node, errors)?.clone();
    check_name("attribute", &by, errors);
    let max = integer(&max.node, 1, UNITS_MAX, errors)?;
    let default = integer(&default.node, 0, max, errors)?;
    Some(ScaleText { by, default, max })
}
