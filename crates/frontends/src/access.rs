//! Authorization: the permissions of a client, and the APIs that the client may use. All frontends
//! share this module, so a principal has the same permissions on each.

use std::sync::Arc;

use tollkeeper_engine::permit::PermitId;
use tollkeeper_engine::reservation::Step;
use tollkeeper_engine::time::Nanos;
use tollkeeper_policy::{ANONYMOUS, Handle, Permissions, Principal};
use tollkeeper_service::Requests;

/// The name of a client without a token, while no principals are defined.
const DEFAULT_PRINCIPAL: &str = "default";

/// The name, permissions and APIs of a client. The default value permits nothing.
#[derive(Debug, Default)]
pub struct Access {
    /// The principal's name. Empty for an unknown client, which may do nothing.
    pub name: Arc<str>,
    permissions: Permissions,
    /// Empty means all APIs.
    apis: Arc<[Box<str>]>,
}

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
    /// Returns the access that every client has while no principals are defined.
    pub(super) fn anonymous(permissions: Permissions) -> Self {
        Self { name: DEFAULT_PRINCIPAL.into(), permissions, apis: Arc::default() }
    }

    pub(super) fn for_principal(principal: &Principal) -> Self {
        let Principal { name, permissions, apis, .. } = principal.clone();
        Self { name: name.into(), permissions, apis: apis.into() }
    }

    /// Removes the permissions that are not in `offered`.
    pub(super) fn limited_to(self, offered: Permissions) -> Self {
        Self {
            permissions: self.permissions.difference(Permissions::ALL.difference(offered)),
            ..self
        }
    }

    pub(super) fn permissions(&self) -> Permissions {
        self.permissions
    }

    #[inline]
    pub fn has_permission(&self, needed: Permissions) -> bool {
        self.permissions.contains(needed)
    }

    /// Scopes a client's idempotency key to its principal.
    pub(super) fn idempotency_key<'a>(
        &'a self,
        text: &'a [u8],
    ) -> tollkeeper_service::RawIdempotencyKey<'a> {
        tollkeeper_service::RawIdempotencyKey { principal: &self.name, text }
    }

    pub fn allows_all_apis(&self) -> bool {
        self.apis.is_empty()
    }

    #[inline]
    pub fn allows_api(&self, handle: &Handle) -> bool {
        self.apis.is_empty() || self.apis.iter().any(|api| **api == *handle.api())
    }

    pub fn check(&self, needed: Permissions, handle: &Handle) -> Result<(), AccessError> {
        if !self.has_permission(needed) {
            return Err(self.permission_error(needed));
        }
        if !self.allows_api(handle) {
            return Err(self.api_error(handle));
        }
        Ok(())
    }

    pub(super) fn update_reservation(&self, requests: &mut Requests, step: Step) -> usize {
        self.with_api_restrictions(requests, |requests| requests.update_reservation(step))
    }

    pub(super) fn release(&self, requests: &mut Requests, permit: PermitId) -> usize {
        self.with_api_restrictions(requests, |requests| requests.release(permit))
    }

    pub(super) fn renew(
        &self,
        requests: &mut Requests,
        permit: PermitId,
        lease: Option<Nanos>,
    ) -> usize {
        self.with_api_restrictions(requests, |requests| requests.renew(permit, lease))
    }

    /// Adds a request that names a permit or a reservation instead of a handle. The request's API
    /// is not known yet, so the allowed APIs are attached to the request and checked later.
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

    /// Returns whether the client has presented no credential of a principal.
    pub(super) fn is_anonymous(&self) -> bool {
        ["", DEFAULT_PRINCIPAL, ANONYMOUS].contains(&&*self.name)
    }

    /// Returns false if the client matches no principal and has no anonymous access.
    pub(super) fn is_known(&self) -> bool {
        !self.name.is_empty()
    }

    pub(super) fn permission_error(&self, required: Permissions) -> AccessError {
        match &*self.name {
            "" => AccessError::UnknownClient,
            name => AccessError::MissingPermission { principal: name.into(), required },
        }
    }

    pub(super) fn api_error(&self, handle: &Handle) -> AccessError {
        AccessError::ApiNotAllowed { principal: Box::from(&*self.name), api: handle.api().into() }
    }
}
