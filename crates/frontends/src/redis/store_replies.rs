//! Runs a batch's store commands, and applies the response to the session and the metrics.

use std::sync::Arc;

use tollkeeper_engine::time::Now;
use tollkeeper_redis::request::{ProblemKind, ResponsePart};
use tollkeeper_service::{Service, SharedDecider, StoreRequest, UnservedCause};

use super::session::Session;

impl Session {
    /// Replaces the response in `request` with its next part. Call it until the request is
    /// complete.
    pub(super) async fn query_store(
        &mut self,
        service: &Arc<Service>,
        decider: &SharedDecider,
        request: &mut StoreRequest,
        now: impl Fn() -> Now,
    ) {
        let began = now();
        request.clear_response();
        request.execute(service, &now).await;
        let took = now().time.since(began.time);

        let mut replies = 0;
        let mut last = &[][..];
        decider.with(|decider| {
            for part in ResponsePart::decode_all(&request.response) {
                match part {
                    ResponsePart::Reply(reply) => {
                        replies += 1;
                        last = reply;
                    }
                    ResponsePart::Watched(versions) => self.transaction.record_watched(versions),
                    ResponsePart::Problem(problem, text) => {
                        self.client
                            .reporter
                            .report(unserved_cause(problem), &String::from_utf8_lossy(text));
                    }
                    part => decider.record_response_part(part, || self.client.author()),
                }
            }
            decider.end_batch();
            decider.cells.record_duration(took.get(), replies);
        });

        if let Some(database) = self.next_database.take_if(|_| request.is_complete())
            && is_executed_transaction(last)
        {
            self.database = database;
        }
    }
}

/// Returns whether `reply` is a non-empty array, as opposed to an error or the null of an aborted
/// `EXEC`.
fn is_executed_transaction(reply: &[u8]) -> bool {
    matches!(reply, [b'*', b'1'..=b'9', ..])
}

fn unserved_cause(problem: ProblemKind) -> UnservedCause {
    match problem {
        ProblemKind::UnknownCommand => UnservedCause::UnknownCommand,
        ProblemKind::RefusedScript => UnservedCause::RefusedScript,
        ProblemKind::FailedCommand => UnservedCause::FailedCommand,
    }
}
