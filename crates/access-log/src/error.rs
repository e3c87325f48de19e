//! Errors for a single line and for a whole log.

use std::io;

/// The maximum length of a line. Also applies to a line joined from parts, and to an element of a
/// JSON array.
pub(super) const LINE_BYTES_MAX: usize = 1 << 20;

/// The reason why a line yields no request. Reading normally continues with the next line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LineError {
    #[error("it has no known format")]
    Format,
    /// The line starts like JSON, but does not parse.
    #[error("it is no JSON object")]
    Json,
    #[error("it has another number of cells than the header")]
    CellCount,
    /// A CSV row never ends.
    #[error("a quote is not closed")]
    UnclosedQuote,
    #[error("the array is not closed, so the file may be cut off")]
    UnclosedArray,
    /// The line holds an array of requests, lacks a line break between requests, or is syslog's
    /// summary of repeated lines.
    #[error("it stands for several requests")]
    MultipleRequests,
    /// A log collector reports that it lost lines.
    #[error("it says that lines were dropped, so requests may be missing")]
    DropNotice,
    #[error("it has no time; name the field with --field time=NAME")]
    NoTime,
    #[error("its time cannot be read")]
    Time,
    /// The time has an unknown zone name, or an ambiguous one such as `CST`.
    #[error("the name of its time zone is unknown or ambiguous; give one with --zone")]
    UnknownZone,
    /// The date shows that earlier dates were misread. This aborts the log.
    #[error(
        "its date has the day first, but earlier ones were read with the month first; give --day-first"
    )]
    DayFirst,
    #[error("its duration cannot be read")]
    Duration,
    #[error("its status is no HTTP status")]
    Status,
    /// The method or path is missing, although the server did not reject the request.
    #[error("its method and path cannot be read")]
    Request,
    #[error("a cost is no whole number")]
    Cost,
    /// The server rejected the request as malformed, or the connection was not HTTP.
    #[error("it has no valid HTTP request")]
    Malformed,
    /// The line is an error message or notice from the server.
    #[error("it is a message of the server")]
    ServerMessage,
    /// An application line in a Heroku log whose requests are taken from the router's lines.
    #[error(
        "only the lines of Heroku's router count; to replay the application's lines instead, save \
         them with `heroku logs --source app`"
    )]
    HerokuApplication,
    /// A router line in a Heroku log whose requests are taken from the application's lines.
    #[error(
        "only the application's lines count; to replay the lines of Heroku's router instead, save \
         them with `heroku logs --source heroku`"
    )]
    HerokuRouter,
}

impl LineError {
    /// Returns whether the line can be skipped without losing a request that a limiter would have
    /// seen.
    pub fn is_harmless(self) -> bool {
        matches!(
            self,
            Self::Malformed | Self::ServerMessage | Self::HerokuApplication | Self::HerokuRouter
        )
    }
}

/// An error that stops the reading of a log.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error(transparent)]
    Io(io::Error),
    #[error("it cannot be unpacked, and may be damaged or cut off: {0}")]
    Corrupt(io::Error),
    #[error("it is packed as {0}, not with gzip, zstd, bzip2 or xz; unpack it, or save it as CSV")]
    UnsupportedCompression(&'static str),
    /// The compression is nested too deeply. Such a file might decompress to itself.
    #[error("it is packed more than twice; unpack it")]
    TooManyLayers,
    #[error("line {0} has more than {LINE_BYTES_MAX} bytes, so this is no access log")]
    LineTooLong(u64),
    /// The output exceeds any plausible compression ratio for a log, and might never end.
    #[error(
        "it unpacks to more than {ratio_max} times its size; if that is right, unpack it into a pipe"
    )]
    DecompressionBomb { ratio_max: u64 },
    /// An error in the line with this number means that the rest of the log cannot be read either.
    #[error("line {0} cannot be read, and neither can the others: {1}")]
    Line(u64, LineError),
    /// The requests do not fit in memory, and spilling them to disk failed.
    #[error("cannot keep the requests in a temporary file: {0}; TMPDIR says where that is")]
    TempFile(io::Error),
}

impl From<io::Error> for ReadError {
    /// Recovers a `ReadError` that was wrapped in an `io::Error` to pass through [`io::Read`].
    fn from(error: io::Error) -> Self {
        error.downcast().unwrap_or_else(Self::Io)
    }
}
