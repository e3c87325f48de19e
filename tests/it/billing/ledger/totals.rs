//! Reads the totals and gaps of the `bill` API from a server. Assumes that the only fallback chain
//! is `plan` followed by `overage`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use jiff::Timestamp;
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};
use tollkeeper_testkit::{eventually, http};

use super::model::Span;

#[derive(Default, Deserialize)]
pub(crate) struct Totals {
    #[serde(rename = "totals")]
    pub(super) rows: Vec<Row>,
    #[serde(default)]
    pub(super) gaps: Vec<PageGap>,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
pub(super) struct Row {
    pub(super) id: String,
    pub(super) limit: String,
    key: BTreeMap<String, String>,
    #[serde(flatten)]
    pub(super) window: Span,
    pub(super) units: i64,
    #[serde(default)]
    pub(super) carried: i64,
    #[serde(default)]
    pub(super) estimated: i64,
    #[serde(rename = "final")]
    pub(super) is_final: bool,
    complete: bool,
    #[serde(default)]
    pub(super) gaps: Vec<Gap>,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
pub(super) struct Gap {
    #[serde(flatten)]
    pub(super) span: Span,
    pub(super) cause: String,
    #[serde(default)]
    pub(super) direction: String,
}

/// A gap for all customers of a limit.
#[derive(Debug, Deserialize)]
pub(super) struct PageGap {
    limit: String,
    #[serde(flatten)]
    gap: Gap,
}

impl Totals {
    /// Reads all pages.
    pub(crate) fn read(admin: SocketAddr) -> Self {
        let mut totals = Self::default();
        let mut query = json!({ "api": "bill" });
        loop {
            let mut answer: Value = eventually(|| {
                let response = http::post(admin, "/v1/history/totals", &query.to_string());
                if response.status == 200 { Ok(response.json()) } else { Err(response) }
            });
            query["after"] = answer["next"].take();

            let page: Self = serde_json::from_value(answer).unwrap();
            totals.rows.extend(page.rows);
            totals.gaps.extend(page.gaps);
            if query["after"].is_null() {
                return totals;
            }
        }
    }

    pub(super) fn gaps_of(&self, chain: &str) -> Vec<&Gap> {
        let listed = self.gaps.iter().filter(|listed| chain_of(&listed.limit) == chain);
        listed.map(|listed| &listed.gap).collect()
    }

    /// Asserts what holds for all rows, whatever callers were told.
    pub(super) fn assert_well_formed(&self, overage_max: i64) {
        let mut ids = BTreeSet::new();
        for row in &self.rows {
            assert!(ids.insert(&row.id), "another row has the id of {row:?}");
            assert_eq!(row.complete, row.gaps.is_empty(), "{row:?}");
            assert!(row.gaps.iter().all(|gap| row.window.contains(gap.span)), "{row:?}");
            if row.limit.starts_with("overage.") {
                assert!(row.units - row.carried <= overage_max, "above the ceiling: {row:?}");
            }
        }
    }

    /// Asserts that the rows that were final earlier are still there, with the same units.
    pub(super) fn assert_keeps(&self, earlier: &Self) {
        let rows: BTreeMap<&String, &Row> = self.rows.iter().map(|row| (&row.id, row)).collect();
        let billed = |row: &Row| (row.is_final, row.window, row.units, row.carried);
        for old in earlier.rows.iter().filter(|row| row.is_final) {
            assert_eq!(rows.get(&old.id).map(|row| billed(row)), Some(billed(old)), "{old:?}");
        }
    }
}

impl Row {
    pub(super) fn customer(&self) -> &str {
        self.key.get("account").unwrap_or_else(|| panic!("no name: {self:?}"))
    }

    /// The name of its limit, or of the first link of its chain.
    pub(super) fn chain(&self) -> &str {
        chain_of(&self.limit)
    }
}

fn chain_of(limit: &str) -> &str {
    match limit.split('.').next().unwrap() {
        "overage" => "plan",
        name => name,
    }
}

pub(super) fn timestamp<'de, D: Deserializer<'de>>(text: D) -> Result<Timestamp, D::Error> {
    String::deserialize(text)?.parse().map_err(serde::de::Error::custom)
}
