//! A request's attributes: how they are extracted, normalized and mapped to accounts.

pub(crate) mod request;

pub(crate) mod resolved;

pub(crate) mod extract;

pub(crate) mod declared;

pub(crate) mod address;

pub(crate) mod identities;
