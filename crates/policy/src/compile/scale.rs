//! Compiles the `scale` of a limit.
//!
//! With `scale = { by = "seats", default = 1, max = 500 }`, a quota of 100 a day becomes 300 a day
//! for a request with `seats=3`.

use tollkeeper_engine::quota::{Kind, UNITS_MAX};

use crate::runtime::scale::{Scale, multiplied};
use crate::text::attribute::BUILT_IN;
use crate::text::code::ErrorCode;
use crate::text::document::LimitText;
use crate::text::quota::QuotaText;
use crate::text::scale::ScaleText;

use super::values::{KeyForm, ResolvedTree};
use super::{Compiler, TIER};

impl Compiler<'_> {
    pub(super) fn read_scale(&mut self, text: &LimitText) -> Option<Scale> {
        let &ScaleText { ref by, default, max } = text.scale.as_ref()?;
        if text.kind == Kind::Prepaid {
            self.errors.push(
                ErrorCode::Misplaced,
                by.span,
                "a prepaid limit has no quota to scale",
            );
        }
        if by.value == TIER || BUILT_IN.contains(&&*by.value) {
            let message = format!("`{}` is not a number", by.value);
            self.errors.push(ErrorCode::ReservedName, by.span, message);
        }

        let is_too_large = text.quotas.leaves().into_iter().any(|leaf| {
            let QuotaText::Windows(windows) = leaf else { return false };
            windows.iter().any(|window| multiplied(window.quota, max).is_none())
        });
        if is_too_large {
            let message = format!("{max} times the quota is more than {UNITS_MAX} units");
            self.errors.push_with_help(ErrorCode::Range, by.span, message, "lower `max`");
        }

        let is_recorded = self.declared(&by.value).is_some_and(|known| known.is_of_account);
        if text.otherwise.is_some() && text.charge.is_afterwards() && !is_recorded {
            let message = format!(
                "a report without `{}` gets the default quota, so the next link would pay too early",
                by.value
            );
            let help = "record the number for each account, with `account = true`";
            self.errors.warn(ErrorCode::Misplaced, by.span, message, help);
        }

        Some(Scale { slot: self.intern_attribute(&by.value), default, max })
    }
}

impl<T> ResolvedTree<T> {
    /// Wraps the quotas in a table by the attribute of their scale, whose only entry is `*`. This
    /// changes no quota. But code that asks which attributes a quota depends on now finds this one,
    /// and no shortcut takes the quota for a constant.
    pub(super) fn depending_on(self, scale: Option<Scale>) -> Self {
        let Some(Scale { slot: attribute, .. }) = scale else { return self };
        let other = Some(Box::new(self));
        Self::Attribute { attribute, keys: KeyForm::Text, entries: Vec::new(), other }
    }
}
