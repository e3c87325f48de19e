//! Why a line is no request, and why a file cannot be read.

use std::io;

/// The most bytes of a line, also of one that comes in parts, and of an element of a JSON array.
pub(super) const LINE_BYTES_MAX: usize = 1 << 20;

/// Why a line is no request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LineError {
    /// It fits no format.
    #[error("it has no known format")]
    Format,
    /// It begins like JSON.
    #[error("it is no JSON object")]
    Json,
    /// It is a row of a table with too few or too many cells.
    #[error("it has another number of cells than the header")]
    CellCount,
    /// It begins a row of CSV that never ends.
    #[error("a quote is not closed")]
    UnclosedQuote,
    /// The file ends within a JSON array.
    #[error("the array is not closed, so the file may be cut off")]
    UnclosedArray,
    /// It has an array of requests, its line end is missing, or syslog has written it in place of
    /// equal lines.
    #[error("it stands for several requests")]
    MultipleRequests,
    /// It is a collector's notice of lines that it has lost.
    #[error("it says that lines were dropped, so requests may be missing")]
    DropNotice,
    /// No field is known as its time.
    #[error("it has no time; name the field with --field time=NAME")]
    NoTime,
    /// Its time is not understood.
    #[error("its time cannot be read")]
    Time,
    /// Its time ends with a name such as `CST`, which several zones have, or none.
    #[error("the name of its time zone is unknown or ambiguous; give one with --zone")]
    UnknownZone,
    /// Its date shows that earlier ones were misread.
    #[error(
        "its date has the day first, but earlier ones were read with the month first; give --day-first"
    )]
    DayFirst,
    /// Its duration is not understood.
    #[error("its duration cannot be read")]
    Duration,
    /// It has other text where its format has the status.
    #[error("its status is no HTTP status")]
    Status,
    /// It lacks the method and the path that its format has, though the server did not refuse it.
    #[error("its method and path cannot be read")]
    Request,
    /// An amount is not understood.
    #[error("a cost is no whole number")]
    Cost,
    /// The server has refused it as malformed, or it was a connection without HTTP.
    #[error("it has no valid HTTP request")]
    Malformed,
    /// It is an error or a notice that the server has written between the requests.
    #[error("it is a message of the server")]
    ServerMessage,
    /// It is an application's line in a Heroku log whose requests come from the router's lines.
    #[error(
        "only the lines of Heroku's router count; to replay the application's lines instead, save \
         them with `heroku logs --source app`"
    )]
    HerokuApplication,
    /// It is the router's line in a Heroku log whose requests come from the application's lines.
    #[error(
        "only the application's lines count; to replay the lines of Heroku's router instead, save \
         them with `heroku logs --source heroku`"
    )]
    HerokuRouter,
}

impl LineError {
    /// Whether the line is known to be nothing that a limiter would have been asked about.
    pub fn is_harmless(self) -> bool {
        matches!(
            self,
            Self::Malformed | Self::ServerMessage | Self::HerokuApplication | Self::HerokuRouter
        )
    }
}

/// Why a file cannot be read to its end.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The system has an error.
    #[error(transparent)]
    Io(io::Error),
    /// Its decoder has an error.
    #[error("it cannot be unpacked, and may be damaged or cut off: {0}")]
    Corrupt(io::Error),
    /// It is packed in this way, for which there is no decoder.
    #[error("it is packed as {0}, not with gzip, zstd, bzip2 or xz; unpack it, or save it as CSV")]
    UnsupportedCompression(&'static str),
    /// It may unpack to itself.
    #[error("it is packed more than twice; unpack it")]
    TooManyLayers,
    /// This line, or the JSON value that begins in it, is too long.
    #[error("line {0} has more than {LINE_BYTES_MAX} bytes, so this is no access log")]
    LineTooLong(u64),
    /// It may never end.
    #[error(
        "it unpacks to more than {ratio_max} times its size; if that is right, unpack it into a pipe"
    )]
    DecompressionBomb {
        /// The most that a log with this packing gives.
        ratio_max: u64,
    },
    /// The line is wrong, and so is the rest of the file.
    #[error("line {0} cannot be read, and neither can the others: {1}")]
    Line(u64, LineError),
    /// The requests do not fit into memory, and cannot be kept on disk.
    #[error("cannot keep the requests in a temporary file: {0}; TMPDIR says where that is")]
    TempFile(io::Error),
}

impl From<io::Error> for ReadError {
    /// A reader can only return an `io::Error`, so ours wrap their errors in one.
    fn from(error: io::Error) -> Self {
        error.downcast().unwrap_or_else(Self::Io)
    }
}
