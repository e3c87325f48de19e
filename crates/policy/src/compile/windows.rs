//! Compiles the windows of a limit: their quotas, their place in the calendar, and what identifies
//! their counters.
//!
//! `calendar = "100/day, 2000/month"` has two windows. An [`Anchor`] says where a calendar window
//! begins: with `anchor = 28`, a month runs from one 28th to the next.

use std::collections::BTreeMap;

use tollkeeper_engine::kinds::Period;
use tollkeeper_engine::quota::{Align, Kind, Quota};

use crate::datetime::{Anchor, Zone};
use crate::fingerprint::Fingerprint;
use crate::runtime::calendar::{CalendarWindow, Setting};
use crate::runtime::identities::{TRANSITION, identity_index_number};
use crate::runtime::values::Values;
use crate::text::code::ErrorCode;
use crate::text::document::LimitText;
use crate::text::error::did_you_mean;
use crate::text::keys::is_name;
use crate::text::quota::{QuotaText, WindowKind, period_name};

use super::Compiler;
use super::budget::ENTRY_STEPS;
use super::values::ResolvedTree;

/// The time zone of calendar windows if the policy names none.
const ZONE_DEFAULT: &str = "UTC";

/// Begins a setting that the request brings: `attr.NAME`.
pub(super) const OF_ATTRIBUTE: &str = "attr.";

/// One window of a limit, with its quota for each request.
pub(super) struct LimitWindow {
    pub(super) kind: WindowKind,
    pub(super) name: String,
    pub(super) quotas: Values<Option<Quota>>,
}

impl Compiler<'_> {
    /// Splits the quotas by window. `None` if that would exceed the budget.
    pub(super) fn windows(
        &mut self,
        text: &LimitText,
        quotas: &ResolvedTree<QuotaText>,
    ) -> Option<Vec<LimitWindow>> {
        let name = &text.name.value;
        let kinds = window_kinds(quotas);
        let values = quotas.leaves().len();

        let help = || {
            format!(
                "limit `{name}` has {} windows, and each has {values} values; give quotas with \
                 other windows a limit of their own",
                kinds.len()
            )
        };
        if !self.budget.take(kinds.len() * values * ENTRY_STEPS, text.name.span, help) {
            return None;
        }
        Some(limit_windows(text, quotas, kinds))
    }

    /// The limit's anchor, if it is valid for one of the windows.
    pub(super) fn anchor(&mut self, text: &LimitText, periods: &[Period]) -> Option<Box<str>> {
        let anchor = text.anchor.as_ref()?;
        let value = anchor.value.as_str();

        if let Some(name) = value.strip_prefix(OF_ATTRIBUTE) {
            // One date suits months, quarters and years.
            let has_short_period =
                periods.iter().any(|period| matches!(period, Period::Day | Period::Week));
            if periods.len() > 1 && has_short_period {
                let message = format!(
                    "a request has one value for `{name}`, but this limit has {} periods",
                    periods.len()
                );
                let help = "give each period a limit of its own";
                self.errors.push_with_help(ErrorCode::Anchor, anchor.span, message, help);
            }

            if !is_name(name) {
                self.errors.push(
                    ErrorCode::Name,
                    anchor.span,
                    format!("`{name}` is not a valid attribute name"),
                );
                return None;
            }
            return Some(value.into());
        }

        if periods.iter().any(|period| period.is_long())
            && periods.contains(&Period::Month)
            && let Some(Anchor::Day(day)) = Anchor::parse(Period::Month, value)
        {
            let message = format!("`{day}` does not say in which month a quarter or year begins");
            let help = format!("write \"january {day}\"");
            self.errors.push_with_help(ErrorCode::Anchor, anchor.span, message, help);
            return None;
        }

        if periods.iter().all(|period| Anchor::parse(*period, value).is_none()) {
            let message = format!("`{value}` is not an anchor for these windows");
            let help = "a month begins on a day 1 to 31, a week on a weekday such as \"monday\", \
                        a day at an hour 0 to 23 or a time such as \"13:40\", a quarter or year on \
                        a date such as \"april 6\"";
            self.errors.push_with_help(ErrorCode::Anchor, anchor.span, message, help);
            return None;
        }
        Some(value.into())
    }

    /// How a window follows the calendar. `None` if it does not, or after an error.
    pub(super) fn calendar(
        &mut self,
        text: &LimitText,
        kind: WindowKind,
        anchor: Option<&str>,
    ) -> Option<CalendarWindow> {
        let period = period_of(kind)?;
        let zone_name = text.tz.as_ref().map_or(ZONE_DEFAULT, |tz| &tz.value);
        let zone = self.zone(text, zone_name)?;

        let fixed = anchor.and_then(|anchor| Anchor::parse(period, anchor));
        let anchor_at = match anchor.and_then(|anchor| anchor.strip_prefix(OF_ATTRIBUTE)) {
            Some(name) => Setting::Slot(self.intern_attribute(name)),
            None => Setting::Fixed(fixed.unwrap_or(Anchor::default_of(period))),
        };

        let mut spec = Fingerprint::new();
        spec.part(&[period as u8]).part(zone_name.as_bytes());
        spec.part(format!("{anchor_at:?}").as_bytes());

        let anchor_name = match &anchor_at {
            Setting::Fixed(fixed) => fixed.spelling(period),
            Setting::Slot(_) => anchor.unwrap_or_default().to_owned(),
        };
        let identity_index_name =
            format!("{TRANSITION}{} {zone_name} {anchor_name}", period_name(period));
        Some(CalendarWindow {
            spec: spec.finish(),
            period,
            zone,
            anchor: anchor_at,
            identity_index: identity_index_number(&self.text.name.value, &identity_index_name),
            identity_index_name: identity_index_name.into(),
        })
    }

    /// The time zone with this name, or the attribute that has it.
    fn zone(&mut self, text: &LimitText, name: &str) -> Option<Setting<Zone>> {
        const ABBREVIATION_BYTES_MAX: usize = 4;
        const HELP: &str = "zones are called as in \"America/New_York\" and \"UTC\"; \"attr.NAME\" \
                            takes it from the request";

        if let Some(attribute) = name.strip_prefix(OF_ATTRIBUTE)
            && is_name(attribute)
        {
            return Some(Setting::Slot(self.intern_attribute(attribute)));
        }
        if let Some(zone) = Zone::named(name) {
            return Some(Setting::Fixed(zone));
        }

        // One letter makes another abbreviation: `PST` is not a misspelt `EST`.
        let similar = did_you_mean(name, Zone::names().iter().map(String::as_str))
            .filter(|_| name.len() > ABBREVIATION_BYTES_MAX);
        let help = similar.unwrap_or_else(|| HELP.to_owned());

        let span = text.tz.as_ref().map_or(text.name.span, |tz| tz.span);
        let message = format!("unknown time zone `{name}`");
        self.errors.push_with_help(ErrorCode::UnknownZone, span, message, help);
        None
    }
}

