//! Gets the store's answers to the commands of one read, and passes on what they tell besides
//! replies.

use std::sync::Arc;

use tollkeeper_engine::time::Now;
use tollkeeper_redis::request::{Note, Trouble};
use tollkeeper_service::{Service, SharedDecider, StoreRequest, UnservedCause};

use super::session::Session;

impl Session {
    /// Asks the store for the next [`Unit`](tollkeeper_redis::request::Unit)s of a request. Their
    /// answer replaces the earlier one in `request`.
    pub(super) async fn ask_store(
        &mut self,
        service: &Arc<Service>,
        decider: &SharedDecider,
        request: &mut StoreRequest,
        now: impl Fn() -> Now,
    ) {
        let began = now();
        request.clear_answer();
        request.ask(service, &now).await;
        let took = now().time.since(began.time);

        let mut replies = 0;
        let mut last = &[][..];
        decider.with(|decider| {
            for note in Note::all(&request.answer) {
                match note {
                    Note::Reply(reply) => {
                        replies += 1;
                        last = reply;
                    }
                    Note::Watched(versions) => self.transaction.note_watched(versions),
                    Note::Trouble(trouble, text) => {
                        self.client
                            .reporter
                            .report(cause_of(trouble), &String::from_utf8_lossy(text));
                    }
                    note => decider.count_note(note, || self.client.author()),
                }
            }
            decider.end_batch();
            decider.cells.duration(took.get(), replies);
        });

        if let Some(database) = self.next_database.take_if(|_| request.is_answered())
            && is_performed_transaction(last)
        {
            self.database = database;
        }
    }
}

/// Whether the reply to an `EXEC` is an array with items. One that aborts has none.
fn is_performed_transaction(reply: &[u8]) -> bool {
    matches!(reply, [b'*', b'1'..=b'9', ..])
}

fn cause_of(trouble: Trouble) -> UnservedCause {
    match trouble {
        Trouble::UnknownCommand => UnservedCause::UnknownCommand,
        Trouble::RefusedScript => UnservedCause::RefusedScript,
        Trouble::FailedCommand => UnservedCause::FailedCommand,
    }
}
