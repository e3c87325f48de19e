//! Identifies the build of a Tollkeeper binary.

use std::fmt;

use tollkeeper_testkit::{http, until};

use crate::common::{Server, free_addresses};

pub(crate) struct Build<'a> {
    pub(crate) path: &'a str,
    /// The labels of `tollkeeper_build_info`.
    labels: String,
}

impl<'a> Build<'a> {
    pub(crate) fn probe(path: &'a str) -> Self {
        let [resp, admin] = free_addresses();
        let flags = ["--resp", &resp.to_string(), "--admin", &admin.to_string()];
        let _server = Server::node(&[], path, &flags, admin);
        until("the server is ready", || http::get(admin, "/readyz").status == 200);

        let metrics = http::get(admin, "/metrics").body;
        let labels = metrics
            .lines()
            .find_map(|line| line.strip_prefix("tollkeeper_build_info{")?.strip_suffix("} 1"));
        Self { path, labels: labels.expect("the metric of the build").to_owned() }
    }
}

impl fmt::Display for Build<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} ({})", self.path, self.labels)
    }
}
