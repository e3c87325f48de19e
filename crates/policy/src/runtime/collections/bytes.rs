//! Helpers for attribute values, most of which are only a few bytes long.

/// Compares two byte strings, without calling `memcmp` if they have at most 16 bytes.
///
/// That call takes as long as the rest of evaluating a condition. For an empty vector it takes 100
/// ns, because of a masked load from the vector's dangling pointer.
#[inline(always)]
pub(crate) fn bytes_equal(a: &[u8], b: &[u8]) -> bool {
    if a.len() != b.len() {
        return false;
    }

    // The first and last words cover every byte of a value of up to 16 bytes.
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
        // The first, middle and last bytes cover a value of up to three bytes.
        _ => a.is_empty() || [0, a.len() / 2, a.len() - 1].iter().all(|at| a[*at] == b[*at]),
    }
}

/// Returns the first and last `N` bytes, which may overlap.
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
        /// Compares a value with a copy that has one byte changed or is truncated.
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
