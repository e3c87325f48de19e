//! Finds out which build a program of Tollkeeper is, and which rows it can run.

use std::fmt;

use tollkeeper_testkit::{Starting, command_of, http, run};

use crate::resp;

pub(crate) struct Program<'a> {
    pub(crate) path: &'a str,
    /// The labels of `tollkeeper_build_info`.
    labels: String,
    pub(crate) has_increx: bool,
    pub(crate) has_sockets: bool,
    pub(crate) has_early_replies: bool,
}

impl<'a> Program<'a> {
    pub(crate) fn probe(path: &'a str) -> Self {
        let [resp] = crate::common::free_addresses();
        let mut serve = command_of(path, ["serve", "--listen=127.0.0.1:0", "--admin=127.0.0.1:0"]);
        let server = Starting::of(serve.arg(format!("--resp={resp}"))).ready();
        let metrics = http::get(server.admin, "/metrics").body;
        let labels = metrics
            .lines()
            .find_map(|line| line.strip_prefix("tollkeeper_build_info{")?.strip_suffix("} 1"));
        let help = run(&mut command_of(path, ["serve", "--help"])).stdout;
        Self {
            path,
            labels: labels.expect("the metric of the build").to_owned(),
            has_increx: resp::has_increx(resp),
            has_early_replies: help.contains("--redis-reply"),
            has_sockets: help.contains("--socket-mode"),
        }
    }
}

impl fmt::Display for Program<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Programs without this label are older than builds with a profile.
        let build = if self.labels.contains("build=") { "" } else { ",build=\"plain\"" };
        write!(formatter, "{} ({}{build})", self.path, self.labels)
    }
}
