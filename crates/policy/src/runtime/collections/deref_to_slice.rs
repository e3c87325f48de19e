//! Lets a struct that wraps a list be used as a slice.
//!
//! After `deref_to_slice!(Rules, Rule)`, callers can write `rules[0]`, `rules.len()` and
//! `for rule in &rules`.

/// Implements `Deref` and `IntoIterator` for a struct, by delegating to its `list` field.
macro_rules! deref_to_slice {
    ($wrapper:ty, $element:ty) => {
        impl core::ops::Deref for $wrapper {
            type Target = [$element];

            #[inline]
            fn deref(&self) -> &[$element] {
                &self.list
            }
        }

        impl<'a> IntoIterator for &'a $wrapper {
            type Item = &'a $element;
            type IntoIter = core::slice::Iter<'a, $element>;

            #[inline]
            fn into_iter(self) -> Self::IntoIter {
                self.list.iter()
            }
        }
    };
}

pub(in crate::runtime) use deref_to_slice;
