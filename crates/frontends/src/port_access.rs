//! Who may connect to a port, and which rights it offers.

use std::sync::Arc;

use tollkeeper_engine::time::UtcTime;
use tollkeeper_platform::tls::Tls;
use tollkeeper_policy::{ANONYMOUS, Principals, Rights};

use super::access::Access;
use super::endpoints::Peer;
use super::file_descriptors::FileDescriptors;

/// Who may connect to a listener, and what for.
pub struct PortAccess {
    /// The certificates for TLS. `None`: the listener does not speak it.
    pub(super) tls: Option<Arc<Tls>>,
    /// Whether clients may connect without TLS, and without a certificate or a token, because only
    /// trusted ones can reach the address.
    pub is_open: bool,
    /// The file descriptors that its connections may have.
    pub file_descriptors: FileDescriptors,
    /// Principals of this listener only, from the files that its settings name.
    pub(super) own: Principals,
    pub(super) everybody: Arc<Access>,
    pub(super) nobody: Arc<Access>,
}

impl PortAccess {
    /// `rights` are those of clients without a token, while there are no principals.
    pub fn new(tls: Option<Arc<Tls>>, is_open: bool, rights: Rights, own: Principals) -> Self {
        let everybody = match rights {
            Rights::NONE => Arc::default(),
            rights => Arc::new(Access::of_everybody(rights)),
        };
        let file_descriptors = FileDescriptors::default();
        Self { tls, is_open, file_descriptors, own, everybody, nobody: Arc::default() }
    }

    /// The files with certificates, and when the first certificate in each expires.
    pub fn certificates(&self) -> Vec<(&'static str, UtcTime)> {
        let files = self.tls.iter().flat_map(|tls| tls.expirations());
        files.map(|(file, at)| (file, UtcTime::from_nanos(at.as_nanos() as u64))).collect()
    }

    /// What a client may do that has shown nothing of a principal, and need not.
    ///
    /// `anonymous` gets no more than the port offers to everybody: an admin port with a token, or a
    /// Redis port with a password, keeps asking for it.
    pub(super) fn anonymous_access(&self, principals: &Principals) -> Arc<Access> {
        let offered = self.everybody.rights();
        match principals.named(ANONYMOUS) {
            Some(anonymous) if offered != Rights::NONE => {
                Arc::new(Access::of(anonymous).limited_to(offered))
            }
            _ if principals.is_empty() => Arc::clone(&self.everybody),
            _ => Arc::clone(&self.nobody),
        }
    }

    /// Whether this client needs neither TLS, nor a certificate or a token.
    pub(super) fn is_open_to(&self, peer: Peer) -> bool {
        self.is_open || peer == Peer::UnixSocket
    }

    /// Whether any token would be right.
    pub(super) fn takes_tokens(&self, principals: &Principals) -> bool {
        self.own.have_tokens() || principals.have_tokens()
    }
}
