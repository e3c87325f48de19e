//! Where the requests of a handle have their amounts.

use crate::runtime::collections::deref_to_slice::deref_to_slice;
use crate::text::document::REQUESTS;

/// The names of the meters that a request may bring amounts of, in the order of those amounts.
#[derive(Clone)]
pub struct Meters {
    pub(crate) list: Box<[Box<str>]>,
}

impl Meters {
    #[inline]
    pub(crate) fn index_of(&self, name: &str) -> Option<usize> {
        self.iter().position(|meter| **meter == *name)
    }

    /// The cost of each meter for a request that does not name it: 1 for `requests`, otherwise 0.
    pub fn default_costs(&self) -> Vec<u64> {
        self.iter().map(|meter| u64::from(&**meter == REQUESTS)).collect()
    }

    /// Puts amounts that a client has named into `all`, which is indexed by meter.
    ///
    /// # Errors
    /// The first name that is no meter of this handle.
    pub fn by_meter<'n>(
        &self,
        mut all: Vec<u64>,
        named: &'n [(impl AsRef<str>, u64)],
    ) -> Result<Vec<u64>, &'n str> {
        for (name, amount) in named {
            all[self.index_of(name.as_ref()).ok_or(name.as_ref())?] = *amount;
        }
        Ok(all)
    }

    /// The `at_least` of [`Meters::begin_reservation`], from the amounts that a client has named.
    ///
    /// # Errors
    /// As [`Meters::by_meter`].
    pub fn minimums<'n>(&self, named: &'n [(impl AsRef<str>, u64)]) -> Result<Vec<u64>, &'n str> {
        self.by_meter(vec![u64::MAX; self.len()], named)
    }
}

deref_to_slice!(Meters, Box<str>);
