//! Reservations lose no unit and leak none. Once the last one has ended, their counter holds
//! exactly what was settled, however often or late a settlement came.

/// Compares the counter with the sum of all settlements.
pub(in super::super) fn check(used: u64, settled: u64) -> Result<(), String> {
    if used == settled {
        return Ok(());
    }
    Err(format!("clients have settled {settled} units, but the counter has {used}"))
}
