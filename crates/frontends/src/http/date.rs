//! Formats the `Date` header, at most once per second.

use std::time::{Duration, UNIX_EPOCH};

use tollkeeper_engine::time::UtcTime;

#[derive(Default)]
pub(super) struct DateCache {
    /// The Unix time that `text` represents.
    second: Option<u64>,
    text: String,
}

impl DateCache {
    pub(super) fn format(&mut self, now: UtcTime) -> &str {
        let second = Duration::from_nanos(now.as_nanos()).as_secs();
        if self.second.replace(second) != Some(second) {
            self.text = httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_secs(second));
        }
        &self.text
    }
}
