//! Bulk import and export of identities, overrides and credit grants, as CSV or JSON lines.
//!
//! The files come from spreadsheets and databases, which often mangle values, and a wrong record
//! changes a customer's limits. An import therefore makes two passes. The first validates every row
//! with dry runs on the server and builds a *plan*. The second runs only if there were no errors,
//! and sends the changes in batches. An import is not atomic, but it is idempotent, so an
//! interrupted import can be run again.
//!
//! A *row* is an entry in the file, and yields zero or more *records* for the server. The *surplus*
//! is the set of records that the server has and the file lacks, which `--replace` removes.
//!
//! | Modules | Purpose |
//! | --- | --- |
//! | `encoding`, `csv`, `cell`, `key`, `columns`, `rows` | Parse bytes into rows of named cells |
//! | `dates`, `values`, `identities`, `overrides`, `grants` | Convert between rows and records |
//! | `debts` | Counts each customer's debt once |
//! | `server` | Sends batches and fetches pages |
//! | `plan`, `import`, `export` | Implement the commands |
//! | `offline` | Reads the same files for `replay` |

mod encoding;

mod csv;

mod cell;

mod key;

mod dates;

mod values;

mod problems;

mod columns;

mod rows;

mod server;

mod record_kind;

mod identities;

mod overrides;

mod grants;

mod debts;

mod plan;

mod import;

mod export;

mod offline;

pub(super) use cell::write as write_cell;
pub(super) use export::ExportArgs;
pub(super) use grants::Grants;
pub(super) use identities::Identities;
pub(super) use import::ImportArgs;
pub(super) use offline::{RecordsError, read_identities, read_overrides};
pub(super) use overrides::Overrides;
pub(super) use server::progress_bar;

pub(super) const STDIO_PATH: &str = "-";
