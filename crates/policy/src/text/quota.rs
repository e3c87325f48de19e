//! Parses and formats quota strings, such as `60/min burst 120` and `20/day, 500/month`.

use core::fmt;
use core::ops::Range;

use tollkeeper_engine::cold_sort::ColdSort;
use tollkeeper_engine::kinds::{Boundaries, Bucket, Period, UNLIMITED};
use tollkeeper_engine::quota::{Align, Kind, Quota, QuotaError, UNITS_MAX};
use tollkeeper_engine::time::{Nanos, SECOND};

use super::amount::{
    MINUTE_OR_MONTH, Measure, TIME_UNITS, TimeUnit, Tokenizer, ValueTextError, format_duration,
    in_longest_unit,
};

const PERIODS: [(&str, Period); 5] = [
    ("day", Period::Day),
    ("week", Period::Week),
    ("month", Period::Month),
    ("quarter", Period::Quarter),
    ("year", Period::Year),
];

/// A number of units per window, as in `5/10min`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Rate {
    /// `UNLIMITED` if the rate is `unlimited`.
    pub(crate) units: u64,
    /// The window's length, in multiples of `unit`.
    count: u64,
    /// An index into `TIME_UNITS`.
    unit: usize,
}

impl Rate {
    pub(crate) fn window(self) -> Nanos {
        Nanos::new(self.count.saturating_mul(TIME_UNITS[self.unit].nanos))
    }

    /// Returns the name by which templates refer to the window, such as `minute` or `10min`.
    pub(crate) fn window_name(self) -> String {
        let unit = &TIME_UNITS[self.unit];
        match self.count {
            1 => unit.window.to_owned(),
            count => format!("{count}{}", unit.spellings[0]),
        }
    }
}

impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let unit = TIME_UNITS[self.unit].spellings[0];
        match self.units {
            UNLIMITED => f.write_str("unlimited")?,
            units => write!(f, "{units}")?,
        }
        if self.count == 1 { write!(f, "/{unit}") } else { write!(f, "/{}{unit}", self.count) }
    }
}

/// The identity of a window among those of one limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum WindowKind {
    /// The limit's kind has no windows.
    None,
    Length(Nanos),
    /// A calendar `Period`, as its discriminant.
    Period(u8),
}

/// One window of a limit, and its quota.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Window {
    pub(crate) kind: WindowKind,
    /// Empty if the limit's kind has no windows.
    pub(crate) name: String,
    /// For a calendar window, the boundaries are placeholders. See `calendar_quota`.
    pub(crate) quota: Quota,
}

/// A parsed quota string.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum QuotaText {
    /// Unlimited in all of the limit's windows.
    Unlimited,
    /// `"block"`, which denies every request.
    Blocked,
    /// A quota of 0. Unlike `Blocked`, it falls through to the next limit of a fallback chain.
    Zero,
    /// Sorted from shortest to longest. A kind without windows has one unnamed entry.
    Windows(Vec<Window>),
}

/// The settings of a limit that are needed to parse its quota strings.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QuotaContext {
    pub(crate) kind: Kind,
    pub(crate) measure: Measure,
    pub(crate) align: Align,
    pub(crate) lease: Nanos,
    /// The lockout duration of a sliding limit, or zero for none.
    pub(crate) block: Nanos,
}

impl QuotaContext {
    pub(crate) fn read(&self, text: &str) -> Result<QuotaText, ValueTextError> {
        match text.trim() {
            "unlimited" if self.kind != Kind::Prepaid => return Ok(QuotaText::Unlimited),
            "block" => return Ok(QuotaText::Blocked),
            _ => {}
        }

        let read = match self.kind {
            Kind::Bucket => self.read_bucket(text),
            Kind::Sliding | Kind::Fixed => self.read_rates(text),
            Kind::Calendar => self.read_periods(text),
            Kind::Prepaid => {
                Err(ValueTextError::new(0..text.len(), "a prepaid limit has no quota"))
            }
            Kind::Concurrent | Kind::Level | Kind::Cap => {
                let units = Tokenizer::new(text).parse_all(|reader| reader.amount(self.measure));
                units.and_then(|units| {
                    self.quota_from_units(units).map_err(|error| out_of_range(0..text.len(), error))
                })
            }
        };
        read.map_err(|error| error.or_help(self.help()))
    }

