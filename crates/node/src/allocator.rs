//! The global allocator: mimalloc, or the system allocator under a low rlimit.
//!
//! mimalloc is faster, but maps a gigabyte that it may never touch, which counts against
//! `ulimit -v` and `ulimit -d`. Under a low limit, the system allocator leaves more memory for
//! counters.

#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::LazyLock;

use libmimalloc_sys as mi;
use rustix::process::{Resource, getrlimit};

/// The lowest rlimit on data or address space under which mimalloc is used.
const LIMIT_BYTES_MIN: u64 = 16 << 30;

/// The address space to allow for what mimalloc maps but does not use.
const MIMALLOC_WASTE_BYTES: u64 = 2 << 30;

/// The address space that glibc reserves for each arena.
const ARENA_BYTES: u64 = 64 << 20;

/// Decided on the first allocation, so the initializer must not allocate.
static USES_MIMALLOC: LazyLock<bool> =
    LazyLock::new(|| lowest_rlimit().is_none_or(|bytes| bytes >= LIMIT_BYTES_MIN));

/// An allocator that forwards to mimalloc or to the system allocator, depending on the rlimits.
pub struct Allocator;

/// The alignment that mimalloc guarantees for every block. Its aligned functions are slower.
const DEFAULT_ALIGN: usize = 8;

// SAFETY: Both allocators meet the contract of `GlobalAlloc`. `USES_MIMALLOC` never changes, so a
// block is always resized and freed by the allocator that returned it.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: The caller guarantees a non-zero size, and a layout's alignment is a power of
        // two.
        unsafe {
            match (*USES_MIMALLOC, layout.align()) {
                (false, _) => System.alloc(layout),
                (true, ..=DEFAULT_ALIGN) => mi::mi_malloc(layout.size()).cast(),
                (true, align) => mi::mi_malloc_aligned(layout.size(), align).cast(),
            }
        }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: As in `alloc`.
        unsafe {
            match (*USES_MIMALLOC, layout.align()) {
                (false, _) => System.alloc_zeroed(layout),
                (true, ..=DEFAULT_ALIGN) => mi::mi_zalloc(layout.size()).cast(),
                (true, align) => mi::mi_zalloc_aligned(layout.size(), align).cast(),
            }
        }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        // SAFETY: The caller guarantees that `block` came from this allocator with `layout`, and
        // that `bytes` is a valid size.
        unsafe {
            match (*USES_MIMALLOC, layout.align()) {
                (false, _) => System.realloc(block, layout, bytes),
                (true, ..=DEFAULT_ALIGN) => mi::mi_realloc(block.cast(), bytes).cast(),
                (true, align) => mi::mi_realloc_aligned(block.cast(), bytes, align).cast(),
            }
        }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: The caller guarantees that `block` came from this allocator with `layout`.
        unsafe {
            if *USES_MIMALLOC { mi::mi_free(block.cast()) } else { System.dealloc(block, layout) }
        }
    }
}

fn lowest_rlimit() -> Option<u64> {
    [Resource::As, Resource::Data].into_iter().filter_map(|kind| getrlimit(kind).current).min()
}

/// Returns how many arenas glibc may add under the rlimit: one per GiB.
fn extra_arenas() -> u64 {
    lowest_rlimit().unwrap_or(LIMIT_BYTES_MIN) >> 30
}

/// Returns the address space that the active allocator may map without using it.
pub(super) fn wasted_bytes() -> u64 {
    if *USES_MIMALLOC { MIMALLOC_WASTE_BYTES } else { extra_arenas() * ARENA_BYTES }
}

/// Tunes glibc's allocator, if a low rlimit has selected it. Must be called before a second thread
/// starts.
///
/// glibc gives threads their own arenas. Each arena reserves 64 MiB, and cannot reuse memory that
/// was freed in another.
pub(super) fn tune_for_rlimit() {
    #[cfg(target_env = "gnu")]
    if !*USES_MIMALLOC {
        use std::ffi::c_int;
        // SAFETY: The signature matches glibc's, and `mallopt` validates its arguments.
        unsafe extern "C" {
            safe fn mallopt(setting: c_int, value: c_int) -> c_int;
        }
        const M_TRIM_THRESHOLD: c_int = -1;
        const M_MMAP_THRESHOLD: c_int = -3;
        const M_ARENA_MAX: c_int = -8;

        mallopt(M_ARENA_MAX, 1 + extra_arenas() as c_int);
        // By default, both thresholds grow with the largest freed block, so that freed memory is
        // not returned.
        mallopt(M_MMAP_THRESHOLD, 1 << 20);
        mallopt(M_TRIM_THRESHOLD, 2 << 20);
    }
}

/// Returns pages that have been free for a second to the operating system, whichever thread freed
/// them.
///
/// mimalloc does this itself only while threads allocate, so an idle node would otherwise stay at
/// its peak memory.
pub(super) fn release_idle_pages() {
    if *USES_MIMALLOC {
        // SAFETY: `mi_collect` has no preconditions, and may be called from any thread.
        unsafe { mi::mi_collect(false) }
    }
}

/// Returns as much free memory as possible to the operating system.
pub(super) fn release_free_memory() {
    if *USES_MIMALLOC {
        // SAFETY: As in `release_idle_pages`.
        unsafe { mi::mi_collect(true) }
    }
    #[cfg(target_env = "gnu")]
    if !*USES_MIMALLOC {
        // SAFETY: The signature matches `malloc.h`, and `malloc_trim` has no preconditions.
        unsafe extern "C" {
            safe fn malloc_trim(pad: usize) -> std::ffi::c_int;
        }
        malloc_trim(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_are_aligned_and_zeroed_and_keep_their_bytes_when_they_grow() {
        for align in [1, 8, 16, 64, 4096] {
            for size in [1, 7, 8, 24, 100, 70_000] {
                let layout = |size| Layout::from_size_align(size, align).unwrap();
                // Safety: no size is zero, and each block is used within its size and freed once.
                unsafe {
                    let used = Allocator.alloc(layout(size));
                    used.write_bytes(7, size);
                    let grown = Allocator.realloc(used, layout(size), 3 * size);
                    let zeroed = Allocator.alloc_zeroed(layout(size));
                    assert_eq!([used, grown, zeroed].map(|block| block.addr() % align), [0; 3]);
                    assert_eq!(std::slice::from_raw_parts(grown, size), vec![7; size]);
                    assert_eq!(std::slice::from_raw_parts(zeroed, size), vec![0; size]);
                    Allocator.dealloc(grown, layout(3 * size));
                    Allocator.dealloc(zeroed, layout(size));
                }
            }
        }
    }
}
