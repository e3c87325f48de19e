//! A port's access control settings: TLS, trust, and the permissions of anonymous clients.

use std::sync::Arc;

use tollkeeper_engine::time::UtcTime;
use tollkeeper_platform::tls::Tls;
use tollkeeper_policy::{ANONYMOUS, Permissions, Principals};

use super::access::Access;
use super::endpoints::Peer;
use super::file_descriptors::FileDescriptors;

/// The access control settings that all connections of a port share.
pub struct PortAccess {
    pub(super) tls: Option<Arc<Tls>>,
    /// Whether clients may connect without TLS or credentials, because only trusted clients can
    /// reach the address.
    pub is_trusted: bool,
    pub file_descriptors: FileDescriptors,
    /// Principals of this port only, loaded from the files that its settings name.
    pub(super) local_principals: Principals,
    /// The access of anonymous clients while no principals are defined.
    pub(super) anonymous: Arc<Access>,
    pub(super) no_access: Arc<Access>,
}

impl PortAccess {
    /// Creates the settings. `permissions` is what a client without a token gets while no
    /// principals are defined.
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

    /// Returns each certificate file's name, and when its first certificate expires.
    pub fn certificate_expirations(&self) -> Vec<(&'static str, UtcTime)> {
        let files = self.tls.iter().flat_map(|tls| tls.expirations());
        files.map(|(file, at)| (file, UtcTime::from_nanos(at.as_nanos() as u64))).collect()
    }

    /// Returns the access of a client that matches no principal and is not required to.
    ///
    /// The `anonymous` principal never gets more than the port offers to everyone. An admin port
    /// with a token, or a Redis port with a password, therefore still requires it.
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

    /// Returns whether `peer` needs neither TLS nor credentials.
    pub(super) fn trusts(&self, peer: Peer) -> bool {
        self.is_trusted || peer == Peer::UnixSocket
    }

    /// Returns whether any local or replicated principal has a token.
    pub(super) fn accepts_tokens(&self, principals: &Principals) -> bool {
        self.local_principals.have_tokens() || principals.have_tokens()
    }
}