    /// Returns a help text on the quota syntax of this kind.
    pub(super) fn help(&self) -> &'static str {
        match self.kind {
            Kind::Bucket => "a bucket is written as \"60/min burst 120\"",
            Kind::Sliding | Kind::Fixed => "rates are written as \"60/min\" or \"5/min, 50/day\"",
            Kind::Calendar => {
                "calendar rates are written as \"500/month\" or \"20/day, 500/month\""
            }
            Kind::Concurrent | Kind::Level | Kind::Cap => "this kind has an amount and no window",
            Kind::Prepaid => "give a customer credits with `tollkeeper credits grant`",
        }
    }

    /// Builds the quota of a `concurrent`, `level` or `cap` limit.
    pub(crate) fn quota_from_units(&self, units: u64) -> Result<QuotaText, QuotaError> {
        let quota = match self.kind {
            _ if units == 0 => return Ok(QuotaText::Zero),
            Kind::Level => Quota::level(units)?,
            Kind::Cap => Quota::cap(units)?,
            _ => Quota::concurrent(units, self.lease)?,
        };
        Ok(QuotaText::Windows(vec![Window { kind: WindowKind::None, name: String::new(), quota }]))
    }

    /// Returns an unlimited quota for `window`. Fixed, calendar and level limits still count usage.
    pub(crate) fn unlimited(&self, window: WindowKind) -> Quota {
        let quota = match (self.kind, window) {
            (Kind::Fixed, WindowKind::Length(length)) => {
                Quota::fixed(UNLIMITED, length, self.align).ok()
            }
            (Kind::Calendar, WindowKind::Period(period)) => PERIODS
                .iter()
                .find(|(_, known)| *known as u8 == period)
                .and_then(|(_, period)| calendar_quota(UNLIMITED, *period).ok()),
            (Kind::Level, _) => Quota::level(UNLIMITED).ok(),
            _ => None,
        };
        quota.unwrap_or(Quota::Unlimited(self.kind))
    }

    /// Parses `RATE [burst N]`. The burst defaults to the rate's units.
    fn read_bucket(&self, text: &str) -> Result<QuotaText, ValueTextError> {
        let (rate, burst) = Tokenizer::new(text).parse_all(|reader| {
            let rate = Rate::read(reader, self.measure)?;
            let has_burst = reader.eat(&["burst"]);
            let burst = if has_burst { reader.amount(self.measure)? } else { rate.units };
            let next = reader.peek();
            if next.text == "," {
                let error = ValueTextError::new(next.range(), "a bucket has only one rate");
                return Err(error.with_help(
                    "write \"60/min burst 120\", and use a separate limit for each additional rate",
                ));
            }
            Ok((rate, burst))
        })?;

        if rate.units == UNLIMITED {
            let error = ValueTextError::new(0..text.len(), "an unlimited bucket has no rate");
            return Err(error.with_help("write \"unlimited\""));
        }
        if (rate.units, burst) == (0, 0) {
            return Ok(QuotaText::Zero);
        }

        let quota = Quota::bucket(rate.units, rate.window(), burst)
            .map_err(|error| out_of_range(0..text.len(), error))?;
        Ok(QuotaText::Windows(vec![Window { kind: WindowKind::None, name: String::new(), quota }]))
    }

    fn read_rates(&self, text: &str) -> Result<QuotaText, ValueTextError> {
        let rates = read_list(text, |reader| Rate::read(reader, self.measure))?;
        if rates.iter().all(|(rate, _)| rate.units == 0) {
            return Ok(QuotaText::Zero);
        }

        let rates = sort_windows(rates, |rate| rate.window().get(), |rate| rate.units)?;
        let windows = rates.into_iter().map(|(rate, at)| {
            let kind = WindowKind::Length(rate.window());
            let quota = match (self.kind, rate.units) {
                (Kind::Sliding, UNLIMITED) => Ok(Quota::Unlimited(Kind::Sliding)),
                (Kind::Sliding, units) => Quota::lockout(units, rate.window(), self.block),
                (_, units) => Quota::fixed(units, rate.window(), self.align),
            };
            let quota = quota.map_err(|error| out_of_range(at, error))?;
            Ok(Window { kind, name: rate.window_name(), quota })
        });
        windows.collect::<Result<_, _>>().map(QuotaText::Windows)
    }

    fn read_periods(&self, text: &str) -> Result<QuotaText, ValueTextError> {
        let rates = read_list(text, |reader| CalendarRate::read(reader, self.measure))?;
        if rates.iter().all(|(rate, _)| rate.units == 0) {
            return Ok(QuotaText::Zero);
        }

        let rates = sort_windows(rates, |rate| rate.period as u64, |rate| rate.units)?;
        let windows = rates.into_iter().map(|(rate, at)| {
            let quota = calendar_quota(rate.units, rate.period);
            let quota = quota.map_err(|error| out_of_range(at, error))?;
            let kind = WindowKind::Period(rate.period as u8);
            Ok(Window { kind, name: period_name(rate.period).to_owned(), quota })
        });
        windows.collect::<Result<_, _>>().map(QuotaText::Windows)
    }
}

