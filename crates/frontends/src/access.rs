//! What a client may do. All frontends use this file, so a principal has the same rights
//! everywhere.

use std::sync::Arc;

use tollkeeper_engine::permit::PermitId;
use tollkeeper_engine::reservation::Step;
use tollkeeper_engine::time::Nanos;
use tollkeeper_policy::{ANONYMOUS, Handle, Permissions, Principal};
use tollkeeper_service::Requests;

/// The name of clients without a token, while there are no principals.
const DEFAULT_PRINCIPAL: &str = "default";

/// What a client may do.
#[derive(Debug, Default)]
pub struct Access {
    /// Name of the principal. Empty: the client is unknown, and may do nothing.
    pub name: Arc<str>,
    permissions: Permissions,
    /// The only APIs that it may use. Empty: all.
    apis: Arc<[Box<str>]>,
}

/// Why a client may not do what it asks for.
#[derive(Debug, thiserror::Error)]
pub enum AccessError {
    #[error("the client must show a certificate or a token: see `tollkeeper principal`")]
    UnknownClient,
    #[error("this needs the right `{required}`, which `{principal}` lacks")]
    MissingPermission { principal: Box<str>, required: Permissions },
    #[error("`{principal}` may not use the API `{api}`")]
    ApiNotAllowed { principal: Box<str>, api: Box<str> },
}

impl Access {
    /// The access of everybody, while there are no principals.
    pub(super) fn anonymous(permissions: Permissions) -> Self {
        Self { name: DEFAULT_PRINCIPAL.into(), permissions, apis: Arc::default() }
    }

    pub(super) fn for_principal(principal: &Principal) -> Self {
        let Principal { name, permissions, apis, .. } = principal.clone();
        Self { name: name.into(), permissions, apis: apis.into() }
    }

    /// The same access with no other rights than those `offered`.
    pub(super) fn limited_to(self, offered: Permissions) -> Self {
        Self {
            permissions: self.permissions.difference(Permissions::ALL.difference(offered)),
            ..self
        }
    }

    /// The client's rights. They do not say which APIs it may use.
    pub(super) fn permissions(&self) -> Permissions {
        self.permissions
    }

    /// Whether the client may do this.
    #[inline]
    pub fn has_permission(&self, needed: Permissions) -> bool {
        self.permissions.contains(needed)
    }

    /// A request id that this principal has chosen.
    pub(super) fn idempotency_key<'a>(
        &'a self,
        text: &'a [u8],
    ) -> tollkeeper_service::RawIdempotencyKey<'a> {
        tollkeeper_service::RawIdempotencyKey { principal: &self.name, text }
    }

    /// Whether the client may use every API.
    pub fn allows_all_apis(&self) -> bool {
        self.apis.is_empty()
    }

    /// Whether the client may use the API of a handle.
    #[inline]
    pub fn allows_api(&self, handle: &Handle) -> bool {
        self.apis.is_empty() || self.apis.iter().any(|api| **api == *handle.api())
    }

    /// Checks that the client may do this with the API of a handle.
    pub fn check(&self, needed: Permissions, handle: &Handle) -> Result<(), AccessError> {
        if !self.has_permission(needed) {
            return Err(self.permission_error(needed));
        }
        if !self.allows_api(handle) {
            return Err(self.api_error(handle));
        }
        Ok(())
    }

    /// [`Requests::update_reservation`], within the client's APIs.
    pub(super) fn update_reservation(&self, requests: &mut Requests, step: Step) -> usize {
        self.with_api_restrictions(requests, |requests| requests.update_reservation(step))
    }

    /// [`Requests::release`], within the client's APIs.
    pub(super) fn release(&self, requests: &mut Requests, permit: PermitId) -> usize {
        self.with_api_restrictions(requests, |requests| requests.release(permit))
    }

    /// [`Requests::renew`], within the client's APIs.
    pub(super) fn renew(
        &self,
        requests: &mut Requests,
        permit: PermitId,
        lease: Option<Nanos>,
    ) -> usize {
        self.with_api_restrictions(requests, |requests| requests.renew(permit, lease))
    }

    fn with_api_restrictions(
        &self,
        requests: &mut Requests,
        add: impl FnOnce(&mut Requests) -> usize,
    ) -> usize {
        let index = add(requests);
        if !self.allows_all_apis() {
            requests.restrict_last(&self.apis);
        }
        index
    }

    /// Whether the client has shown nothing that belongs to a principal.
    pub(super) fn is_anonymous(&self) -> bool {
        ["", DEFAULT_PRINCIPAL, ANONYMOUS].contains(&&*self.name)
    }

    /// Whether the server knows who the client is, or need not know.
    pub(super) fn is_known(&self) -> bool {
        !self.name.is_empty()
    }

    /// Says that the client needs a right that it lacks.
    pub(super) fn permission_error(&self, required: Permissions) -> AccessError {
        match &*self.name {
            "" => AccessError::UnknownClient,
            name => AccessError::MissingPermission { principal: name.into(), required },
        }
    }

    /// Says that the client may not use the API of a handle.
    pub(super) fn api_error(&self, handle: &Handle) -> AccessError {
        AccessError::ApiNotAllowed { principal: Box::from(&*self.name), api: handle.api().into() }
    }
}
