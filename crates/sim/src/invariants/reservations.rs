//! Invariant: once all reservations have ended, their counter holds exactly the settled units, even
//! if settlements were repeated or late.

pub(in super::super) fn check(used: u64, settled: u64) -> Result<(), String> {
    if used == settled {
        return Ok(());
    }
    Err(format!("clients have settled {settled} units, but the counter has {used}"))
}
