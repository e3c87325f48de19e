//! A short list on the stack. Unlike an array it costs nothing before items are added.

use core::mem::MaybeUninit;

/// At most `N` items, in order.
pub(super) struct StackVec<T: Copy, const N: usize> {
    items: [MaybeUninit<T>; N],
    len: usize,
}

impl<T: Copy, const N: usize> StackVec<T, N> {
    #[inline]
    pub(super) const fn new() -> Self {
        Self { items: [const { MaybeUninit::uninit() }; N], len: 0 }
    }

    /// Adds an item. `None`: there are `N` already.
    #[inline]
    pub(super) fn push(&mut self, item: T) -> Option<()> {
        self.items.get_mut(self.len)?.write(item);
        self.len += 1;
        Some(())
    }

    #[inline]
    pub(super) fn as_slice(&self) -> &[T] {
        // Safety: `push` has written the first `len` items, and `len` is at most `N`.
        unsafe { core::slice::from_raw_parts(self.items.as_ptr().cast(), self.len) }
    }
}
