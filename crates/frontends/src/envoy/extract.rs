//! Extracts a policy's declared attributes from the descriptor entries `path`, `@query`, `@cookie`,
//! `@host` and `@authorization`. No I/O.

use std::borrow::Cow;

use tollkeeper_policy::{Handle, Origin, Request};

/// An API's first slots are the method and the path.
const PATH_SLOT: usize = 1;

type Values<'a> = Vec<Option<Cow<'a, [u8]>>>;

/// Returns `values`, one per slot, with the declared attributes filled in.
///
/// Proxies build entries from headers that their clients control. An entry with an attribute's own
/// name therefore counts only if the descriptor lacks the attribute's declared source.
pub(super) fn extract_values<'a>(
    mut values: Values<'a>,
    entries: &[(Cow<'a, str>, &'a [u8])],
    handle: &Handle,
) -> Values<'a> {
    for (slot, value) in
        handle.slots().iter().zip(&mut values).filter(|(slot, _)| slot.is_carrier())
    {
        let separator: &[u8] = if &*slot.name == "@query" { b"&" } else { b"," };
        let found = entries.iter().filter(|(key, _)| **key == *slot.name);
        let found: Vec<&[u8]> = found.map(|(_, value)| *value).collect();
        *value = (!found.is_empty()).then(|| found.join(separator).into());
    }

    let has_query = matches!(values.get(PATH_SLOT), Some(Some(path)) if path.contains(&b'?'));
    for (slot, value) in values.iter_mut().enumerate() {
        let Some(origin) = handle.slots().origin(slot) else { continue };
        let is_sent = entries.iter().any(|(key, _)| origin.carrier() == Some(&**key));
        if is_sent || (has_query && matches!(origin, Origin::Query(_))) {
            *value = None;
        }
    }

    let values: Vec<Option<&[u8]>> = values.iter().map(Option::as_deref).collect();
    handle.slots().with_attributes(&Request { values: &values, costs: &[] }, |request| {
        request.values.iter().map(|value| value.map(|value| value.to_vec().into())).collect()
    })
}
