//! The meters of a handle. A meter is a quantity that limits count, such as requests or tokens.

use crate::runtime::collections::deref_to_slice::deref_to_slice;
use crate::text::document::REQUESTS;

/// Meter names, in the order in which a request lists its amounts.
#[derive(Clone)]
pub struct Meters {
    pub(crate) list: Box<[Box<str>]>,
}

impl Meters {
    #[inline]
    pub(crate) fn index_of(&self, name: &str) -> Option<usize> {
        self.iter().position(|meter| **meter == *name)
    }

    /// Returns the amounts of a request that names none: 1 for `requests`, and 0 for other meters.
    pub fn default_costs(&self) -> Vec<u64> {
        self.iter().map(|meter| u64::from(&**meter == REQUESTS)).collect()
    }

    /// Writes the `named` amounts into `all`, which is indexed by meter.
    ///
    /// # Errors
    ///
    /// Returns the first name that is not a meter of this handle.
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

    /// Returns the minimums for [`Meters::begin_reservation`], with `u64::MAX` for meters that are
    /// not named.
    ///
    /// # Errors
    ///
    /// Returns the first name that is not a meter of this handle.
    pub fn minimums<'n>(&self, named: &'n [(impl AsRef<str>, u64)]) -> Result<Vec<u64>, &'n str> {
        self.by_meter(vec![u64::MAX; self.len()], named)
    }
}

deref_to_slice!(Meters, Box<str>);
