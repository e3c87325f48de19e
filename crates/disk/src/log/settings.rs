//! How a log is opened, and the maxima of all logs.
//!
//! A *batch* is the [records] that are written together (`writer.rs`).
//!
//! [records]: crate::log::record::Record

use std::io;
use std::time::Duration;

/// Default size of a segment.
pub const SEGMENT_BYTES: u64 = 64 << 20;

/// Smallest size of a segment.
pub const SEGMENT_BYTES_MIN: u64 = 4096;

/// The most bytes of an entry's payload. Small segments allow less, because an entry never spans
/// two segments.
pub const PAYLOAD_BYTES_MAX: usize = 16 << 20;

/// Default size of the recent entries that stay in memory.
pub const RECENT_BYTES: usize = 64 << 20;

/// Records that wait to be written may have this many bytes. Above that, callers that add entries
/// or votes wait.
pub const QUEUE_BYTES_MAX: usize = 64 << 20;

/// The writer closes a batch once it has about this many bytes.
pub const BATCH_BYTES_MAX: usize = 8 << 20;

/// The log calls this with its first error.
pub type FailureCallback = Box<dyn FnOnce(&io::Error) + Send>;

/// When the log acknowledges a record, that is, calls the caller back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Durability {
    /// After it has synced the record. The record survives a power failure.
    #[default]
    Always,
    /// After it has written the record. The record survives the end of the process, and is synced
    /// within about this time.
    Interval(Duration),
    /// After it has written the record. The operating system decides when the record gets to the
    /// disk.
    Os,
}

/// How a log is opened.
pub struct Settings {
    /// Id of the log's owner. A log with another id is refused.
    pub id: [u8; 16],
    /// The directory, for messages.
    pub path: String,
    /// Size of new segments, at least [`SEGMENT_BYTES_MIN`].
    pub segment_bytes: u64,
    /// Size of the recent entries that stay in memory after they are written.
    pub recent_bytes: usize,
    /// When the log acknowledges a record.
    pub durability: Durability,
    /// The kernel's boot id, see [`crate::boot_id`].
    pub boot_id: [u8; 16],
    /// A random number, different each time that the log is opened.
    pub salt: u64,
    /// Is called with the first error. The log writes nothing after an error.
    pub on_failure: Option<FailureCallback>,
}

impl Settings {
    /// The default settings.
    pub fn new(id: [u8; 16], path: String, boot_id: [u8; 16], salt: u64) -> Self {
        Self {
            id,
            path,
            segment_bytes: SEGMENT_BYTES,
            recent_bytes: RECENT_BYTES,
            durability: Durability::Always,
            boot_id,
            salt,
            on_failure: None,
        }
    }
}
