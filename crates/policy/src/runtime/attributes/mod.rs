//! A request and its attributes: where their values come from, how they are normalized, and which
//! account they identify.

pub(crate) mod request;

pub(crate) mod resolved;

pub(crate) mod extract;

pub(crate) mod declared;

pub(crate) mod address;

pub(crate) mod identities;
