//! A cache prefetch hint.

/// Starts loading the cache line at `address`, which need not be valid. Does nothing except on
/// x86-64 and arm64.
#[inline(always)]
pub(crate) fn prefetch<T>(address: *const T) {
    #[cfg(all(target_arch = "x86_64", not(table_model)))]
    {
        use core::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        // SAFETY: A prefetch never faults, whatever the address, and every x86-64 CPU has SSE.
        unsafe { _mm_prefetch::<_MM_HINT_T0>(address.cast()) };
    }
    // The intrinsic for this instruction is not stable.
    #[cfg(all(target_arch = "aarch64", not(table_model)))]
    // SAFETY: A prefetch never faults, whatever the address, and changes no register or memory.
    unsafe {
        core::arch::asm!(
            "prfm pldl1keep, [{address}]",
            address = in(reg) address,
            options(nostack, readonly, preserves_flags),
        );
    }
    let _ = address;
}
