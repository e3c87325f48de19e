//! Errors for a single line and for a whole log.

use std::io;

/// The maximum length of a line. Also applies to a line joined from parts, and to an element of a
/// JSON array.
pub(super) const LINE_BYTES_MAX: usize = 1 << 20;

/// The reason why a line yields no request. Reading normally continues with the next line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LineError {
    #[error("unrecognized log format")]
    Format,
    /// The line starts like JSON, but does not parse.
    #[error("not a valid JSON object")]
    Json,
    #[error("the row and the header have different numbers of columns")]
    CellCount,
    /// A CSV row never ends.
    #[error("a quote is not closed")]
    UnclosedQuote,
    #[error("the array is not closed, so the file may be truncated")]
    UnclosedArray,
    /// The line holds an array of requests, lacks a line break between requests, or is syslog's
    /// summary of repeated lines.
    #[error("the line represents several requests")]
    MultipleRequests,
    /// A log collector reports that it lost lines.
    #[error("the log reports dropped lines, so requests may be missing")]
    DropNotice,
    #[error("no timestamp; specify the field with --field time=NAME")]
    NoTime,
    #[error("invalid timestamp")]
    Time,
    /// The time has an unknown zone name, or an ambiguous one such as `CST`.
    #[error("unknown or ambiguous time zone name; specify a zone with --zone")]
    UnknownZone,
    /// The date shows that earlier dates were misread. This aborts the log.
    #[error(
        "the date has the day first, but earlier dates were parsed with the month first; pass \
         --day-first"
    )]
    DayFirst,
    #[error("invalid duration")]
    Duration,
    #[error("invalid HTTP status")]
    Status,
    /// The method or path is missing, although the server did not reject the request.
    #[error("cannot parse the method and path")]
    Request,
    #[error("a cost is not a whole number")]
    Cost,
    /// The server rejected the request as malformed, or the connection was not HTTP.
    #[error("not a valid HTTP request")]
    Malformed,
    /// The line is an error message or notice from the server.
    #[error("a server message, not a request")]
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
    #[error("decompression failed, so the file may be corrupt or truncated: {0}")]
    Corrupt(io::Error),
    #[error(
        "unsupported file format {0}, expected gzip, zstd, bzip2 or xz; extract the file, or save \
         it as CSV"
    )]
    UnsupportedCompression(&'static str),
    /// The compression is nested too deeply. Such a file might decompress to itself.
    #[error("the file has more than two layers of compression; decompress it first")]
    TooManyLayers,
    #[error("line {0} has more than {LINE_BYTES_MAX} bytes, so this is not an access log")]
    LineTooLong(u64),
    /// The output exceeds any plausible compression ratio for a log, and might never end.
    #[error(
        "the file decompresses to more than {ratio_max} times its size; if that is expected, \
         decompress it and pipe it to standard input"
    )]
    DecompressionBomb { ratio_max: u64 },
    /// An error in the line with this number means that the rest of the log cannot be read either.
    #[error("cannot parse line {0} or the rest of the log: {1}")]
    Line(u64, LineError),
    /// The requests do not fit in memory, and spilling them to disk failed.
    #[error(
        "cannot write the requests to a temporary file: {0}; set TMPDIR to use another directory"
    )]
    TempFile(io::Error),
}

impl From<io::Error> for ReadError {
    /// Recovers a `ReadError` that was wrapped in an `io::Error` to pass through [`io::Read`].
    fn from(error: io::Error) -> Self {
        error.downcast().unwrap_or_else(Self::Io)
    }
}
