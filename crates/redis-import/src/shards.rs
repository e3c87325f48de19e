//! Copies a Redis Cluster whose slots may move during the copy.
//!
//! Scanning each master once is not enough: a key can migrate from a master that has not been
//! scanned to one that has. The topology is therefore read before and after each pass, and a slot
//! is complete only if its claims did not change. Later passes rescan the masters of the other
//! slots.
//!
//! A slot whose migration stays open needs two stable passes. Its keys move in only one direction,
//! so a key that the first pass missed does not move during the second.

use std::collections::{HashMap, HashSet};
use std::slice;
use std::thread;
use std::time::Duration;

use crate::copy::Copier;
use crate::error::Error;
use crate::topology::{SLOTS, Topology};

const PASSES_MAX: usize = 20;

/// Gives a migration or a failover time to finish.
const PASS_DELAY: Duration = Duration::from_millis(250);

struct PendingSlot {
    slot: usize,
    /// Consecutive passes in which the slot's claims did not change and no scan of a claimant
    /// failed with a retryable error.
    stable_passes: u8,
}

/// Copies the keys of all masters, and records any slots that may be incomplete in the tally.
pub(crate) fn copy_cluster(copier: &mut Copier, mut topology: Topology) -> Result<(), Error> {
    let mut pending: Vec<PendingSlot> =
        (0..SLOTS).map(|slot| PendingSlot { slot, stable_passes: 0 }).collect();
    let mut failed_masters = HashMap::new();

    for pass in 0..PASSES_MAX {
        if pass > 0 {
            thread::sleep(PASS_DELAY);
        }
        let claims = pending.iter().flat_map(|PendingSlot { slot, .. }| &topology.claims[*slot]);
        let claimants: HashSet<&str> = claims.map(|claim| claim.node.as_str()).collect();
        failed_masters = scan(copier, &topology, |id| pass == 0 || claimants.contains(id))?;

        let after = topology.refresh(&mut copier.dialer);
        let mut unreachable = Vec::new();
        pending.retain_mut(|PendingSlot { slot, stable_passes }| {
            let claims = &topology.claims[*slot];
            let is_scanned = claims.iter().all(|claim| !failed_masters.contains_key(&claim.node));
            let is_stable = is_scanned && *claims == after.claims[*slot];
            *stable_passes = if is_stable { *stable_passes + 1 } else { 0 };

            let is_reachable = topology.covers_slot(*slot);
            let passes_needed = if is_reachable && claims.len() == 1 { 1 } else { 2 };
            let is_done = *stable_passes >= passes_needed;
            if is_done && !is_reachable {
                unreachable.push(*slot);
            }
            !is_done
        });

        if !unreachable.is_empty() {
            let unscanned = &mut copier.tally.unscanned;
            unscanned.insert(format!(
                "no master responded for the slots {}",
                format_ranges(&unreachable)
            ));
            unscanned.extend(after.errors.iter().map(ToString::to_string));
        }
        if pending.is_empty() {
            return Ok(());
        }
        topology = after;
    }

    let slots: Vec<usize> = pending.iter().map(|PendingSlot { slot, .. }| *slot).collect();
    copier.tally.unscanned.extend(failed_masters.values().map(ToString::to_string));
    copier.tally.unscanned.insert(format!(
        "in {PASSES_MAX} scans, the slots {} kept moving or their masters failed; import again \
         when the cluster is stable",
        format_ranges(&slots)
    ));
    Ok(())
}

/// Copies the keys of the selected masters. Returns the errors that warrant another pass, by node
/// id.
fn scan(
    copier: &mut Copier,
    topology: &Topology,
    is_selected: impl Fn(&str) -> bool,
) -> Result<HashMap<String, Error>, Error> {
    let mut failed_masters = HashMap::new();
    for master in topology.masters.iter().filter(|master| is_selected(&master.node.id)) {
        let server = copier.dialer.open(slice::from_ref(&master.route));
        match server.and_then(|mut server| copier.copy_server(&mut server, Some(topology))) {
            Ok(()) => {}
            Err(error) if error.is_fatal() => return Err(error),
            Err(error @ Error::Refused { .. }) => {
                copier.tally.unscanned.insert(error.to_string());
            }
            Err(error) => {
                failed_masters.insert(master.node.id.clone(), error);
            }
        }
    }
    Ok(failed_masters)
}

/// Formats sorted slots as in `0-5, 9`.
fn format_ranges(slots: &[usize]) -> String {
    let texts = slots.chunk_by(|slot, next| slot + 1 == *next).map(|adjacent| match adjacent {
        [first, .., last] => format!("{first}-{last}"),
        _ => adjacent[0].to_string(),
    });
    texts.collect::<Vec<_>>().join(", ")
}
