//! The processor's prefetch instruction. `read.rs` uses it to load counters ahead of their checks.

/// Begins to load the cache line with this address.
#[inline(always)]
#[cfg_attr(any(not(target_arch = "x86_64"), table_model), allow(unused_variables))]
pub(crate) fn prefetch<T>(address: *const T) {
    #[cfg(all(target_arch = "x86_64", not(table_model)))]
    {
        use core::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        // Safety: a prefetch is a hint and may name any address. Every x86-64 processor has the
        // instruction.
        unsafe { _mm_prefetch::<_MM_HINT_T0>(address.cast()) };
    }
}
