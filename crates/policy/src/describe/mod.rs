//! Describes policies for people. Each API becomes a [`Page`](page::Page). `show` prints pages, and
//! `diff` compares those of two policies. `example_requests` makes up requests to try.

pub(crate) mod entry;
mod header_entry;
mod limit_entry;
mod page;

pub(crate) mod diff;
pub(crate) mod example_requests;
mod show;