/// Formats `quota` in the syntax of a policy.
pub fn format_quota(quota: &Quota, measure: Measure) -> String {
    let amount = |units| format_units(units, measure);
    let rate = |units, window| format_rate(units, window, measure);

    match quota {
        Quota::Bucket(bucket) => {
            let (units, window) = display_rate(bucket);
            match bucket.burst() {
                burst if burst == units => rate(units, window),
                burst => format!("{} burst {}", rate(units, window), amount(burst)),
            }
        }
        Quota::Sliding(sliding) => rate(sliding.units(), sliding.window()),
        Quota::Fixed(fixed) => rate(fixed.units(), fixed.window()),
        Quota::Calendar(calendar) => {
            format!("{}/{}", amount(calendar.units()), period_name(calendar.period()))
        }
        Quota::Concurrent(_) | Quota::Level(_) | Quota::Cap(_) | Quota::Unlimited(_) => {
            amount(quota.limit())
        }
        Quota::Prepaid(_) => "balance".to_owned(),
        Quota::Blocked(_) => "block".to_owned(),
    }
}

fn format_units(units: u64, measure: Measure) -> String {
    match units {
        UNLIMITED => "unlimited".to_owned(),
        units => measure.format_amount(units),
    }
}

fn format_rate(units: u64, window: Nanos, measure: Measure) -> String {
    let (count, unit) = in_longest_unit(window);
    let count = if count == 1 { String::new() } else { count.to_string() };
    format!("{}/{count}{}", format_units(units, measure), TIME_UNITS[unit].spellings[0])
}

/// Returns the bucket's rate as it was probably written. `1/s`, `60/min` and `3600/hour` are
/// equivalent, and authors usually choose the form whose units are closest to the burst.
fn display_rate(bucket: &Bucket) -> (u64, Nanos) {
    let (units, window) = bucket.rate();
    let rates =
        TIME_UNITS.iter().filter_map(|unit| rate_per(unit, bucket)).chain([(units, window)]);
    // Prefer `100/s` to `1/10ms`.
    let rates = rates.filter(|(_, window)| window.get() >= SECOND);
    rates.min_by_key(|(units, _)| units.abs_diff(bucket.burst())).unwrap_or((units, window))
}

/// Returns the bucket's rate per `unit`, if that is a whole number in the valid range.
fn rate_per(unit: &TimeUnit, bucket: &Bucket) -> Option<(u64, Nanos)> {
    let (units, window) = bucket.rate();
    let scaled = u128::from(units) * u128::from(unit.nanos);
    let window = u128::from(window.get());

    let units = u64::try_from(scaled / window).ok()?;
    let is_valid = scaled.is_multiple_of(window) && (1..=UNITS_MAX).contains(&units);
    is_valid.then(|| (units, Nanos::new(unit.nanos)))
}

/// Formats `error`, showing nanosecond values as durations.
pub(super) fn describe_error(error: QuotaError) -> String {
    let QuotaError { field, found, min, max } = error;
    let Some(name) = field.strip_suffix("_ns") else { return error.to_string() };
    let [min, max, found] = [min, max, found].map(|nanos| format_duration(Nanos::new(nanos)));
    format!("`{name}` must be between {min} and {max}, but is {found}")
}

