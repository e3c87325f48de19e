//! Gives freed memory back to the operating system. The program's allocator, mimalloc, does so by
//! itself only while threads allocate, so an idle node would keep all that a burst has needed.

#![allow(unsafe_code)]

/// Gives back the pages that have been free for a second, whichever thread has freed them.
pub(super) fn give_back() {
    // Safety: it has no conditions. Any thread may call it, even if mimalloc is not the allocator.
    unsafe { libmimalloc_sys::mi_collect(false) }
}
