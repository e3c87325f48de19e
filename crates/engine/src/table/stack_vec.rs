//! A fixed-capacity vector that neither allocates nor initializes its unused elements.

use core::mem::MaybeUninit;

pub(super) struct StackVec<T: Copy, const N: usize> {
    items: [MaybeUninit<T>; N],
    len: usize,
}

impl<T: Copy, const N: usize> StackVec<T, N> {
    #[inline]
    pub(super) const fn new() -> Self {
        Self { items: [const { MaybeUninit::uninit() }; N], len: 0 }
    }

    /// Appends `item`, or returns `None` if the vector is full.
    #[inline]
    pub(super) fn push(&mut self, item: T) -> Option<()> {
        self.items.get_mut(self.len)?.write(item);
        self.len += 1;
        Some(())
    }

    #[inline]
    pub(super) fn as_slice(&self) -> &[T] {
        // SAFETY: `push` has initialized the first `len` items, and `MaybeUninit<T>` has the layout
        // of `T`.
        unsafe { core::slice::from_raw_parts(self.items.as_ptr().cast(), self.len) }
    }
}
