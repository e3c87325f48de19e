//! Tests how operators monitor and change a running server.

mod admin_port;
mod console;
mod incident_diagnosis;
mod live_changes;
mod silent_failures;
