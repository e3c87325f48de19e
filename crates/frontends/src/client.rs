//! Who the client of a connection is, and so which [`Access`] it has.
//!
//! | a client that shows | may do |
//! | --- | --- |
//! | a token | what the principal with this token may |
//! | a certificate of our CA with a principal's name | what this principal may |
//! | nothing, or another certificate of our CA | what the principal `anonymous` may |
//! | nothing, at a port that needs certificates | nothing but ask for the node's health |
//!
//! While there are no principals, `anonymous` may do everything that its port offers.
//!
//! A connection looks its rights up once, and again when the principals or its token change. So a
//! principal that was removed has no rights from the next request on. Other requests only test
//! bits, and the name of their API.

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

/// Tells a client that its token is wrong.
pub(super) const INVALID_TOKEN: &str = "no principal has this token";

/// How long a stranger may stay connected. It is enough for a health probe, or to show a token.
const UNAUTHENTICATED_TIME_MAX: Duration = Duration::from_secs(10);

/// The client of a connection.
pub struct Client {
    /// Its address, or that of a proxy in between.
    pub(super) address: Peer,
    port_access: Arc<PortAccess>,
    /// The certificate of our CA that it has shown.
    certificate: Option<CertificateDer<'static>>,
    token: Option<TokenHash>,
    /// The last valid token for which `identify` has returned. Requests with it skip the pause.
    verified_token: Option<TokenHash>,
    /// Dropping it frees the client's slot among its worker's strangers. `None`: it has none.
    pub(super) unauthenticated_slot: Option<oneshot::Sender<()>>,
    /// Reports that it gets no decision.
    pub(super) reporter: UnservedReporter,
    access: Arc<Access>,
    /// The principals in which `access` was looked up. `None`: it must be looked up again.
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

    /// A client of a port where everybody has these rights, for tests without a socket.
    pub fn trusted(permissions: Permissions) -> Self {
        let port_access = PortAccess::new(None, true, permissions, Principals::default());
        Self::new(Arc::new(port_access), Peer::Tcp([127, 0, 0, 1].into()), None)
    }

    /// A number for the client's address. All addresses in a /64 network of IPv6 have the same one,
    /// because one machine can use all of them.
    pub(super) fn address_key(&self) -> u64 {
        client_key(self.address.ip())
    }

    /// The most connections for which its port has file descriptors.
    pub(super) fn file_descriptors_max(&self) -> u64 {
        self.port_access.file_descriptors.max()
    }

    /// Who makes the client's changes, for the audit log. As of the last [`Client::access`].
    pub(super) fn author(&self) -> Author {
        Author { principal: Arc::clone(&self.access.name), address: self.address.ip() }
    }

    /// Whether the client is a *stranger*: it has shown neither a certificate nor a token, at a
    /// port that needs one.
    pub(super) fn is_unauthenticated(&self) -> bool {
        !self.port_access.trusts(self.address) && self.certificate.is_none() && self.token.is_none()
    }

    /// Whether its connection may go to another worker. A stranger stays where it has its slot.
    pub(super) fn can_migrate(&self) -> bool {
        self.unauthenticated_slot.is_none()
    }

    /// What the client may do now.
    #[inline]
    pub(super) fn access(&mut self, principals: &Arc<Principals>) -> &Arc<Access> {
        let is_same = |found_by: &Arc<Principals>| Arc::ptr_eq(found_by, principals);
        if !self.cached_principals.as_ref().is_some_and(is_same) {
            self.refresh_access(principals);
        }
        &self.access
    }

    /// What the client could do at the last [`Client::access`].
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
                let is_for = name_matcher(presented);
                principals.iter().find(|principal| is_for(&principal.name))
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

    /// Whether a valid token exists for this port.
    pub(super) fn port_has_tokens(&self, principals: &Principals) -> bool {
        self.port_access.accepts_tokens(principals)
    }

    /// Takes the token that the client shows. If it is wrong, this returns false and the client
    /// keeps its identity. While the server has no tokens, it ignores the token and returns true.
    /// So operators can give clients their tokens before the server knows them.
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

        let is_right = self.access(principals).is_known();
        if is_right {
            self.unauthenticated_slot = None;
        } else {
            self.token = before;
            self.cached_principals = None;
        }
        is_right
    }

    /// Forgets the token that the client has shown.
    pub(super) fn clear_token(&mut self) {
        if self.token.take().is_some() {
            self.cached_principals = None;
        }
    }
}

/// Finds out what the client may do with a request that shows this token. Each request of a
/// connection may show another. `pause` says how long an answer must wait. `None`: the token is
/// wrong.
pub(super) async fn authenticate(
    client: &RefCell<Client>,
    token: Option<&[u8]>,
    principals: &Arc<Principals>,
    pause: impl FnOnce(IpAddr, TokenValidity) -> Duration,
) -> Option<Arc<Access>> {
    let (address, is_right, token, access) = {
        let client = &mut *client.borrow_mut();
        let is_right = match token {
            Some(token) => client.authenticate_token(token, principals),
            None => {
                client.clear_token();
                true
            }
        };

        let access = Arc::clone(client.access(principals));
        if is_right && (client.token.is_none() || client.token == client.verified_token) {
            return Some(access);
        }
        (client.address.ip(), is_right, client.token, access)
    };

    let validity = if is_right { TokenValidity::Valid } else { TokenValidity::Invalid };
    let pause = pause(address, validity);
    if !pause.is_zero() {
        sleep(pause).await;
    }

    if !is_right {
        return None;
    }
    client.borrow_mut().verified_token = token;
    Some(access)
}

/// Completes when a connection has lived for `lifetime`, or earlier if its client is a stranger.
pub(super) async fn lifetime_elapsed(client: &RefCell<Client>, lifetime: Duration) {
    let first = lifetime.min(UNAUTHENTICATED_TIME_MAX);
    sleep(first).await;
    if !client.borrow().is_unauthenticated() {
        sleep(lifetime - first).await;
    }
}

/// The token in a header `Authorization`.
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

    /// While somebody at an address guesses tokens, the first answer to each token is delayed. A
    /// second request with that token must wait too. Otherwise a client could ask twice, and read
    /// only the second answer.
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

    /// Once, strangers could hold all connections of a port for as long as its clients.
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
