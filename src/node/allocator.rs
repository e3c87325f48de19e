//! The program's allocator: mimalloc, because it is quicker than the system's. But it maps a gigabyte
//! that it may never touch, and that counts against `ulimit -v` and `ulimit -d`. So under a low limit
//! the program uses the system's allocator, and the room stays for counters.

#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::LazyLock;

use mimalloc::MiMalloc;
use rustix::process::{Resource, getrlimit};

/// A lower limit of address space or of data has no room for mimalloc.
const LIMIT_BYTES_MIN: u64 = 16 << 30;

/// It is decided at the first allocation and never changes. Deciding allocates nothing.
static USES_MIMALLOC: LazyLock<bool> = LazyLock::new(|| {
    let limits = [Resource::As, Resource::Data].map(|resource| getrlimit(resource).current);
    limits.into_iter().flatten().all(|bytes| bytes >= LIMIT_BYTES_MIN)
});

/// The allocator for the program.
pub struct Allocator;

macro_rules! forward {
    ($method:ident($($argument:ident: $type:ty),*) $(-> $result:ty)?) => {
        #[inline(always)]
        unsafe fn $method(&self, $($argument: $type),*) $(-> $result)? {
            // Safety: the caller keeps the same contract, and all calls go to the same allocator.
            unsafe {
                if *USES_MIMALLOC { MiMalloc.$method($($argument),*) } else { System.$method($($argument),*) }
            }
        }
    };
}

// Safety: both allocators keep the contract, and a process uses only one of them.
unsafe impl GlobalAlloc for Allocator {
    forward!(alloc(layout: Layout) -> *mut u8);
    forward!(alloc_zeroed(layout: Layout) -> *mut u8);
    forward!(realloc(block: *mut u8, layout: Layout, bytes: usize) -> *mut u8);
    forward!(dealloc(block: *mut u8, layout: Layout));
}

/// Gives back the pages that have been free for a second, whichever thread has freed them. mimalloc does
/// so by itself only while threads allocate, so an idle node would keep all that a burst has needed.
pub(super) fn give_back() {
    if *USES_MIMALLOC {
        // Safety: it has no conditions. Any thread may call it, even if mimalloc is not the allocator.
        unsafe { libmimalloc_sys::mi_collect(false) }
    }
}
