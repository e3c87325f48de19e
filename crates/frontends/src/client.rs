//! Authentication: maps the credentials of a connection to its [`Access`].
//!
//! | The client presents | It gets the permissions of |
//! | --- | --- |
//! | a token | the principal with that token |
//! | a certificate from our CA with a principal's name | that principal |
//! | nothing, or another certificate from our CA | the principal `anonymous` |
//! | nothing, on a port that requires certificates | nobody; only health checks work |
//!
//! While no principals are defined, `anonymous` has all permissions that the port offers.
//!
//! The access is cached per connection until the principals or the token change. A removed
//! principal therefore loses its permissions at the next request, and other requests need no
//! lookup.

use std::cell::RefCell;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::sleep;
use tollkeeper_platform::tls::{CertificateDer, name_matcher, sha256};
use tollkeeper_policy::{Permissions, Principals, TokenHash};
use tollkeeper_service::{Author, TokenValidity, client_key};

use super::access::Access;
use super::endpoints::Peer;
use super::port_access::PortAccess;
use super::reporter::UnservedReporter;

pub(super) const INVALID_TOKEN: &str = "no principal has this token";

/// How long an unauthenticated connection may stay open. This is enough for a health probe, or to
/// present a token.
const UNAUTHENTICATED_TIME_MAX: Duration = Duration::from_secs(10);

/// The address and credentials of one connection.
pub struct Client {
    /// The client, or a proxy in front of it.
    pub(super) address: Peer,
    port_access: Arc<PortAccess>,
    /// Already verified against our CA.
    certificate: Option<CertificateDer<'static>>,
    token: Option<TokenHash>,
    /// The last valid token that has passed the authentication delay.
    verified_token: Option<TokenHash>,
    /// Dropping the sender frees the connection's slot among the unauthenticated connections.
    pub(super) unauthenticated_slot: Option<oneshot::Sender<()>>,
    pub(super) reporter: UnservedReporter,
    access: Arc<Access>,
    /// The principals that `access` was derived from. `None` if `access` is stale.
    cached_principals: Option<Arc<Principals>>,
}

impl Client {
    pub(super) fn new(
        port_access: Arc<PortAccess>,
        address: Peer,
        certificate: Option<CertificateDer<'static>>,
    ) -> Self {
        let access = Arc::clone(&port_access.no_access);
        Self {
            address,
            port_access,
            certificate,
            token: None,
            verified_token: None,
            unauthenticated_slot: None,
            reporter: UnservedReporter::default(),
            access,
            cached_principals: None,
        }
    }

    /// Creates a loopback client with `permissions`, for tests without a socket.
    pub fn trusted(permissions: Permissions) -> Self {
        let port_access = PortAccess::new(None, true, permissions, Principals::default());
        Self::new(Arc::new(port_access), Peer::Tcp([127, 0, 0, 1].into()), None)
    }

    /// Returns a key for the client's IPv4 address or IPv6 /64 network. One machine can use a whole
    /// /64.
    pub(super) fn address_key(&self) -> u64 {
        client_key(self.address.ip())
    }

    /// Returns how many connections the port has file descriptors for.
    pub(super) fn file_descriptors_max(&self) -> u64 {
        self.port_access.file_descriptors.max()
    }

    /// Returns the identity for the audit log, as of the last call to `access`.
    pub(super) fn author(&self) -> Author {
        Author { principal: Arc::clone(&self.access.name), address: self.address.ip() }
    }

    /// Returns whether the client has presented neither a certificate nor a token, on a port that
    /// requires one. Clients of a Unix socket need neither.
    pub(super) fn is_unauthenticated(&self) -> bool {
        !self.port_access.trusts(self.address) && self.certificate.is_none() && self.token.is_none()
    }

    /// Returns false while the connection holds a slot, which belongs to its worker thread.
    pub(super) fn can_migrate(&self) -> bool {
        self.unauthenticated_slot.is_none()
    }

    /// Returns the client's access, and looks it up again if the principals have changed.
    #[inline]
    pub(super) fn access(&mut self, principals: &Arc<Principals>) -> &Arc<Access> {
        let is_same = |cached: &Arc<Principals>| Arc::ptr_eq(cached, principals);
        if !self.cached_principals.as_ref().is_some_and(is_same) {
            self.refresh_access(principals);
        }
        &self.access
    }

    /// Returns the result of the last call to `access`.
    #[inline]
    pub(super) fn cached_access(&self) -> &Access {
        &self.access
    }

    #[cold]
    fn refresh_access(&mut self, principals: &Arc<Principals>) {
        let principal = match (&self.token, &self.certificate) {
            (Some(token), _) => principals
                .find_by_token(token)
                .or_else(|| self.port_access.local_principals.find_by_token(token)),
            (None, Some(presented)) => {
                let matches_name = name_matcher(presented);
                principals.iter().find(|principal| matches_name(&principal.name))
            }
            (None, None) => None,
        };

        let may_be_anonymous = self.token.is_none() && !self.is_unauthenticated();
        self.access = match principal {
            Some(principal) => Arc::new(Access::for_principal(principal)),
            None if may_be_anonymous => self.port_access.anonymous_access(principals),
            None => Arc::clone(&self.port_access.no_access),
        };
        self.cached_principals = Some(Arc::clone(principals));
    }

    pub(super) fn port_has_tokens(&self, principals: &Principals) -> bool {
        self.port_access.accepts_tokens(principals)
    }

