//! A tower layer that limits the requests of an HTTP service, for axum, hyper and others.
//!
//! It asks Tollkeeper about each request, and sends the policy's status, headers and body. It keeps
//! and renews permits until the response has ended, and reports statuses. `clients/BEHAVIOUR.md` in
//! Tollkeeper's repository describes all cases.
//!
//! ```
//! use tollkeeper_protocol::client::tower::Limiter;
//! # use tower_layer::Layer;
//!
//! // No server has to run yet.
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
//! A handler finds the decision about its request in the extension [`Decided`], and
//! [`Builder::on_denied`] lets the application answer a denial. To limit one route after the login,
//! put the layer on that route, inside the login's layer.
//!
//! # Attributes from the body
//!
//! The functions for attributes and costs get only the head. With axum, add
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
//! | attribute | with the feature `axum` | otherwise, or if that is missing |
//! | --- | --- | --- |
//! | `path` | `OriginalUri`, which has the prefix of a nested router | the request's URI |
//! | `ip` | `ConnectInfo<SocketAddr>` | an extension of the type `SocketAddr` |
//!
//! axum knows the address only if you serve `into_make_service_with_connect_info::<SocketAddr>()`.
//! Behind a proxy, return `ip` from [`Builder::attributes`].
//!
//! If the policy takes attributes from them, the layer also sends the query, the cookies, the
//! header `Host` and the headers `Authorization`, as `@query`, `@cookie`, `@host` and
//! `@authorization`.
//!
//! Tollkeeper reads the segments `.` and `..` as steps. A router may take them for parameters, and
//! the request would then leave its limit. So it gets a 400 if the policy has a limit or a rule for
//! the path as that router reads it.
//!
//! # If the caller leaves, or the service fails
//!
//! The permit lives in the response's future and then in its body, so a drop releases it. If a
//! limit waits for reports, a dropped future goes on in a task for up to a minute, so that a caller
//! cannot hide a status by leaving. An error or a panic of the service is reported as 500, and
//! passed on.
//!
//! If the policy delays a request, the future waits before it calls the service. If it is dropped
//! meanwhile, the service is not called. Put a timeout layer inside this one, so that the delay
//! does not count against it.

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
