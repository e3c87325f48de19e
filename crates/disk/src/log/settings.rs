//! The log's settings and size limits.

use std::io;
use std::time::Duration;

/// The default segment size.
pub const SEGMENT_BYTES: u64 = 64 << 20;

pub const SEGMENT_BYTES_MIN: u64 = 4096;

/// The maximum size of an entry's payload. Small segments lower the limit, because an entry never
/// spans segments.
pub const PAYLOAD_BYTES_MAX: usize = 16 << 20;

/// The default size of the cache of recent entries.
pub const RECENT_BYTES: usize = 64 << 20;

/// Appends and votes block while more than this is queued for the writer.
pub const QUEUE_BYTES_MAX: usize = 64 << 20;

/// The writer ends a batch once it reaches this size.
pub const BATCH_BYTES_MAX: usize = 8 << 20;

/// A callback for the first I/O error, after which the log writes nothing more.
pub type FailureCallback = Box<dyn FnOnce(&io::Error) + Send>;

/// When the log acknowledges a record by running its callback.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Durability {
    /// After the record is synced. The record survives a power failure.
    #[default]
    Always,
    /// After the record is written. The record survives a process crash, and is synced within about
    /// this time.
    Interval(Duration),
    /// After the record is written. The operating system decides when it reaches the disk.
    Os,
}

pub struct Settings {
    /// The instance id, which every file of the log must carry.
    pub id: [u8; 16],
    /// The directory's name in error messages.
    pub path: String,
    /// The size of new segments. Smaller values are raised to [`SEGMENT_BYTES_MIN`].
    pub segment_bytes: u64,
    /// The size of the cache for entries that have been written.
    pub recent_bytes: usize,
    pub durability: Durability,
    /// The current [`crate::boot_id`].
    pub boot_id: [u8; 16],
    /// A random number, different each time the log is opened.
    pub salt: u64,
    pub on_failure: Option<FailureCallback>,
}

impl Settings {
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
