//! Finds out whether a client has left before its answer, for protocols that do not say so.
//!
//! A connection asks only if it has ended right after a reply, without a wait in between. The
//! client had then stopped sending before the reply came. It may still have read it, as `nc -N`
//! does. If it had closed the socket, its system answers the reply with a reset.

use std::io::{self, ErrorKind};
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::time::timeout;
use tollkeeper_platform::tls::{Encrypted, Stream};
use tollkeeper_service::{DISCONNECTED_EARLY, UnservedCause};

use super::reporter::UnservedReporter;

/// How long the reset may take.
const RESET_TIME_MAX: Duration = Duration::from_millis(50);

/// Reports the client if it has not got the last reply. `ended` is how its connection has ended.
#[cold]
pub(super) async fn report_if_disconnected(
    stream: &mut Stream,
    ended: io::Result<()>,
    reporter: &UnservedReporter,
) {
    // A client that still reads need not wait for the end. TLS would send bytes, and cause a reset.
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
