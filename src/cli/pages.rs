//! Cursor pagination for the admin API's lists.

use clap::Args;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::admin::bodies::{IdentityList, OverrideList};

use super::http::{AdminClient, AdminResult};

/// The server's maximum page size, in records.
const PAGE_MAX: u64 = 10_000;

/// Pagination options.
#[derive(Args)]
pub(super) struct Paging {
    /// Maximum number of records to show. If more remain, a cursor for --after is printed [default:
    /// all]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Continue from the cursor that an earlier listing printed
    #[arg(long, value_name = "CURSOR")]
    after: Option<String>,
}

/// One page of a list, or several pages concatenated.
pub(super) trait Page: Serialize + DeserializeOwned {
    const PATH: &str;

    fn count(&self) -> usize;

    /// Returns the cursor of the next page, or `None` at the end of the list.
    fn next(&self) -> Option<&str>;

    fn append(&mut self, page: Self);

    /// Sorts the records, if necessary, after the last page.
    fn finish(&mut self) {}
}

impl Page for IdentityList {
    const PATH: &str = "/v1/identities";

    fn count(&self) -> usize {
        self.identities.len()
    }

    fn next(&self) -> Option<&str> {
        self.next.as_deref()
    }

    fn append(&mut self, Self { identities, all, next }: Self) {
        self.identities.extend(identities);
        self.all = all;
        self.next = next;
    }
}

impl Page for OverrideList {
    const PATH: &str = "/v1/overrides";

    fn count(&self) -> usize {
        self.overrides.len()
    }

    fn next(&self) -> Option<&str> {
        self.next.as_deref()
    }

    fn append(&mut self, Self { overrides, all, next }: Self) {
        self.overrides.extend(overrides);
        self.all = all;
        self.next = next;
    }

    fn finish(&mut self) {
        self.overrides.sort_by_key(|report| report.order);
    }
}

impl Paging {
    /// Fetches and concatenates pages, up to `--limit` items. `filters` holds the query parameters
    /// that filter the list.
    pub(super) fn read<T: Page>(
        &self,
        node: &AdminClient,
        filters: &[(&str, Option<&str>)],
    ) -> AdminResult<T> {
        let (mut list, mut json) = self.read_page::<T>(node, filters, 0, self.after.as_deref())?;
        while list.next().is_some() && self.limit.is_none_or(|limit| (list.count() as u64) < limit)
        {
            let (page, _) = self.read_page(node, filters, list.count(), list.next())?;
            list.append(page);
            // The raw JSON covers only the first page, so the whole list is serialized below.
            json.clear();
        }

        list.finish();
        if json.is_empty() && node.json {
            json = serde_json::to_string(&list).unwrap_or_default();
        }
        Ok((list, json))
    }

    /// Fetches the page at the cursor `after`, given that `count` items have been read.
    fn read_page<T: Page>(
        &self,
        node: &AdminClient,
        filters: &[(&str, Option<&str>)],
        count: usize,
        after: Option<&str>,
    ) -> AdminResult<T> {
        let left = self.limit.map_or(PAGE_MAX, |limit| limit - count as u64);
        let mut path = format!("{}?limit={}", T::PATH, left.min(PAGE_MAX));
        for (name, value) in filters.iter().chain(&[("after", after)]) {
            if let Some(value) = value {
                path += &format!("&{name}={}", percent_encode(value));
            }
        }
        node.get::<T>(&path)
    }
}

/// Returns the footer of a partial list, or an empty string if the list is complete.
pub(super) fn more_hint(shown_count: usize, all: usize, next: Option<&str>) -> String {
    match next {
        Some(next) => format!("… {all} in total; continue with --after {next}"),
        None if all > shown_count => format!("… {all} in total"),
        None => String::new(),
    }
}

fn percent_encode(text: &str) -> String {
    // Everything except the unreserved characters of RFC 3986.
    const ENCODE_SET: &AsciiSet =
        &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    utf8_percent_encode(text, ENCODE_SET).to_string()
}
