//! Identifies the build of a Tollkeeper binary, and detects which benchmark rows it supports.

use std::fmt;

use tollkeeper_testkit::{command_for, http, run, until};

use crate::common::{Server, free_addresses};
use crate::resp;

pub(crate) struct Build<'a> {
    pub(crate) path: &'a str,
    /// The labels of `tollkeeper_build_info`.
    labels: String,
    pub(crate) has_increx: bool,
    pub(crate) has_sockets: bool,
    pub(crate) has_early_replies: bool,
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
        let help = run(&mut command_for(path, ["serve", "--help"])).stdout;
        Self {
            path,
            labels: labels.expect("the metric of the build").to_owned(),
            has_increx: resp::has_increx(resp),
            has_early_replies: help.contains("--redis-reply"),
            has_sockets: help.contains("--socket-mode"),
        }
    }
}

impl fmt::Display for Build<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Binaries without this label are older than builds with a profile.
        let build = if self.labels.contains("build=") { "" } else { ",build=\"plain\"" };
        write!(formatter, "{} ({}{build})", self.path, self.labels)
    }
}
