//! Releases a session's tied permits however its connection ends.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use tollkeeper_service::Service;

use crate::Client;

use super::session::Session;

/// A session that releases its tied permits when dropped.
pub(super) struct SessionGuard {
    session: Session,
    service: Arc<Service>,
}

impl SessionGuard {
    pub(super) fn new(client: Client, service: Arc<Service>) -> Self {
        Self { session: Session::new(client), service }
    }

    pub(super) fn release_permits(&mut self) {
        if self.session.has_tied_permits() {
            self.session.end(&self.service, &mut self.service.clock().local().decision_clock());
        }
    }
}

impl Drop for SessionGuard {
    fn drop(&mut self) {
        self.release_permits();
    }
}

impl Deref for SessionGuard {
    type Target = Session;

    fn deref(&self) -> &Session {
        &self.session
    }
}

impl DerefMut for SessionGuard {
    fn deref_mut(&mut self) -> &mut Session {
        &mut self.session
    }
}
