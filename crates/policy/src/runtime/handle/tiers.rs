//! The tiers (customer plans) of an API.

use std::sync::Arc;

use crate::runtime::attributes::request::Request;
use crate::runtime::collections::bytes::bytes_equal;
use crate::runtime::collections::deref_to_slice::deref_to_slice;

#[derive(Clone)]
pub(crate) struct Tiers {
    pub(crate) list: Arc<[Tier]>,
    /// The slot of `tier`, if the handle reads it.
    pub(crate) slot: Option<u16>,
    /// The tier of a request that names none.
    pub(crate) default: Option<u16>,
}

impl Tiers {
    pub(in crate::runtime) fn index_of(&self, name: &[u8]) -> Option<u16> {
        let index = self.iter().position(|tier| bytes_equal(tier.name.as_bytes(), name));
        index.map(|index| index as u16)
    }

    /// Returns the tier that the request names, or the default if it names none. Records are not
    /// consulted.
    pub(crate) fn tier_of(&self, request: &Request<'_>) -> Option<u16> {
        match request.value(self.slot?) {
            Some(name) => self.index_of(name),
            None => self.default,
        }
    }
}

deref_to_slice!(Tiers, Tier);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Tier {
    pub(crate) name: Box<str>,
    /// The name that responses show.
    pub(crate) display: Box<str>,
}
