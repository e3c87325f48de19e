//! The fields of a limit that headers and templates can show, such as `remaining` and `reset_s`.

use tollkeeper_engine::quota::Kind;
use tollkeeper_engine::time::Nanos;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Field {
    /// A bucket's burst, or a window's quota.
    Limit,
    Remaining,
    Used,
    /// The cost of this request.
    Cost,
    /// The units that a bucket refills in this duration.
    Rate(Nanos),
    /// When the whole quota is available again. Has no value if units do not return over time.
    Reset(TimeFormat),
    /// When one more unit becomes available. Has no value if the quota is unused, or if units do
    /// not return over time.
    Next(TimeFormat),
}

/// The format of a time, either as a delay from now or as an absolute time. Times are rounded up,
/// so that clients do not retry too early.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TimeFormat {
    Seconds,
    Millis,
    /// A delay in seconds, with up to three decimals.
    Decimal,
    /// Unix time in seconds.
    Epoch,
    EpochMillis,
    /// Unix time in seconds, with up to three decimals.
    EpochDecimal,
    Rfc3339,
    /// A delay in Go's duration format, such as `6m0s`, with millisecond precision.
    Go,
    /// An HTTP date, such as `Fri, 03 May 2024 15:28:20 GMT`.
    HttpDate,
}

const TIME_FORMATS: [(&str, TimeFormat); 9] = [
    ("s", TimeFormat::Seconds),
    ("ms", TimeFormat::Millis),
    ("decimal", TimeFormat::Decimal),
    ("epoch", TimeFormat::Epoch),
    ("epoch_ms", TimeFormat::EpochMillis),
    ("epoch_decimal", TimeFormat::EpochDecimal),
    ("rfc3339", TimeFormat::Rfc3339),
    ("go", TimeFormat::Go),
    ("http_date", TimeFormat::HttpDate),
];

const RATES: [(&str, Nanos); 4] = [
    ("s", Nanos::from_secs(1)),
    ("min", Nanos::from_secs(60)),
    ("hour", Nanos::from_secs(3600)),
    ("day", Nanos::from_secs(86_400)),
];

impl TimeFormat {
    pub(crate) fn from_name(name: &str) -> Option<Self> {
        TIME_FORMATS
            .iter()
            .find(|(written, _)| *written == name)
            .map(|(_, time_format)| *time_format)
    }

    pub(crate) fn name(self) -> &'static str {
        TIME_FORMATS
            .iter()
            .find(|(_, time_format)| *time_format == self)
            .map_or("", |(written, _)| written)
    }

    pub(crate) fn is_integer(self) -> bool {
        matches!(self, Self::Seconds | Self::Millis | Self::Epoch | Self::EpochMillis)
    }

    /// Returns whether the value is a number, which needs no quotes in JSON.
    pub(crate) fn is_number(self) -> bool {
        !matches!(self, Self::Rfc3339 | Self::Go | Self::HttpDate)
    }
}

impl Field {
    /// The canonical field names. `from_name` also accepts `full_*` for `reset_*`.
    pub(crate) const NAMES: [&str; 26] = [
        "limit",
        "remaining",
        "used",
        "cost",
        "rate_s",
        "rate_min",
        "rate_hour",
        "rate_day",
        "reset_s",
        "reset_ms",
        "reset_decimal",
        "reset_epoch",
        "reset_epoch_ms",
        "reset_epoch_decimal",
        "reset_rfc3339",
        "reset_go",
        "reset_http_date",
        "next_s",
        "next_ms",
        "next_decimal",
        "next_epoch",
        "next_epoch_ms",
        "next_epoch_decimal",
        "next_rfc3339",
        "next_go",
        "next_http_date",
    ];

    pub(crate) fn from_name(name: &str) -> Option<Self> {
        match name {
            "limit" => return Some(Self::Limit),
            "remaining" => return Some(Self::Remaining),
            "used" => return Some(Self::Used),
            "cost" => return Some(Self::Cost),
            _ => {}
        }

        let (prefix, form) = name.split_once('_')?;
        match prefix {
            "reset" | "full" => TimeFormat::from_name(form).map(Self::Reset),
            "next" => TimeFormat::from_name(form).map(Self::Next),
            "rate" => {
                RATES.iter().find(|(unit, _)| *unit == form).map(|(_, time)| Self::Rate(*time))
            }
            _ => None,
        }
    }

    pub(crate) fn name(self) -> &'static str {
        Self::NAMES.into_iter().find(|name| Self::from_name(name) == Some(self)).unwrap_or_default()
    }

    pub(crate) fn is_number(self) -> bool {
        match self {
            Self::Reset(time_format) | Self::Next(time_format) => time_format.is_number(),
            _ => true,
        }
    }

    pub(crate) fn is_integer(self) -> bool {
        match self {
            Self::Reset(time_format) | Self::Next(time_format) => time_format.is_integer(),
            Self::Rate(_) => false,
            Self::Limit | Self::Remaining | Self::Used | Self::Cost => true,
        }
    }

    /// Returns why a limit of this kind lacks the field, or `None` if it has the field.
    pub(crate) fn unsupported_reason(self, kind: Kind) -> Option<&'static str> {
        match (self, kind) {
            (Self::Rate(_), Kind::Bucket) => None,
            (Self::Rate(_), _) => Some("only a `bucket` refills at a rate"),
            (Self::Used, Kind::Cap) => Some("a `cap` has no counter"),
            (Self::Reset(_), Kind::Concurrent | Kind::Level | Kind::Cap | Kind::Prepaid)
            | (Self::Next(_), Kind::Level | Kind::Cap | Kind::Prepaid) => {
                Some("this kind of limit does not replenish over time")
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_is_a_field() {
        for name in Field::NAMES {
            assert_eq!(Field::from_name(name).map(Field::name), Some(name));
        }
        for name in ["", "reset", "reset_min", "rate", "rate_ms", "limit_s", "nextepoch"] {
            assert!(Field::from_name(name).is_none(), "{name}");
        }
    }
}
