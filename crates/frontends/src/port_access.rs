//! Who may connect to a port, and which rights it offers.

use std::sync::Arc;

use tollkeeper_engine::time::UtcTime;
use tollkeeper_platform::tls::Tls;
use tollkeeper_policy::{ANONYMOUS, Permissions, Principals};

use super::access::Access;
use super::endpoints::Peer;
use super::file_descriptors::FileDescriptors;

/// Who may connect to a listener, and what for.
pub struct PortAccess {
    /// The certificates for TLS. `None`: the listener does not speak it.
    pub(super) tls: Option<Arc<Tls>>,
    /// Whether clients may connect without TLS, and without a certificate or a token, because only
    /// trusted ones can reach the address.
    pub is_trusted: bool,
    /// The file descriptors that its connections may have.
    pub file_descriptors: FileDescriptors,
    /// Principals of this listener only, from the files that its settings name.
    pub(super) local_principals: Principals,
    pub(super) anonymous: Arc<Access>,
    pub(super) no_access: Arc<Access>,
}

impl PortAccess {
    /// `rights` are those of clients without a token, while there are no principals.
    pub fn new(
        tls: Option<Arc<Tls>>,
        is_trusted: bool,
        permissions: Permissions,
        local_principals: Principals,
    ) -> Self {
        let anonymous = match permissions {
            Permissions::NONE => Arc::default(),
            permissions => Arc::new(Access::anonymous(permissions)),
        };
        let file_descriptors = FileDescriptors::default();
        Self {
            tls,
            is_trusted,
            file_descriptors,
            local_principals,
            anonymous,
            no_access: Arc::default(),
        }
    }

    /// The files with certificates, and when the first certificate in each expires.
    pub fn certificate_expirations(&self) -> Vec<(&'static str, UtcTime)> {
        let files = self.tls.iter().flat_map(|tls| tls.expirations());
        files.map(|(file, at)| (file, UtcTime::from_nanos(at.as_nanos() as u64))).collect()
    }

    /// What a client may do that has shown nothing of a principal, and need not.
    ///
    /// `anonymous` gets no more than the port offers to everybody: an admin port with a token, or a
    /// Redis port with a password, keeps asking for it.
    pub(super) fn anonymous_access(&self, principals: &Principals) -> Arc<Access> {
        let offered = self.anonymous.permissions();
        match principals.find_by_name(ANONYMOUS) {
            Some(anonymous) if offered != Permissions::NONE => {
                Arc::new(Access::for_principal(anonymous).limited_to(offered))
            }
            _ if principals.is_empty() => Arc::clone(&self.anonymous),
            _ => Arc::clone(&self.no_access),
        }
    }

    /// Whether this client needs neither TLS, nor a certificate or a token.
    pub(super) fn trusts(&self, peer: Peer) -> bool {
        self.is_trusted || peer == Peer::UnixSocket
    }

    /// Whether any token would be right.
    pub(super) fn accepts_tokens(&self, principals: &Principals) -> bool {
        self.local_principals.have_tokens() || principals.have_tokens()
    }
}