fn out_of_range(at: Range<usize>, error: QuotaError) -> ValueTextError {
    ValueTextError::new(at, describe_error(error))
}

/// Returns a calendar quota with placeholder boundaries. The real boundaries depend on the time,
/// and are set for each request.
pub(crate) fn calendar_quota(units: u64, period: Period) -> Result<Quota, QuotaError> {
    Quota::calendar(units, period, Boundaries { opens_at: 0, ends_at: 1, next_ends_at: 2 })
}

pub(crate) fn period_name(period: Period) -> &'static str {
    PERIODS.iter().find(|(_, known)| *known == period).map_or("month", |(name, _)| name)
}

/// Returns the periods in a quota string whose limit is unknown, or an empty list if `text` is not
/// a calendar quota.
pub(crate) fn periods_in(text: &str) -> Vec<Period> {
    let mut measures =
        [Measure::Count, Measure::Bytes, Measure::Seconds, Measure::Millis].into_iter();
    let rates = measures
        .find_map(|measure| read_list(text, |reader| CalendarRate::read(reader, measure)).ok());
    rates.into_iter().flatten().map(|(rate, _)| rate.period).collect()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct CalendarRate {
    units: u64,
    period: Period,
}

impl fmt::Display for CalendarRate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.units {
            UNLIMITED => write!(f, "unlimited/{}", period_name(self.period)),
            units => write!(f, "{units}/{}", period_name(self.period)),
        }
    }
}

