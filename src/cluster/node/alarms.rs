//! Alarms: what an operator must act on. The log, `cluster status` and the metrics all take them
//! from here, and `docs/cluster.md` has a row for each.

use std::sync::atomic::Ordering;

use crate::clock::LEAD_NANOS_MIN;
use crate::cluster::host::Disk;
use crate::engine::time::SECOND;

use super::ClusterNode;

impl<S: Disk> ClusterNode<S> {
    /// Returns the name of each alarm. A raised alarm also has a text that says what is wrong and
    /// what to do.
    pub fn alarms(&self) -> [(&'static str, Option<String>); 5] {
        let disk = self.disk_use();
        let disk_low = disk.free.filter(|_| disk.is_low).map(|free| {
            format!(
                "the disk has {} MiB left, but the log and snapshots need {} MiB: make room, or lower \
                 --log-max-bytes",
                free >> 20,
                disk.free_min() >> 20
            )
        });
        let log_full = disk.is_stuck.then(|| {
            format!(
                "the log has {} MiB and cannot grow, so this node takes no requests: make room on the \
                 disk, or raise --log-max-bytes",
                disk.log >> 20
            )
        });
        let failure = self.counts.own_snapshot.borrow().clone().and_then(Result::err);
        let snapshot_failed =
            failure.map(|why| format!("the last snapshot failed, so the log cannot shrink: {why}"));
        let diverged = self.counts.diverged.load(Ordering::Relaxed).then(|| {
            "two nodes have different counters at the same log entry: replace the one that differs \
             from the majority"
                .to_owned()
        });
        [
            ("disk_low", disk_low),
            ("log_full", log_full),
            ("snapshot_failed", snapshot_failed),
            ("clock", self.clock_alarm()),
            ("diverged", diverged),
        ]
    }

    fn clock_alarm(&self) -> Option<String> {
        let (now, found) = self.clock()?;
        let own = now.aligned().as_nanos();
        let way = if own > found.target { "ahead of" } else { "behind" };
        let effect =
            if now.calendar() > now.utc { ", so calendar windows stand still" } else { "" };
        // No alarm while this node catches up: its own time is old, but the cluster's may be right.
        let is_off = own.abs_diff(found.target) > LEAD_NANOS_MIN && found.skip_to.is_none();
        is_off.then(|| {
            format!(
                "the cluster is {} s {way} the clocks of most machines{effect}: check these clocks. If \
                 they are right, run `tollkeeper cluster clock --repair`",
                own.abs_diff(found.target) / SECOND
            )
        })
    }
}
