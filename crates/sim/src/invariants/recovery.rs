//! Invariant (liveness): once the faults end, every node decides requests again, and all nodes
//! converge.

/// How soon after the faults end every node must have decided a request.
pub(in super::super) const RECOVERY_TICKS_MAX: u64 = 10_000;

/// How soon after the last new request all clients must be done, and all nodes at the same index.
pub(in super::super) const CONVERGENCE_TICKS_MAX: u64 = 15_000;

pub(in super::super) fn check_all_decide(nodes_deciding: &[bool]) -> Result<(), String> {
    if nodes_deciding.iter().all(|decides| *decides) {
        return Ok(());
    }
    Err(format!(
        "{RECOVERY_TICKS_MAX} ms after all faults ended, not every node decides: {nodes_deciding:?}"
    ))
}

pub(in super::super) fn check_converged(applied: &[u64], waiting: usize) -> Result<(), String> {
    if waiting == 0 && applied.windows(2).all(|pair| pair[0] == pair[1]) {
        return Ok(());
    }
    Err(format!(
        "{CONVERGENCE_TICKS_MAX} ms later nodes have applied {applied:?}, and {waiting} clients wait"
    ))
}
