//! The HTTP server behind two ports: [`api`], which serves JSON checks and forward-auth to
//! gateways, and the admin port in `tollkeeper-admin`, which serves operators, Prometheus and
//! probes.
//!
//! A *port* is a route table plus the state that its handlers share. Both ports use the same code:
//!
//! | module | purpose |
//! | --- | --- |
//! | `connection` | serves one client, within size limits and timeouts |
//! | `fast_path`, `fast_codec` | serve typical HTTP/1.1 gateway requests without hyper |
//! | `slow_path` | serves everything else with hyper |
//! | `router` | authorizes a request and calls its handler |
//! | `route` | defines routes and looks them up |
//! | `body` | reads a body within its limits |
//! | `hosts` | rejects requests that a web page may have sent |
//! | `response`, `error_report` | build responses and errors |
//! | `check_request`, `json` | parse a check from JSON |
//! | `checks` | handles checks, reports and adjustments |
//! | `permits` | releases and renews permits |
//! | `reservations` | handles reservations |
//! | `report` | encodes the response to a check as JSON |
//! | `tail` | shows rejected requests to watchers |
//! | `health` | responds to probes |

pub mod api;

pub mod report;

mod error_report;

pub mod health;

pub mod connection;

mod port_limits;

mod context;

mod fast_path;

mod fast_codec;

mod date;

mod slow_path;

pub mod request;

pub mod headers;

pub mod router;

pub mod body;

pub mod route;

mod hosts;

pub mod response;

pub mod check_request;

pub mod json;

pub mod checks;

mod permits;

mod reservations;

mod tail;

pub use hosts::{AllowedHosts, HostsError};
