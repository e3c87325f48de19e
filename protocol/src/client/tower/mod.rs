//! A tower layer that rate limits an HTTP service, for axum, hyper and other frameworks.
//!
//! The layer checks each request with Tollkeeper, and responds with the status, headers and body
//! from the policy. It holds and renews permits until the response has ended, and reports response
//! statuses. `clients/BEHAVIOUR.md` in the Tollkeeper repository specifies every case.
//!
//! ```
//! use tollkeeper_protocol::client::tower::Limiter;
//! # use tower_layer::Layer;
//!
//! // The server does not need to be running yet.
//! let limiter = Limiter::builder("shop")
//!     .servers(["127.0.0.1:7440"])
//!     .attributes(|request| [("key", request.headers.get("x-api-key").cloned())])
//!     .build()?;
//! # let service = ();
//! // With axum, this is `router.layer(limiter)`.
//! let service = limiter.layer(service);
//! # Ok::<(), std::io::Error>(())
//! ```
//!
//! A handler can read the decision from the [`Decided`] request extension, and
//! [`Builder::on_denied`] lets the application build its own response to a denial. To limit one
//! route after authentication, put the layer on that route, inside the authentication layer.
//!
//! # Attributes from the body
//!
//! The attribute and cost functions see only the request's head. With axum, add
//! `map_request(keep_body)` as a layer outside this one, and read
//! `request.extensions.get::<Bytes>()`:
//!
//! ```text
//! async fn keep_body(request: Request) -> Result<Request, StatusCode> {
//!     let (mut head, body) = request.into_parts();
//!     let body = to_bytes(body, 1 << 20).await.or(Err(StatusCode::PAYLOAD_TOO_LARGE))?;
//!     head.extensions.insert(body.clone());
//!     Ok(Request::from_parts(head, body.into()))
//! }
//! ```
//!
//! # The path and the caller's address
//!
//! | attribute | source with the `axum` feature | fallback source |
//! | --- | --- | --- |
//! | `path` | `OriginalUri`, which includes a nested router's prefix | the request's URI |
//! | `ip` | `ConnectInfo<SocketAddr>` | an extension of type `SocketAddr` |
//!
//! axum provides the address only if you serve
//! `into_make_service_with_connect_info::<SocketAddr>()`.
//!
//! Behind a proxy, return `ip` from [`Builder::attributes`].
//!
//! The layer also sends the query string, the cookies, and the `Host` and `Authorization` headers
//! if the policy takes attributes from them. Their slots are `@query`, `@cookie`, `@host` and
//! `@authorization`.
//!
//! Tollkeeper resolves `.` and `..` path segments, but a router may treat them as parameters, which
//! would let a request evade its limit. Such a request therefore gets status 400 if the policy has
//! a limit or rule for the path as the router sees it.
//!
//! # Cancellation and failures
//!
//! The permit is owned by the response future and then by the response body, so dropping either one
//! releases the permit. If a limit counts reports, a dropped future continues in a background task
//! for up to a minute, so that a caller cannot hide a status by disconnecting. An error or panic in
//! the service is reported as status 500, and then propagated.
//!
//! If the policy delays a request, the future waits before calling the service. If the future is
//! dropped during the delay, the service is not called. Put any timeout layer inside this one, so
//! that the delay does not count against the timeout.

mod body;
mod builder;
mod decided;
mod health;
mod limiter;
mod log;
mod parts;
mod permit;
mod report;
mod request;
mod service;
mod setup_checks;
mod state;
mod verdict;

pub use body::ResponseBody;
pub use builder::Builder;
pub use decided::Decided;
pub use limiter::Limiter;
pub use permit::HeldPermit;
pub use service::Limited;
