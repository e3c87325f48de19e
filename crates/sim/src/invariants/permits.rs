//! Invariant: clients never hold more permits than the limit allows, and no permit id is issued
//! twice.
//!
//! A permit is certainly held from the reply until a release is sent, or until its lease ends by
//! the fastest possible clock.

use tollkeeper_engine::permit::PermitId;

use super::super::limits::LEASE;

const CLOCK_ERROR_PPM: u64 = 2000;

#[derive(Default)]
pub(in super::super) struct Permits {
    issued: Vec<HeldPermit>,
}

struct HeldPermit {
    id: PermitId,
    units: u64,
    /// The limit under which the permit was issued.
    limit: u64,
    from: u64,
    until: u64,
}

fn earliest_expiry(called_at: u64) -> u64 {
    called_at + LEASE.get() / (1_000_000 + CLOCK_ERROR_PPM) * 1_000_000
}

impl Permits {
    pub(in super::super) fn on_issued(
        &mut self,
        id: PermitId,
        units: u64,
        limit: u64,
        called: u64,
        replied: u64,
    ) {
        let until = earliest_expiry(called);
        self.issued.push(HeldPermit { id, units, limit, from: replied, until });
    }

    /// Ends the permit's interval. Call it when the release is sent, because it can take effect
    /// from then on.
    pub(in super::super) fn on_release(&mut self, id: PermitId, at: u64) {
        for issued in self.issued.iter_mut().filter(|issued| issued.id == id) {
            issued.until = issued.until.min(at);
        }
    }

    pub(in super::super) fn check(&self) -> Result<(), String> {
        for at in self.issued.iter().map(|issued| issued.from) {
            let held =
                self.issued.iter().filter(|issued| (issued.from..issued.until).contains(&at));
            // Lowering a limit takes no permit away, so the highest limit among them applies.
            let (in_use, limit) = held.fold((0, 0), |(in_use, limit), issued| {
                (in_use + issued.units, issued.limit.max(limit))
            });
            if in_use > limit {
                let at = at as f64 / 1e9;
                return Err(format!(
                    "at most {limit} permits may be held, but {in_use} are at {at:.3} s"
                ));
            }
        }
        let mut ids: Vec<[u8; 16]> = self.issued.iter().map(|issued| issued.id.0).collect();
        ids.sort_unstable();
        match ids.windows(2).find(|pair| pair[0] == pair[1]) {
            Some(pair) => Err(format!("permit {:?} was given twice", PermitId(pair[0]))),
            None => Ok(()),
        }
    }
}