/// Parses a comma-separated list, and returns each item with its byte range.
fn read_list<T>(
    text: &str,
    read: impl Fn(&mut Tokenizer<'_>) -> Result<T, ValueTextError>,
) -> Result<Vec<(T, Range<usize>)>, ValueTextError> {
    Tokenizer::new(text).parse_all(|reader| {
        let mut found = Vec::new();
        loop {
            let start = reader.peek().at;
            let value = read(reader)?;
            found.push((value, start..reader.position()));
            let next = reader.peek();
            if next.text == "burst" {
                let error = ValueTextError::new(next.range(), "only a bucket has a burst");
                return Err(error.with_help("write `bucket = \"60/min burst 120\"`"));
            }
            if !reader.eat(&[","]) {
                return Ok(found);
            }
        }
    })
}

/// Sorts `rates` by window length. Fails on a duplicate window, or if a longer window allows less
/// than a shorter one.
fn sort_windows<T: fmt::Display>(
    mut rates: Vec<(T, Range<usize>)>,
    length: impl Fn(&T) -> u64,
    units: impl Fn(&T) -> u64,
) -> Result<Vec<(T, Range<usize>)>, ValueTextError> {
    rates.cold_sort_by_key(|(rate, _)| length(rate));

    for pair in rates.windows(2) {
        let (short, _) = &pair[0];
        let (long, at) = &pair[1];
        if length(short) == length(long) {
            let message = format!("`{short}` and `{long}` are the same window");
            return Err(ValueTextError::new(at.clone(), message));
        }
        if units(long) < units(short) && units(short) != UNLIMITED {
            let message =
                format!("the longer window has a smaller quota: `{long}` is less than `{short}`");
            return Err(ValueTextError::new(at.clone(), message)
                .with_help(format!("`{short}` could never be used up")));
        }
    }
    Ok(rates)
}

impl Rate {
    fn read(reader: &mut Tokenizer<'_>, measure: Measure) -> Result<Self, ValueTextError> {
        let units = read_rate_units(reader, measure)?;
        let count = if reader.peek().is_number() { reader.number()? } else { 1 };
        Ok(Self { units, count, unit: reader.time_unit()? })
    }
}

impl CalendarRate {
    fn read(reader: &mut Tokenizer<'_>, measure: Measure) -> Result<Self, ValueTextError> {
        let units = read_rate_units(reader, measure)?;
        let word = reader.peek();
        for (name, period) in PERIODS {
            if reader.eat(&[name, &format!("{name}s")]) {
                return Ok(Self { units, period });
            }
        }

        let message = format!("`{}` is not a calendar period", word.text);
        let help = match word.text {
            "m" => MINUTE_OR_MONTH,
            _ => {
                "periods are day, week, month, quarter and year; `fixed` and `sliding` take other \
                 lengths"
            }
        };
        Err(ValueTextError::new(word.range(), message).with_help(help))
    }
}

/// Parses the amount of a rate, and the `/` or `per` after it.
fn read_rate_units(reader: &mut Tokenizer<'_>, measure: Measure) -> Result<u64, ValueTextError> {
    let start = reader.peek().at;
    let units = if reader.eat(&["unlimited"]) { UNLIMITED } else { reader.amount(measure)? };
    if reader.eat(&["/", "per"]) {
        return Ok(units);
    }
    let message = format!("`{}` is not a rate", reader.text_from(start));
    Err(ValueTextError::new(start..reader.position(), message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    use crate::text::amount::parse_duration;

    fn context(kind: Kind, measure: Measure) -> QuotaContext {
        let (lease, block) = (Nanos::from_secs(60), Nanos::ZERO);
        QuotaContext { kind, measure, align: Align::Clock, lease, block }
    }

    proptest! {
        /// Releases search the text for these words, and all nodes must agree on the rules of a
        /// change.
        #[test]
        fn a_valid_quota_has_a_long_period_if_it_has_such_a_word(
            rates in prop::collection::vec(
                "(0|7|1,000|9_999|5k|2 ?GB|3min|90s|unlimited)(/| / | per )(hour|day|month|quarter|year)s?",
                1..3,
            ),
        ) {
            let text = rates.join(", ");
            let is_long = periods_in(&text).into_iter().any(Period::is_long);
            for kind in [Kind::Calendar, Kind::Fixed, Kind::Bucket, Kind::Level] {
                for measure in [Measure::Count, Measure::Bytes, Measure::Seconds, Measure::Millis] {
                    if context(kind, measure).read(&text).is_ok() {
                        prop_assert_eq!(is_long, text.contains("quarter") || text.contains("year"));
                    }
                }
            }
        }
    }

    fn windows(kind: Kind, text: &str) -> Result<Vec<Window>, ValueTextError> {
        match context(kind, Measure::Count).read(text)? {
            QuotaText::Windows(windows) => Ok(windows),
            QuotaText::Unlimited | QuotaText::Blocked | QuotaText::Zero => Ok(Vec::new()),
        }
    }

    #[test]
    fn quotas_are_written_as_they_are_read() {
        for (kind, text) in [
            (Kind::Bucket, "60/min burst 120"),
            (Kind::Bucket, "60/min"),
            (Kind::Bucket, "1/day burst 3"),
            (Kind::Bucket, "100/s burst 50"),
            (Kind::Bucket, "7/5min burst 10"),
            (Kind::Bucket, "1/1500ms"),
            (Kind::Sliding, "60/min"),
            (Kind::Sliding, "7/90min"),
            (Kind::Fixed, "unlimited/day"),
            (Kind::Fixed, "5/week"),
            (Kind::Calendar, "500/month"),
            (Kind::Concurrent, "10"),
            (Kind::Level, "25000"),
            (Kind::Cap, "20"),
        ] {
            assert_eq!(format_quota(&windows(kind, text).unwrap()[0].quota, Measure::Count), text);
        }
        let written = |quota| format_quota(&quota, Measure::Count);
        assert_eq!(written(Quota::Unlimited(Kind::Bucket)), "unlimited");
        assert_eq!(written(Quota::Blocked(Kind::Fixed)), "block");
        for (measure, text) in [
            (Measure::Bytes, "25GB"),
            (Measure::Bytes, "64KiB"),
            (Measure::Seconds, "90min"),
            (Measure::Millis, "1500ms"),
        ] {
            let QuotaText::Windows(windows) = context(Kind::Level, measure).read(text).unwrap()
            else {
                panic!("{text}");
            };
            assert_eq!(format_quota(&windows[0].quota, measure), text);
        }
    }

    /// People write rates as pages do. All spellings mean the same, and one is printed.
    #[test]
    fn rates_may_be_spelt_as_pages_spell_them() {
        for (kind, spellings, canonical) in [
            (
                Kind::Fixed,
                "60/min|60 / min|60 per minute|60/mins|60/ 1 minute|60/minutes",
                "60/min",
            ),
            (Kind::Sliding, "5/s|5/sec|5 per second|5/secs|5/seconds|5 /1s", "5/s"),
            (Kind::Fixed, "9/hour|9/h|9/hours|9 per hr|9/60min|9/60 minutes", "9/hour"),
            (Kind::Fixed, "10000/day|10,000/day|10_000/d|10,000 per day|10000/24h", "10000/day"),
            (Kind::Calendar, "2000000/month|2,000,000/month|2,000,000 per month", "2000000/month"),
            (
                Kind::Bucket,
                "1/s burst 1200|60/min burst 1,200|60 per min burst 1_200",
                "60/min burst 1200",
            ),
            (Kind::Concurrent, "1000|1,000| 1_000 ", "1000"),
            (Kind::Fixed, "block|0/min|0 per day|0/min, 0/day", "block"),
            (Kind::Bucket, "block|0/min|0/s burst 0", "block"),
            (Kind::Calendar, "block|0/month", "block"),
            (Kind::Level, "block|0", "block"),
        ] {
            for text in spellings.split('|') {
                let found = match context(kind, Measure::Count).read(text) {
                    Ok(QuotaText::Windows(windows)) => {
                        format_quota(&windows[0].quota, Measure::Count)
                    }
                    Ok(QuotaText::Blocked | QuotaText::Zero) => "block".to_owned(),
                    other => panic!("{text:?}: {other:?}"),
                };
                assert_eq!(found, canonical, "{text:?}");
            }
        }
        let windows = windows(Kind::Fixed, "1,000/min,5,000/2 hours, 9,000 per day").unwrap();
        let names: Vec<&str> = windows.iter().map(|window| &*window.name).collect();
        assert_eq!(names, ["minute", "2hour", "day"]);
    }

    fn bucket(text: &str) -> Result<Quota, ValueTextError> {
        windows(Kind::Bucket, text).map(|windows| windows[0].quota)
    }

    #[test]
    fn a_bucket_is_a_rate_and_a_burst() {
        let minute = Nanos::from_secs(60);
        assert_eq!(bucket("60/min burst 120").unwrap(), Quota::bucket(60, minute, 120).unwrap());
        assert_eq!(bucket("60/min").unwrap().limit(), 60);
        assert_eq!(bucket("100_000_000/s burst 1").unwrap().limit(), 1);
        assert_eq!(
            bucket("10/5min burst 3").unwrap(),
            Quota::bucket(10, Nanos::from_secs(300), 3).unwrap()
        );
    }

    #[test]
    fn windows_are_named_and_sorted() {
        let names = |kind, text| {
            let windows = windows(kind, text).unwrap();
            windows.iter().map(|window| window.name.clone()).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(names(Kind::Fixed, "50/day, 5/min"), "minute day");
        assert_eq!(names(Kind::Sliding, "60/60s, 5/s"), "second 60s");
        assert_eq!(names(Kind::Calendar, "500/month, 20/day, 100/week"), "day week month");
        assert_eq!(names(Kind::Level, "20"), "");
        assert_eq!(names(Kind::Fixed, "300/min, unlimited/day"), "minute day");
        assert_eq!(
            context(Kind::Cap, Measure::Count).read(" unlimited "),
            Ok(QuotaText::Unlimited)
        );
    }

    #[test]
    fn unlimited_limits_count_if_their_kind_can() {
        let windows = windows(Kind::Fixed, "unlimited/day").unwrap();
        assert_eq!(windows[0].quota.limit(), UNLIMITED);
        for (kind, window) in [
            (Kind::Fixed, WindowKind::Length(Nanos::from_secs(60))),
            (Kind::Calendar, WindowKind::Period(Period::Month as u8)),
            (Kind::Level, WindowKind::None),
        ] {
            let quota = context(kind, Measure::Count).unlimited(window);
            assert_eq!((quota.kind(), quota.limit()), (kind, UNLIMITED));
            assert!(!matches!(quota, Quota::Unlimited(_)));
        }
        for kind in [Kind::Bucket, Kind::Sliding, Kind::Concurrent, Kind::Cap] {
            let quota = context(kind, Measure::Count).unlimited(WindowKind::None);
            assert_eq!(quota, Quota::Unlimited(kind));
        }
    }

    #[test]
    fn quota_errors_say_what_is_wrong_and_where() {
        let cases = [
            ("60/m burst 2", "m", "`m` is not a unit of time"),
            ("60/month", "month", "a month has no fixed length"),
            ("x/min", "x", "`x` is not a whole number"),
            ("1.5/s", "1.5", "`1.5` is not a whole number"),
            ("10.000 per day", "10.000", "`10.000` is not a whole number"),
            ("60", "60", "`60` is not a rate"),
            ("60/min bust 3", "bust", "`bust` is not expected here"),
            ("60/min burst", "", "a number is missing"),
            ("60/min burst 3, 4", ",", "a bucket has only one rate"),
            ("1 000/min", "1 000", "`1 000` is not a whole number"),
            ("10MB/min", "MB", "`MB` is not a unit of this meter"),
            ("60/", "", "a unit of time is missing"),
            (
                "60/min burst 0",
                "60/min burst 0",
                "`burst` must be between 1 and 9007199254740992, but is 0",
            ),
            ("5/400 days", "5/400 days", "`window` must be between 1ms and 366day, but is 400day"),
        ];
        for (text, at, message) in cases {
            let error = bucket(text).unwrap_err();
            assert_eq!((&text[error.at.clone()], error.message.as_str()), (at, message), "{text}");
        }
        assert_eq!(bucket("60/m").unwrap_err().help.unwrap(), "did you mean `min` or `month`?");
        let error = windows(Kind::Fixed, "5/day, 50/min").unwrap_err();
        assert_eq!(
            error.message,
            "the longer window has a smaller quota: `5/day` is less than `50/min`"
        );
        let error = windows(Kind::Sliding, "5/min, 6/60s").unwrap_err();
        assert_eq!(error.message, "`5/min` and `6/60s` are the same window");
        let error = windows(Kind::Calendar, "5/month, 6/month").unwrap_err();
        assert_eq!(error.message, "`5/month` and `6/month` are the same window");
        let error = windows(Kind::Calendar, "5/hour").unwrap_err();
        assert_eq!(error.message, "`hour` is not a calendar period");
        assert!(windows(Kind::Fixed, "5/min,").is_err());
    }

    const KINDS: [Kind; 7] = [
        Kind::Bucket,
        Kind::Sliding,
        Kind::Fixed,
        Kind::Calendar,
        Kind::Concurrent,
        Kind::Level,
        Kind::Cap,
    ];

    proptest! {
        #[test]
        fn rates_read_back_as_written(
            units in 1..=UNITS_MAX, count in 1u64..1000, unit in 3usize..8,
        ) {
            let rate = Rate { units, count, unit };
            let text = rate.to_string();
            prop_assert_eq!(Rate::read(&mut Tokenizer::new(&text), Measure::Count), Ok(rate));
        }

        #[test]
        fn buckets_read_back_as_written(
            units in 1..=UNITS_MAX, count in 1u64..1000, unit in 3usize..7, burst in 1..=UNITS_MAX,
            bits in 0u32..53,
        ) {
            let (units, burst) = ((units >> bits).max(1), (burst >> bits).max(1));
            let window = Rate { units, count, unit }.window();
            if let Ok(quota) = Quota::bucket(units, window, burst) {
                let text = format_quota(&quota, Measure::Bytes);
                let read = context(Kind::Bucket, Measure::Bytes).read(&text);
                let Ok(QuotaText::Windows(windows)) = read else { panic!("{text}: {read:?}") };
                prop_assert_eq!(windows[0].quota, quota, "{}", text);
            }
        }

        #[test]
        fn no_text_panics_and_errors_have_their_location_in_it(text in "[0-9a-zMB/., _éµ]{0,24}|([0-9,_.]{1,6}|/|per| |min|burst|hours|MB|,){0,9}") {
            for measure in [Measure::Count, Measure::Bytes, Measure::Seconds, Measure::Millis] {
                let results = KINDS.map(|kind| context(kind, measure).read(&text).err());
                for error in results.into_iter().flatten().chain(parse_duration(&text).err()) {
                    prop_assert!(text.get(error.at.clone()).is_some(), "{:?}", error);
                }
            }
        }
    }
}
