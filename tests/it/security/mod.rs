//! Tests authentication, permissions and TLS.

mod api_scopes;
mod peer_tls;
mod principals;
pub(crate) mod tls;
mod unauthenticated;
