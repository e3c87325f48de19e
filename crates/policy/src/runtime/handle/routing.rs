//! The part of a handle that maps a request's method and path to limits.

use std::sync::Arc;

use crate::path::{normalize, normalize_method};
use crate::runtime::attributes::request::{METHOD_SLOT, PATH_SLOT, Request};
use crate::runtime::collections::bit_set::BitSet;
use crate::runtime::limit::key::write_endpoint;
use crate::runtime::matching::regex::Case;
use crate::runtime::matching::router::Router;

#[derive(Clone)]
pub struct Routing {
    /// `None` for most classes, because the caller knows the class and nothing else depends on the
    /// route.
    pub(crate) router: Option<Arc<Router>>,
    /// Without a router, the route sets that every request of this handle is in.
    pub(crate) known_sets: BitSet,
    /// Whether any limit is keyed by endpoint.
    pub(crate) has_endpoint_keys: bool,
    pub(crate) endpoint_case: Case,
}

impl Routing {
    pub(crate) fn normalize_method<'m>(&self, method: &'m [u8]) -> &'m [u8] {
        self.router
            .as_ref()
            .map_or(normalize_method(method), |router| router.normalize_method(method))
    }

    /// Returns the path of a request target as routes see it, without the host or the query.
    pub fn normalize_path(target: &[u8]) -> Vec<u8> {
        normalize(target, &mut Vec::new()).to_vec()
    }

    pub fn has_routes(&self) -> bool {
        self.router.as_ref().is_some_and(|router| router.has_routes())
    }

    /// Returns the most specific route of the API that matches `request`, as the policy writes it.
    pub fn matching_route(&self, request: &Request<'_>) -> Option<&str> {
        let method = self.normalize_method(request.value(METHOD_SLOT).unwrap_or_default());
        let path = Self::normalize_path(request.value(PATH_SLOT).filter(|path| !path.is_empty())?);
        self.router.as_ref()?.matching_pattern(method, &path)
    }

    /// Returns the endpoint of a request, such as `GET /users/:id`: the normalized method and path,
    /// with `:id` in place of each segment that looks like an id.
    pub fn endpoint(&self, method: &[u8], path: &[u8]) -> Vec<u8> {
        let mut endpoint = Vec::new();
        write_endpoint(
            self.normalize_method(method),
            normalize(path, &mut Vec::new()),
            self.endpoint_case,
            &mut endpoint,
        );
        endpoint
    }
}
