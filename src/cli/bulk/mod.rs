//! `identity import` and `export`, and the same for overrides and credits.
//!
//! An import reads its file twice. The first time, the server only checks each row, and says what
//! it would do. If all is well, the second time sends the rows that change something.
//!
//! | files | what they do |
//! | --- | --- |
//! | `encoding`, `csv`, `cell`, `key`, `columns`, `rows` | from bytes to rows with named cells |
//! | `values`, `identities`, `overrides`, `grants` | what the columns mean, for import and export |
//! | `server` | batches and pages |
//! | `plan`, `import`, `export` | the commands |
//! | `offline` | the same files for `replay` |

mod encoding;

mod csv;

mod cell;

mod key;

mod values;

mod problems;

mod columns;

mod rows;

mod server;

mod record_kind;

mod identities;

mod overrides;

mod grants;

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

/// As a file: standard input or output.
pub(super) const STDIO_PATH: &str = "-";
