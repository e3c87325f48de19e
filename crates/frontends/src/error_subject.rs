//! What an error response is about, which tells how `tollkeeper tail` shows the request.

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum ErrorSubject {
    /// A request that was rejected before its API was known.
    #[default]
    Unknown,
    /// A rejected request for the API with this name, which the policy may lack.
    Api(Box<str>),
    /// A request for this path, for which the port has no route.
    Path(Box<str>),
    /// The outcome of a request that reached the service, which has already shown the request.
    Outcome,
}

impl ErrorSubject {
    pub(crate) fn api(&self) -> Option<&str> {
        if let Self::Api(api) = self { Some(api) } else { None }
    }

    pub(crate) fn path(&self) -> Option<&str> {
        if let Self::Path(path) = self { Some(path) } else { None }
    }
}
