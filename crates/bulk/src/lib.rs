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
//! | `plan`, `import`, `export` | Run an import or an export |
//! | `offline` | Reads the same files for `replay` |

#![cfg_attr(not(test), warn(clippy::disallowed_names, clippy::too_many_lines))]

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

pub mod export;

mod offline;

use indicatif::ProgressBar;

pub use cell::write as write_cell;
pub use columns::ColumnMapping;
pub use encoding::{Encoding, UnknownEncoding};
pub use grants::Grants;
pub use identities::Identities;
pub use import::{Import, ImportError, ImportProgress, input_name, read_text};
pub use offline::{RecordsError, read_identities, read_overrides};
pub use overrides::Overrides;
pub use record_kind::RecordKind;
pub use server::{BatchClient, ServerError};

pub const STDIO_PATH: &str = "-";

/// The caller's functions for informing the user while a long operation runs.
#[derive(Clone, Copy)]
pub struct Feedback {
    pub warn: fn(&str),
    /// Starts a progress bar with a message and a length. The bar ends when it is dropped.
    pub progress_bar: fn(&'static str, usize) -> ProgressBar,
}