    /// Switches to `token`. If it is invalid, keeps the previous identity and returns false.
    ///
    /// A port without tokens ignores the token and returns true, so that operators can deploy
    /// tokens to clients first.
    pub(super) fn authenticate_token(
        &mut self,
        token: &[u8],
        principals: &Arc<Principals>,
    ) -> bool {
        if !self.port_access.accepts_tokens(principals) {
            self.clear_token();
            return true;
        }

        let before = self.token.replace(sha256(token));
        if before != self.token {
            self.cached_principals = None;
        }

        let is_valid = self.access(principals).is_known();
        if is_valid {
            self.unauthenticated_slot = None;
        } else {
            self.token = before;
            self.cached_principals = None;
        }
        is_valid
    }

    pub(super) fn clear_token(&mut self) {
        if self.token.take().is_some() {
            self.cached_principals = None;
        }
    }
}

/// Authenticates one request, for protocols that send a token with each. Returns `None` if the
/// token is invalid.
///
/// A new or invalid token first waits for the duration that `pause` returns, to slow down guessing.
pub(super) async fn authenticate(
    client: &RefCell<Client>,
    token: Option<&[u8]>,
    principals: &Arc<Principals>,
    pause: impl FnOnce(IpAddr, TokenValidity) -> Duration,
) -> Option<Arc<Access>> {
    let (address, is_valid, token, access) = {
        let client = &mut *client.borrow_mut();
        let is_valid = match token {
            Some(token) => client.authenticate_token(token, principals),
            None => {
                client.clear_token();
                true
            }
        };

        let access = Arc::clone(client.access(principals));
        if is_valid && (client.token.is_none() || client.token == client.verified_token) {
            return Some(access);
        }
        (client.address.ip(), is_valid, client.token, access)
    };

    let validity = if is_valid { TokenValidity::Valid } else { TokenValidity::Invalid };
    let pause = pause(address, validity);
    if !pause.is_zero() {
        sleep(pause).await;
    }

    if !is_valid {
        return None;
    }
    client.borrow_mut().verified_token = token;
    Some(access)
}

/// Completes after `lifetime`, or earlier if the client has not authenticated in time.
pub(super) async fn lifetime_elapsed(client: &RefCell<Client>, lifetime: Duration) {
    let first = lifetime.min(UNAUTHENTICATED_TIME_MAX);
    sleep(first).await;
    if !client.borrow().is_unauthenticated() {
        sleep(lifetime - first).await;
    }
}

/// Extracts the token from the value of an `Authorization` header.
pub(super) fn bearer_token(authorization: &[u8]) -> Option<&[u8]> {
    let (scheme, token) = authorization.split_at_checked(b"Bearer ".len())?;
    scheme.eq_ignore_ascii_case(b"Bearer ").then_some(token.trim_ascii())
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use tokio::time::timeout;
    use tollkeeper_policy::Principal;

    use super::*;

    /// A client at a port that the network can reach, and the principals `a` and `b` with tokens of
    /// the same names.
    fn unauthenticated_client() -> (RefCell<Client>, Arc<Principals>) {
        let principal = |name: &str| Principal {
            name: name.into(),
            token: Some(sha256(name.as_bytes())),
            permissions: Permissions::CHECK,
            apis: Box::default(),
        };
        let port_access = PortAccess::new(None, false, Permissions::ALL, Principals::default());
        let client = Client::new(Arc::new(port_access), Peer::Tcp([10, 0, 0, 1].into()), None);
        (RefCell::new(client), Arc::new([principal("a"), principal("b")].into_iter().collect()))
    }

    /// While an address is guessing tokens, the first response to each token is delayed. A
    /// concurrent request with the same token must wait too, or a client could send two and read
    /// only the second response.
    #[tokio::test(start_paused = true)]
    async fn a_token_waits_until_it_was_answered_once() {
        const PAUSE: Duration = Duration::from_secs(2);
        let (client, principals) = unauthenticated_client();
        let send = async |token: Option<&[u8]>| {
            let mut found = pin!(authenticate(&client, token, &principals, |_, _| PAUSE));
            let early = timeout(PAUSE / 2, &mut found).await;
            let waits = early.is_err();
            let found = if let Ok(found) = early { found } else { found.await };
            (found.map(|access| access.name.to_string()), waits)
        };
        let is = |name: &str| Some(name.to_owned());
        let both = tokio::join!(send(Some(b"a")), send(Some(b"a")));
        assert_eq!(both, ((is("a"), true), (is("a"), true)));
        assert_eq!(send(Some(b"a")).await, (is("a"), false));
        assert_eq!(send(Some(b"x")).await, (None, true));
        assert_eq!(send(Some(b"a")).await, (is("a"), false));
        assert_eq!(send(Some(b"b")).await, (is("b"), true));
        assert_eq!(send(None).await, (is(""), false));
    }

    /// Regression: unauthenticated clients could occupy all of a port's connections for the full
    /// connection lifetime.
    #[tokio::test(start_paused = true)]
    async fn an_unauthenticated_client_is_disconnected_after_ten_seconds() {
        let (client, principals) = unauthenticated_client();
        let is_over = async |seconds| {
            let over = lifetime_elapsed(&client, Duration::from_secs(1800));
            timeout(Duration::from_secs(seconds), over).await.is_ok()
        };
        assert!(!client.borrow_mut().authenticate_token(b"x", &principals));
        assert!(!is_over(9).await && is_over(11).await);
        assert!(client.borrow_mut().authenticate_token(b"a", &principals));
        assert!(!is_over(1799).await && is_over(1801).await);
    }
}
