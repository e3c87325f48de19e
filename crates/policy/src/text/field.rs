//! The quantities of a limit that headers and bodies may show: `remaining`, `reset_epoch`,
//! `next_s`.

use tollkeeper_engine::quota::Kind;
use tollkeeper_engine::time::Nanos;

/// A quantity of one limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Field {
    /// The burst of a bucket, or the units of a window.
    Limit,
    /// Units that could be charged now.
    Remaining,
    /// Units that are charged.
    Used,
    /// Units that this request costs.
    Cost,
    /// Units that flow back into a bucket in this time.
    Rate(Nanos),
    /// When the whole quota is back. No value if time brings nothing back.
    Reset(TimeFormat),
    /// When one more unit is back. No value if all are there, or if time brings none back.
    Next(TimeFormat),
}

/// How a time is written. It is rounded up, so that nobody comes too early.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TimeFormat {
    /// Seconds from now.
    Seconds,
    /// Milliseconds from now.
    Millis,
    /// Seconds from now, with up to three decimals: `1.25`.
    Decimal,
    /// Seconds since the epoch.
    Epoch,
    /// Milliseconds since the epoch.
    EpochMillis,
    /// Seconds since the epoch, with up to three decimals.
    EpochDecimal,
    /// `2024-05-03T15:28:20Z`.
    Rfc3339,
    /// `6m0s`: a duration as Go writes it, to the millisecond.
    Go,
    /// `Fri, 03 May 2024 15:28:20 GMT`: a time as HTTP headers have it.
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

/// The times for which a rate may be shown.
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

    /// Whether the value is a number, which JSON has without quotes.
    pub(crate) fn is_number(self) -> bool {
        !matches!(self, Self::Rfc3339 | Self::Go | Self::HttpDate)
    }
}

impl Field {
    /// The names of all quantities.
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
            // Policies may write `full` for `reset`: the time when the quota is refilled.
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

    /// Whether the value is a number, which JSON has without quotes.
    pub(crate) fn is_number(self) -> bool {
        match self {
            Self::Reset(time_format) | Self::Next(time_format) => time_format.is_number(),
            _ => true,
        }
    }

    /// Why limits of this kind never have the quantity. `None` if they have it.
    pub(crate) fn unsupported_reason(self, kind: Kind) -> Option<&'static str> {
        match (self, kind) {
            (Self::Rate(_), Kind::Bucket) => None,
            (Self::Rate(_), _) => Some("only a `bucket` refills at a rate"),
            (Self::Used, Kind::Cap) => Some("a `cap` has no counter"),
            (Self::Reset(_), Kind::Concurrent | Kind::Level | Kind::Cap | Kind::Prepaid)
            | (Self::Next(_), Kind::Level | Kind::Cap | Kind::Prepaid) => {
                Some("time alone gives nothing back there")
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
