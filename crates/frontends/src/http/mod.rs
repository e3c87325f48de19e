//! HTTP, on two ports. `api` is for gateways: checks as JSON, and forward-auth. The crate
//! `tollkeeper-admin` has the port for operators, Prometheus and probes.
//!
//! A port is a table of routes, and the state that their handlers share. Both ports are served by
//! the same code:
//!
//! | file | what it does |
//! | --- | --- |
//! | `connection` | speaks HTTP with one client, within maxima and deadlines |
//! | `short_way`, `usual_request` | read and answer what gateways usually send over HTTP/1.1 |
//! | `general_way` | has hyper read and answer all else |
//! | `router` | takes a request to its handler, if the client may use it |
//! | `route` | one method and path, and how the route of a request is found |
//! | `body` | reads a body within its maxima |
//! | `hosts` | refuses requests that a web page may have sent. Pure |
//! | `response`, `error_report` | write answers and errors |
//! | `check_request`, `json` | read a check from JSON. Pure |
//! | `legacy` | accepts the fields of the release of format 2. Pure |
//! | `checks` | has checks, reports and adjustments decided |
//! | `permits` | releases and renews permits |
//! | `reservations` | has the routes of reservations |
//! | `report` | writes the answer to a check as JSON |
//! | `health` | answers probes |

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

mod legacy;

pub mod checks;

mod permits;

mod reservations;

pub use hosts::{AllowedHosts, HostsError};
