//! Prometheus metrics. Workers count in [`cells`], [`catalog`] declares the metrics, and [`export`]
//! formats a scrape.

pub mod cells;

pub mod stage_histogram;

pub mod wait_histogram;

pub mod catalog;

pub mod process;

pub mod export;
