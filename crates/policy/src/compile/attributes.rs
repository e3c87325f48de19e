//! Compiles the table `attribute`, which declares where a value comes from and how it is compared.
//!
//! A declaration can give values a *normal form*, such as lower case. Texts of the policy get the
//! same form, so a condition on the host `Shop.Example.` matches `shop.example`.

use crate::runtime::address::IpNetwork;
use crate::runtime::bytes::lossy_text;
use crate::runtime::identities::{ACCOUNT, AccountAttribute, IdentityHasher, of_account};
use crate::runtime::regex::Case;
use crate::runtime::slots::{AttributeSlot, Need, SlotUse};
use crate::text::attribute::{AttributeText, ENDPOINT, Origin};
use crate::text::code::ErrorCode;
use crate::text::error::did_you_mean;
use crate::text::tree::Text;

use super::{Compiler, TIER};

impl<'a> Compiler<'a> {
    pub(super) fn declared(&self, name: &str) -> Option<&'a AttributeText> {
        self.text.attributes.iter().find(|known| known.name.value == name)
    }

    /// Whether the normal form of an attribute's values has lost their case.
    pub(super) fn case_of(&self, name: &str) -> Case {
        match self.declared(name) {
            Some(known) if known.ignores_case || known.origin == Some(Origin::Host) => {
                Case::Ignored
            }
            _ => Case::Kept,
        }
    }

    /// The slots of a handle whose attributes are compared with ranges.
    pub(super) fn ranged_slots(&self, slots: &[AttributeSlot]) -> Box<[u16]> {
        let ranged = (0..).zip(slots).filter(|(_, slot)| self.ranged.contains(&*slot.name));
        ranged.map(|(index, _)| index).collect()
    }

    pub(super) fn is_claim(&self, name: &str) -> bool {
        self.declared(name).is_some_and(|known| matches!(known.origin, Some(Origin::Claim(_))))
    }

    /// A value of a condition, or a key of a table, in the normal form of its attribute.
    pub(super) fn normal_text(&mut self, attribute: &str, text: &Text) -> String {
        let Some(declared) = self.declared(attribute) else { return text.value.clone() };
        if declared.origin != Some(Origin::Host) {
            return lossy_text(&declared.normal(text.value.as_bytes()));
        }

        let host = text.value.trim_end_matches('.').to_ascii_lowercase();
        let sample = host.replace('*', "x");
        let is_host = declared.is_normal(sample.as_bytes()) || IpNetwork::parse(&host).is_some();

        if !is_host {
            let message = format!("`{}` is not a host in normal form", text.value);
            let help = "write it in ASCII and without scheme, port or brackets: `shop.example`";
            self.errors.push_with_help(ErrorCode::NoMatch, text.span, message, help);
        } else if host.starts_with('.') {
            let message = format!("`{}` is compared as it is written", text.value);
            let help = format!("its subdomains are `*{host}`");
            self.errors.warn(ErrorCode::NoMatch, text.span, message, help);
        }
        host
    }

    /// Reports declarations that cannot have the effect that they seem to have.
    pub(super) fn check_attributes(&mut self) {
        let text = self.text;
        for AttributeText { name, .. } in &text.attributes {
            if self.attributes.contains(&name.value) || self.errors.is_full() {
                continue;
            }

            let mut parts = text.limits.iter().flat_map(|limit| &limit.per);
            if name.value == ENDPOINT && parts.clone().any(|part| part.value == ENDPOINT) {
                continue;
            }

            if parts.any(|part| part.value.strip_prefix(':') == Some(&name.value)) {
                let message = format!(
                    "`:{}` in `per` is a segment of the path, not this attribute, and keeps its case",
                    name.value
                );
                let help = format!(
                    "have the caller send the segment as the attribute `{0}`, and write `\"{0}\"` in `per`",
                    name.value
                );
                self.errors.warn(ErrorCode::UnknownAttribute, name.span, message, help);
            } else {
                let known = self.attributes.iter().map(String::as_str);
                let help = did_you_mean(&name.value, known)
                    .unwrap_or_else(|| format!("use it, as in `per = [\"{}\"]`", name.value));
                let message = format!("nothing reads the attribute `{}`", name.value);
                self.errors.warn(ErrorCode::UnknownAttribute, name.span, message, help);
            }
        }

        self.check_tier_names();
    }

    /// Reports tiers whose names are not in the normal form of the attribute `tier`.
    fn check_tier_names(&mut self) {
        let text = self.text;
        let Some(declared) = self.declared(TIER) else { return };

        for tier in text.tiers.iter().filter(|tier| !declared.is_normal(tier.name.value.as_bytes()))
        {
            let message = format!("no request has the tier `{}`", tier.name.value);
            let help = "the attribute `tier` ignores case, so write the tier in lower case";
            self.errors.push_with_help(ErrorCode::NoMatch, tier.name.span, message, help);
        }
    }

    /// Reports attributes of accounts that no operator could record, and defaults that cannot be
    /// used.
    pub(super) fn check_account_attributes(&mut self) {
        let text = self.text;
        for AttributeText { name, default, .. } in
            text.attributes.iter().filter(|known| known.is_of_account)
        {
            let is_identity = text.identities.iter().any(|known| known.value == name.value);
            if text.identities.is_empty() || is_identity {
                let message = format!(
                    "`{}` is of the account, so other attributes must identify accounts",
                    name.value
                );
                let help = "name them: `subject.account = [\"api_key\"]`";
                self.errors.push_with_help(ErrorCode::Missing, name.span, message, help);
            }

            if let Some(default) = default {
                self.check_default(&name.value, default);
            }
            self.intern_attribute(ACCOUNT);
        }
    }

    /// Reports the default of an attribute if a limit cannot use it, or has another.
    fn check_default(&mut self, name: &str, default: &Text) {
        if let Some(index) = self.attributes.iter().position(|known| known == name) {
            let mut limits = self.limits.iter().map(|compiled| &compiled.limit);
            let unfit =
                limits.find_map(|limit| limit.check_value(index as u16, &default.value).err());
            if let Some(error) = unfit {
                self.errors.push(ErrorCode::Anchor, default.span, error.to_string());
            }
        }

        for limit in &self.text.limits {
            let Some(scale) = &limit.scale else { continue };
            if scale.by.value == name && scale.default.to_string() != default.value {
                let message =
                    format!("`scale` of limit `{}` has another default", limit.name.value);
                self.errors.push(ErrorCode::Duplicate, default.span, message);
                break;
            }
        }
    }

    /// Whether the attribute with this index in the API is recorded for accounts.
    pub(super) fn is_of_account(&self, index: u16) -> bool {
        let name = self.attributes.get(usize::from(index));
        name.and_then(|name| self.declared(name)).is_some_and(|known| known.is_of_account)
    }

    /// The attributes of accounts among the slots of a handle.
    pub(super) fn account_attributes(&self, slots: &[AttributeSlot]) -> Box<[AccountAttribute]> {
        let found = (0..).zip(slots).filter_map(|(slot, AttributeSlot { name, .. })| {
            let declared = self.declared(name).filter(|known| known.is_of_account)?;
            let hasher = IdentityHasher::new(self.seed, &self.text.name.value, &of_account(name));
            let default =
                declared.default.as_ref().map(|text| declared.normal(text.value.as_bytes()).into());
            Some(AccountAttribute { slot, hasher, default })
        });
        found.collect()
    }

    /// Adds a slot for each part of a request that carries an attribute in `slots`, such as
    /// `@cookie` for an attribute from a cookie.
    ///
    /// Returns the declaration for each of the earlier slots. The result is empty if none of them
    /// is declared or compared with a range.
    pub(super) fn add_carrier_slots(
        &self,
        slots: &mut Vec<AttributeSlot>,
    ) -> Box<[Option<AttributeText>]> {
        let declared = slots.iter().map(|slot| self.declared(&slot.name).cloned());
        let declared: Box<[_]> = declared.collect();

        let origins = declared.iter().flatten().filter_map(|attribute| attribute.origin.as_ref());
        for carrier in origins.filter_map(Origin::carrier) {
            if slots.iter().all(|slot| *slot.name != *carrier) {
                let name = carrier.into();
                let slot_use = SlotUse::Select;
                slots.push(AttributeSlot { name, slot_use, need: Need::Optional, number: 0 });
            }
        }

        let has_ranges = !self.ranged_slots(slots).is_empty();
        if has_ranges || declared.iter().any(Option::is_some) { declared } else { Box::default() }
    }
}
