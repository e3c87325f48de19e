//! A cache prefetch hint.

/// Starts loading the cache line at `address`, which need not be valid. Does nothing except on
/// x86-64.
#[inline(always)]
#[cfg_attr(any(not(target_arch = "x86_64"), table_model), allow(unused_variables))]
pub(crate) fn prefetch<T>(address: *const T) {
    #[cfg(all(target_arch = "x86_64", not(table_model)))]
    {
        use core::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        // SAFETY: A prefetch never faults, whatever the address, and every x86-64 CPU has SSE.
        unsafe { _mm_prefetch::<_MM_HINT_T0>(address.cast()) };
    }
}
