//! The program's allocator: mimalloc, because it is quicker than the system's. But it maps a
//! gigabyte that it may never touch, and that counts against `ulimit -v` and `ulimit -d`. So under
//! a low limit the program uses the system's allocator, and the memory stays for counters.

#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::LazyLock;

use libmimalloc_sys as mi;
use rustix::process::{Resource, getrlimit};

/// A lower limit of address space or of data is too tight for mimalloc.
const LIMIT_BYTES_MIN: u64 = 16 << 30;

/// The address space that mimalloc may map and never use.
const MIMALLOC_WASTE_BYTES: u64 = 2 << 30;

/// The address space of one arena of glibc.
const ARENA_BYTES: u64 = 64 << 20;

/// It is decided at the first allocation and never changes. Deciding allocates nothing.
static USES_MIMALLOC: LazyLock<bool> = LazyLock::new(|| {
    let limits = [Resource::As, Resource::Data].map(|resource| getrlimit(resource).current);
    limits.into_iter().flatten().all(|bytes| bytes >= LIMIT_BYTES_MIN)
});

/// The allocator for the program.
pub struct Allocator;

/// mimalloc aligns every block to this. Asking it for an alignment takes longer.
const DEFAULT_ALIGN: usize = 8;

// Safety: both allocators keep the contract, and a process uses only one of them.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // Safety: the caller's conditions are those of the allocators.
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
        // Safety: as for `alloc`.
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
        // Safety: the block is from the same allocator, and has this layout.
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
        // Safety: as for `realloc`.
        unsafe {
            if *USES_MIMALLOC { mi::mi_free(block.cast()) } else { System.dealloc(block, layout) }
        }
    }
}

/// Keeps glibc's allocator within a low limit, and returns the address space that it may still
/// waste. Call it before the second thread starts.
///
/// glibc gives threads arenas of their own. Each reserves 64 MiB, and none uses what another has
/// freed.
pub(super) fn constrain_to_limit(limit: u64) -> u64 {
    // One more arena for each GiB of the limit.
    let more_arenas = limit.min(LIMIT_BYTES_MIN) >> 30;
    #[cfg(target_env = "gnu")]
    if !*USES_MIMALLOC {
        use std::ffi::c_int;
        // Safety: this is glibc's declaration, and the function checks its arguments.
        unsafe extern "C" {
            safe fn mallopt(setting: c_int, value: c_int) -> c_int;
        }
        const M_TRIM_THRESHOLD: c_int = -1;
        const M_MMAP_THRESHOLD: c_int = -3;
        const M_ARENA_MAX: c_int = -8;

        mallopt(M_ARENA_MAX, 1 + more_arenas as c_int);
        // By default both rise with the largest block that was freed, and that memory stays.
        mallopt(M_MMAP_THRESHOLD, 1 << 20);
        mallopt(M_TRIM_THRESHOLD, 2 << 20);
    }

    if *USES_MIMALLOC { MIMALLOC_WASTE_BYTES } else { more_arenas * ARENA_BYTES }
}

/// Gives back the pages that have been free for a second, whichever thread has freed them. mimalloc
/// does so by itself only while threads allocate, so an idle node would keep all that a burst has
/// needed.
pub(super) fn release_idle_pages() {
    if *USES_MIMALLOC {
        // Safety: it has no conditions. Any thread may call it.
        unsafe { mi::mi_collect(false) }
    }
}

/// Gives back all memory that is free, with either allocator.
pub(super) fn release_free_memory() {
    if *USES_MIMALLOC {
        // Safety: as in `give_back_idle_pages`.
        unsafe { mi::mi_collect(true) }
    }
    #[cfg(target_env = "gnu")]
    if !*USES_MIMALLOC {
        // Safety: this is its declaration in `malloc.h`, and it has no conditions.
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