pub(super) fn period_of(kind: WindowKind) -> Option<Period> {
    let WindowKind::Period(number) = kind else { return None };
    Period::of_number(number.into())
}

/// All windows that any value of a limit names, the shortest first, with their names.
fn window_kinds(quotas: &ResolvedTree<QuotaText>) -> BTreeMap<WindowKind, String> {
    let mut kinds = BTreeMap::new();
    for leaf in quotas.leaves() {
        let QuotaText::Windows(windows) = leaf else { continue };
        for window in windows {
            kinds.entry(window.kind).or_insert_with(|| window.name.clone());
        }
    }
    if kinds.is_empty() {
        kinds.insert(WindowKind::None, String::new());
    }
    kinds
}

fn limit_windows(
    text: &LimitText,
    quotas: &ResolvedTree<QuotaText>,
    kinds: BTreeMap<WindowKind, String>,
) -> Vec<LimitWindow> {
    let mut windows = Vec::new();
    for (kind, name) in kinds {
        let quotas = quotas.values(&mut |leaf| quota_in_window(text, leaf, kind));
        windows.push(LimitWindow { kind, name, quotas });
    }
    windows
}

/// What one value of a limit allows in a window. `None` if it leaves the window out.
fn quota_in_window(text: &LimitText, value: &QuotaText, kind: WindowKind) -> Option<Quota> {
    match value {
        QuotaText::Unlimited => Some(text.quota_context.unlimited(kind)),
        QuotaText::Blocked | QuotaText::Zero => Some(Quota::Blocked(text.kind)),
        QuotaText::Windows(windows) => {
            windows.iter().find(|window| window.kind == kind).map(|window| window.quota)
        }
    }
}

/// What tells the counters of this window from others. It is part of the key, so counters start
/// anew when it changes.
///
/// The quota is not part of it: a new quota keeps the usage. Length, alignment, zone and anchor
/// are. The name and the order of windows are not, so a limit may get a second window and keep the
/// first.
pub(super) fn window_identity(text: &LimitText, kind: WindowKind, periods: &[Period]) -> String {
    match kind {
        WindowKind::None => String::new(),
        WindowKind::Length(length) if text.kind == Kind::Fixed => {
            let align = match text.quota_context.align {
                Align::Clock => "clock",
                Align::First => "first",
            };
            format!("{} ns {align}", length.get())
        }
        WindowKind::Length(length) => format!("{} ns", length.get()),
        WindowKind::Period(_) => {
            let Some(period) = period_of(kind) else { return String::new() };
            let zone = text.tz.as_ref().map_or(ZONE_DEFAULT, |tz| &tz.value);
            let anchor = text.anchor.as_ref().map_or("", |anchor| &anchor.value);
            let anchor = anchor_identity(anchor, period, periods);
            format!("{} {zone} {anchor}", period_name(period)).trim_end().to_owned()
        }
    }
}

/// The anchor in the identity of the window of `period`, in a limit with the windows of `periods`.
///
/// Stored counters of days, weeks and months have a number, a weekday or an attribute as it was
/// written, even if it does not suit their period. So these stay, and a time or a date becomes the
/// number that means the same, if there is one.
fn anchor_identity(text: &str, period: Period, periods: &[Period]) -> String {
    let is_time_or_date = periods.iter().any(|period| {
        matches!(Anchor::parse(*period, text), Some(Anchor::Minute(..) | Anchor::Date(..)))
    });
    let stays_as_written = text.starts_with(OF_ATTRIBUTE) || !(period.is_long() || is_time_or_date);
    if stays_as_written {
        return text.to_owned();
    }

    if let Some(anchor) = Anchor::parse(period, text) {
        return anchor.spelling(period);
    }
    if period.is_long() {
        return String::new();
    }

    // The anchor is for another window. In a limit with days and months, `may 28` must give the day
    // the same identity as `28` does. But `may 13` must not give it that of `13`, which would also
    // make days begin at 13:00.
    let mut spellings =
        periods.iter().filter_map(|other| Some(Anchor::parse(*other, text)?.spelling(*other)));
    let number = spellings
        .find(|number| number.parse::<u8>().is_ok() && Anchor::parse(period, number).is_none());
    number.unwrap_or_default()
}
