//! Extracts and normalizes the value of an attribute that the policy declares.
//!
//! For a case-insensitive attribute from the query parameter `user`, both `?user=Ann` and
//! `?user=Ann&user=ann` give `ann`. `?user=ann&user=bob` is [`Indeterminate`], and gives a marker
//! instead of a value.

use crate::text::attribute::{AttributeText, Origin};

use super::extract::{
    Indeterminate, LIST_SEPARATOR, ValueSink, Visibility, case, host, pairs, token,
};

/// The parts of a request from which one attribute can be read.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RawAttribute<'a> {
    /// The value, if the caller supplies it directly. It takes precedence over the other fields.
    pub(crate) value: Option<&'a [u8]>,
    /// The query, cookies, host or `Authorization` header to extract from. See [`Origin::carrier`].
    pub(crate) carrier: Option<&'a [u8]>,
    /// The path, including its query.
    pub(crate) target: Option<&'a [u8]>,
}

impl AttributeText {
    /// Appends the attribute's normalized value to `out`, or a marker if the value is
    /// indeterminate. Returns `false` if the attribute is absent.
    pub(crate) fn write(
        &self,
        raw: RawAttribute<'_>,
        buffer: &mut Vec<u8>,
        out: &mut Vec<u8>,
    ) -> bool {
        let is_claim = matches!(self.origin, Some(Origin::Claim(_)));
        if let Some(list) = raw.value.filter(|value| is_claim && is_list(value)) {
            out.extend_from_slice(list);
            return true;
        }

        let start = out.len();
        let mut earlier_end = None;
        let mut is_seen_by_all = false;
        let result = self.find(raw, buffer, &mut |value, visibility| {
            if visibility == Visibility::Member && self.is_only_number {
                return Ok(());
            }
            self.normalize(value, out)?;
            is_seen_by_all |= matches!(visibility, Visibility::AllServers | Visibility::ListEntry);

            if is_list(&out[earlier_end.unwrap_or(start)..]) {
                return Err(Indeterminate::Ambiguous);
            }
            if let Some(end) = earlier_end {
                merge_with_earlier(out, start, end, visibility)?;
            }
            earlier_end = Some(out.len());
            Ok(())
        });

        let indeterminate = match result {
            Ok(()) if is_seen_by_all => return true,
            Ok(()) if earlier_end.is_none() => return false,
            Ok(()) | Err(Indeterminate::List) => Indeterminate::Ambiguous,
            Err(indeterminate) => indeterminate,
        };
        out.truncate(start);
        out.extend_from_slice(indeterminate.marker());
        true
    }

    /// Normalizes a value that is given explicitly. A value that cannot be normalized, such as the
    /// table key `API.*` for a host, is only converted to lower case.
    pub(crate) fn normalized(&self, value: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        self.normalize(value, &mut out).map_or_else(|_| value.to_ascii_lowercase(), |()| out)
    }

    /// Returns whether a request can have this value after normalization.
    pub(crate) fn is_normalized(&self, value: &[u8]) -> bool {
        let mut out = Vec::new();
        self.normalize(value, &mut out).is_ok() && out == value
    }

    fn find(
        &self,
        raw: RawAttribute<'_>,
        buffer: &mut Vec<u8>,
        found: ValueSink<'_>,
    ) -> Result<(), Indeterminate> {
        if let Some(value) = raw.value {
            return match Indeterminate::from_marker(value) {
                Some(indeterminate) => Err(indeterminate),
                None => found(value, Visibility::AllServers),
            };
        }

        let carrier = raw.carrier.unwrap_or_default();
        // A gateway sends a marker in place of a carrier that is too long for its protocol.
        if let Some(indeterminate) = Indeterminate::from_marker(carrier) {
            return Err(indeterminate);
        }

        match &self.origin {
            None | Some(Origin::Header(_)) => Ok(()),
            Some(Origin::Query(name)) => {
                pairs::find_in_target(
                    raw.target.unwrap_or_default(),
                    name.as_bytes(),
                    buffer,
                    found,
                )?;
                pairs::find_in_query(carrier, name.as_bytes(), buffer, found)
            }
            Some(Origin::Cookie(name)) => {
                pairs::find_in_cookies(carrier, name.as_bytes(), buffer, found)
            }
            Some(Origin::Claim(name)) => token::find_claim(carrier, name.as_bytes(), buffer, found),
            Some(Origin::Bearer) => token::find_bearer(carrier)?
                .map_or(Ok(()), |token| found(token, Visibility::AllServers)),
            Some(Origin::Host) if carrier.is_empty() => Ok(()),
            // A proxy may append its own host to the one that the client sent.
            Some(Origin::Host) => carrier
                .split(|byte| *byte == b',')
                .try_for_each(|host| found(host, Visibility::AllServers)),
        }
    }

    fn normalize(&self, value: &[u8], out: &mut Vec<u8>) -> Result<(), Indeterminate> {
        let is_token = self.origin == Some(Origin::Bearer);
        let value = if is_token { token::strip_scheme(value)? } else { value };
        match self.origin {
            Some(Origin::Host) => return host::normalize(value, out),
            _ if self.ignores_case => case::fold(value, out),
            _ => out.extend_from_slice(value),
        }
        Ok(())
    }
}

fn is_list(value: &[u8]) -> bool {
    Indeterminate::from_marker(value) == Some(Indeterminate::List)
}

/// Merges the new value `out[end..]` into the earlier value `out[start..end]`. The new value must
/// be a duplicate or the next entry of a list.
fn merge_with_earlier(
    out: &mut Vec<u8>,
    start: usize,
    end: usize,
    visibility: Visibility,
) -> Result<(), Indeterminate> {
    if out[start..end] == out[end..] {
        out.truncate(end);
        Ok(())
    } else if visibility == Visibility::ListEntry {
        extend_list(out, start, end)
    } else {
        Err(Indeterminate::Ambiguous)
    }
}

/// Joins the value or list `out[start..end]` and the value after it into one list.
fn extend_list(out: &mut Vec<u8>, start: usize, end: usize) -> Result<(), Indeterminate> {
    let marker = Indeterminate::List.marker();
    let is_new = !out[start..end].starts_with(marker);
    let unchecked_from = if is_new { start } else { end };
    if out[unchecked_from..].contains(&LIST_SEPARATOR) {
        return Err(Indeterminate::Ambiguous);
    }

    out.insert(end, LIST_SEPARATOR);
    if is_new {
        out.extend_from_slice(marker);
        out.push(LIST_SEPARATOR);
        out[start..].rotate_right(marker.len() + 1);
    }
    Ok(())
}
