//! Escapes control characters in the server's log, so that text from clients cannot forge log lines
//! or control a terminal.

use std::fmt::{self, Debug};
use std::io::{self, Write};

use tracing::field::{Field, Visit};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::{FormatFields, Writer};

use crate::policy::{printable, printable_lines, printable_quoted};

/// A writer that escapes unprintable characters in JSON events. Each write must be a whole event.
pub(super) struct JsonLines<W>(pub(super) W);

impl<W: Write> Write for JsonLines<W> {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        self.0.write_all(printable_lines(&String::from_utf8_lossy(event)).as_bytes())?;
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// A formatter for the text log that escapes the message and the field values.
pub(super) struct TextFields;

impl<'w> FormatFields<'w> for TextFields {
    fn format_fields<R: RecordFields>(&self, mut out: Writer<'w>, fields: R) -> fmt::Result {
        let mut field_collector = FieldCollector(Vec::new());
        fields.record(&mut field_collector);
        out.write_str(&field_collector.0.join(" "))
    }
}

struct FieldCollector(Vec<String>);

impl Visit for FieldCollector {
    fn record_str(&mut self, field: &Field, value: &str) {
        match field.name() {
            "message" => self.record_debug(field, &format_args!("{value}")),
            name => self.0.push(format!("{name}={}", printable_quoted(value))),
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        let text = format!("{value:?}");
        self.0.push(match field.name() {
            // Policy errors span several lines. Indent them, so that none looks like a separate
            // event.
            "message" => printable_lines(&text).replace('\n', "\n    "),
            name => format!("{name}={}", printable(&text)),
        });
    }
}
