//! Explains why a limit or a charge cannot be decided from quota shares (`answer = "memory"`).
//!
//! This module only produces messages. The engine makes the decision.

use tollkeeper_engine::charge::{Charge, ChargeOn};
use tollkeeper_engine::quota::{Align, Kind, Quota};
use tollkeeper_engine::shares::Share;
use tollkeeper_engine::time::Nanos;

use crate::text::keywords::AnswerFrom;

use super::Limit;
use super::overrides::Override;

/// Why a limit has no quota share, with advice for the policy's author.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NoShareReason {
    /// A clause about the limit, such as "it has `block`".
    pub reason: String,
    pub help: String,
}

impl Limit {
    /// Returns the reason if this limit asks for a share, keeps counters, and has no share.
    pub fn unmet_share_request(&self) -> Option<NoShareReason> {
        let wants_share = self.charging.answer == AnswerFrom::Memory
            && self.capacity.counted_quotas().next().is_some();
        if wants_share { self.no_share_reason() } else { None }
    }

    /// Returns why `charge`, which must keep a counter, always goes through the log in a cluster of
    /// `nodes` nodes. Returns `None` if a share can cover it.
    pub(in crate::runtime) fn log_required_reason(
        &self,
        charge: &Charge,
        overridden: Option<Override>,
        nodes: u64,
    ) -> Option<String> {
        let name = self.qualified_name();
        let measure = self.capacity.quota_context.measure;
        let Some(share) = self.share else {
            let reason = match self.capacity.counted_quotas().next() {
                Some(_) => self.no_share_reason()?.reason,
                None => "only its override has a quota".to_owned(),
            };
            return Some(format!("limit `{name}` has no quota share: {reason}"));
        };

        let units = measure.format_amount(share.units);
        let is_small = Share::units_max(&charge.quota) < share.units;
        if is_small || charge.quota.limit() < share.units.saturating_mul(nodes) {
            let owner = match overridden.and_then(|overridden| overridden.quota) {
                Some(_) => "the override's",
                None if self.capacity.quotas.reads_tier() => "this tier's",
                None => "this request's",
            };
            let quota = self.format_quota(&charge.quota);
            let description = match Share::quota_min(&charge.quota).filter(|_| is_small) {
                Some(parts) => {
                    format!("a share of {units}, which needs a quota {parts} times that size")
                }
                None => format!("{nodes} nodes with a share of {units} each"),
            };
            return Some(format!(
                "{owner} quota of `{name}`, {quota}, is too small for {description}"
            ));
        }

        (charge.cost > share.units).then(|| {
            let cost = measure.format_amount(charge.cost);
            format!("the cost of {cost} exceeds the quota share of `{name}`, which is {units}")
        })
    }

    /// Returns `None` if the limit has a share.
    pub(crate) fn no_share_reason(&self) -> Option<NoShareReason> {
        const NEEDS_NOTHING: &str =
            "remove `answer`: the other limits can answer from memory without it";
        const KINDS: &str =
            "only `bucket`, `sliding`, `fixed` and `calendar` limits can use quota shares";
        const CHARGE: &str = "only limits with `charge = \"allowed\"` can use quota shares";
        if self.share.is_some() {
            return None;
        }

        let context = &self.capacity.quota_context;
        let (reason, help) = match (self.kind(), self.charging.on) {
            (Kind::Cap, _) => ("a cap has no counter, so it needs no quota share", NEEDS_NOTHING),
            (Kind::Concurrent, _) => ("it is a `concurrent` limit", KINDS),
            (Kind::Level, _) => ("it is a `level` limit", KINDS),
            (Kind::Prepaid, _) => ("it is a prepaid balance", KINDS),
            (_, ChargeOn::Always) => ("it has `charge = \"always\"`", CHARGE),
            (_, ChargeOn::Retroactive) => ("it has `charge = \"debt\"`", CHARGE),
            (_, ChargeOn::Report) => ("it counts reports", CHARGE),
            _ if self.chain.is_in_chain() => (
                "it is part of a chain",
                "units that are written off after a crash must not be billed as overage",
            ),
            _ if self.capacity.scale.is_some() => {
                ("it has `scale`", "a quota share requires a quota that is known in advance")
            }
            _ if self.charging.clears.is_some() => {
                ("it has `clear`", "clearing a counter must go through the Raft log")
            }
            _ if self.charging.delay.is_some() => {
                ("it has `delay`", "delayed requests must be ordered by the Raft log")
            }
            _ if context.block != Nanos::ZERO => {
                ("it has `block`", "only a sliding window without `block` can use quota shares")
            }
            _ if context.align == Align::First => (
                "it has `align = \"first\"`",
                "only fixed windows with `align = \"clock\"` can use quota shares",
            ),
            _ if Share::for_limit(self.id, self.capacity.counted_quotas()).is_some() => {
                ("it has `answer = \"log\"`", "write `answer = \"memory\"`")
            }
            _ => match self.capacity.counted_quotas().max_by_key(|quota| quota.limit()) {
                Some(largest) => return Some(self.too_small_reason(largest)),
                None => {
                    ("an unlimited quota has no counter, so it needs no quota share", NEEDS_NOTHING)
                }
            },
        };
        Some(NoShareReason { reason: reason.to_owned(), help: help.to_owned() })
    }

    fn too_small_reason(&self, largest: &Quota) -> NoShareReason {
        let quota = self.format_quota(largest);
        let Some(units_min) = Share::quota_min(largest) else {
            return NoShareReason {
                reason: format!("{quota} takes more than 366 days to refill"),
                help: "raise the rate, or lower the burst".to_owned(),
            };
        };

        let label = if self.kind() == Kind::Bucket { "a burst" } else { "a quota" };
        let reason = if self.capacity.counted_quotas().all(|quota| quota == largest) {
            format!("{quota} is too small for a share")
        } else {
            format!("even its largest quota, {quota}, is too small for a share")
        };

        let units_min = self.capacity.quota_context.measure.format_amount(units_min);
        NoShareReason { reason, help: format!("a share needs {label} of at least {units_min}") }
    }
}
