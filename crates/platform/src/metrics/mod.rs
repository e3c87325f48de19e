//! Metrics: counts that threads write without sharing cache lines, and their export for Prometheus.

pub mod cells;

pub mod catalog;

pub mod process;

pub mod export;
