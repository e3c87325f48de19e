//! Detects clients that disconnected before they received a decision, for protocols without
//! cancellation.
//!
//! If a connection ends immediately after a reply, the client had stopped sending before the reply
//! arrived. It may only have half-closed the socket, as `nc -N` does, and still read the reply. If
//! it closed the socket fully, its kernel responds to the reply with a TCP reset.

use std::io::{self, ErrorKind};
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::time::timeout;
use tollkeeper_platform::tls::{Encrypted, Stream};
use tollkeeper_service::{DISCONNECTED_EARLY, UnservedCause};

use super::reporter::UnservedReporter;

/// How long to wait for a TCP reset.
const RESET_TIME_MAX: Duration = Duration::from_millis(50);

/// Reports the client as gone if the connection `ended` with a reset, or a reset arrives shortly.
#[cold]
pub(super) async fn report_if_disconnected(
    stream: &mut Stream,
    ended: io::Result<()>,
    reporter: &UnservedReporter,
) {
    // Shut down first, so that a client that is still reading need not wait. A TLS shutdown would
    // send bytes, and could itself cause a reset.
    if !matches!(stream, Encrypted(_)) {
        let _ = stream.shutdown().await;
    }

    let reset = timeout(RESET_TIME_MAX, stream.wait_for_error());
    if ended.is_err_and(is_reset) || matches!(reset.await, Ok(Ok(()))) {
        reporter.report(UnservedCause::CallerGone, &DISCONNECTED_EARLY);
    }
}

fn is_reset(error: io::Error) -> bool {
    matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset)
}
