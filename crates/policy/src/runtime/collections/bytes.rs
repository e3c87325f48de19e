//! Compares and shows the values of attributes, most of which are a few bytes long.

/// Whether two values are equal.
///
/// Short values are compared without a call to the C library. That call takes as long as the rest
/// of checking a condition, and 100 ns for an empty vector, since it does a masked load from the
/// vector's dangling address.
#[inline]
pub(crate) fn bytes_equal(a: &[u8], b: &[u8]) -> bool {
    if a.len() != b.len() {
        return false;
    }

    // In a value of up to two words, the first and the last word cover all bytes.
    if let Some(a_ends) = first_and_last::<8>(a)
        && let Some(b_ends) = first_and_last::<8>(b)
    {
        let same = a_ends.map(u64::from_ne_bytes) == b_ends.map(u64::from_ne_bytes);
        return same && (a.len() <= 16 || a == b);
    }

    match (first_and_last::<4>(a), first_and_last::<4>(b)) {
        (Some(ends), Some(b_ends)) => {
            ends.map(u32::from_ne_bytes) == b_ends.map(u32::from_ne_bytes)
        }
        _ => a.iter().zip(b).all(|(a, b)| a == b),
    }
}

/// The first and the last `N` bytes. They may overlap.
#[inline]
fn first_and_last<const N: usize>(text: &[u8]) -> Option<[[u8; N]; 2]> {
    Some([*text.first_chunk()?, *text.last_chunk()?])
}

pub(crate) fn lossy_text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        /// Compares a value with itself after one byte was changed or some were cut off.
        #[test]
        fn short_comparisons_agree_with_equality(
            a in prop::collection::vec(any::<u8>(), 0..40),
            at in any::<prop::sample::Index>(),
            flip in any::<u8>(),
            cut in 0usize..3,
        ) {
            let mut b = a.clone();
            if !b.is_empty() {
                let at = at.index(b.len());
                b[at] ^= flip;
            }
            b.truncate(b.len() - cut.min(b.len()));
            prop_assert_eq!(bytes_equal(&a, &b), a == b);
            prop_assert!(bytes_equal(&a, &a.clone()));
        }
    }
}
