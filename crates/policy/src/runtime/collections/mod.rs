//! Data structures and helpers that know nothing about policies.

pub(crate) mod bit_set;

pub(crate) mod bytes;

pub(crate) mod trie;

pub(super) mod deref_to_slice;
