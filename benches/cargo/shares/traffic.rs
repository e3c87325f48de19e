//! Generates the schedule of checks: which subject calls which node, and when. The schedule is the
//! same in every run.

use std::time::Duration;

/// Each subject's limit, in checks per [`WINDOW`]. It applies to any interval of that length.
pub(crate) const QUOTA: usize = 60;
pub(crate) const WINDOW: Duration = Duration::from_secs(60);

const SUBJECTS: usize = 50_000;

/// The subject of [`greedy`].
pub(crate) const GREEDY: usize = SUBJECTS;

/// Checks per second from all ordinary customers, if none of them held back.
const RATE_MAX: f64 = 500.0;

/// One arrival in five is a burst, which has four checks on average.
const CHECKS_PER_ARRIVAL: f64 = 1.6;
const BURST_SECONDS: f64 = 0.005;

#[derive(Clone, Copy)]
pub(crate) struct Check {
    /// From the start of the run.
    pub(crate) due_after: Duration,
    pub(crate) subject: usize,
    /// From 0 to 2.
    pub(crate) node: usize,
}

/// The n-th subject wants 1/n of what the first wants (Zipf). But nine subjects in ten average at
/// most 60 % of their limit, and the tenth at most 200 %. One arrival in five is a burst of 2 to 6
/// checks. The checks go round the nodes.
pub(crate) fn ordinary(span: Duration) -> Vec<Check> {
    let harmonic: f64 = (1..=SUBJECTS).map(|rank| 1.0 / rank as f64).sum();
    let limit = QUOTA as f64 / WINDOW.as_secs_f64();
    let mut total = 0.0;
    let sums = (0..SUBJECTS).map(|subject| {
        let demand = RATE_MAX / harmonic / (subject + 1) as f64;
        total += demand.min(limit * if subject % 10 == 3 { 2.0 } else { 0.6 });
        total
    });
    let sums: Vec<f64> = sums.collect();

    let (mut random, mut seconds, mut arrivals) = (Random(1), 0.0, Vec::new());
    while seconds < span.as_secs_f64() {
        let point = random.fraction() * total;
        let subject = sums.partition_point(|sum| *sum < point);
        let count = if random.fraction() < 0.2 { 2 + (5.0 * random.fraction()) as u32 } else { 1 };
        for _ in 0..count {
            let due_after = Duration::from_secs_f64(seconds + BURST_SECONDS * random.fraction());
            arrivals.push((due_after, subject));
        }
        seconds -= (1.0 - random.fraction()).ln() * CHECKS_PER_ARRIVAL / total;
    }
    arrivals.sort_unstable();
    let nodes = (0..3).cycle();
    let checks = arrivals.into_iter().zip(nodes);
    checks.map(|((due_after, subject), node)| Check { due_after, subject, node }).collect()
}

/// Four times per second, one customer requests four units at once from each node. That is more
/// than the node's share, which is three.
pub(crate) fn greedy(span: Duration) -> impl Iterator<Item = Check> {
    let times = (0..).map(|step| step * Duration::from_millis(250));
    times.take_while(move |due_after| *due_after < span).flat_map(|due_after| {
        (0..12).map(move |place| Check { due_after, subject: GREEDY, node: place % 3 })
    })
}

/// SplitMix64.
struct Random(u64);

impl Random {
    /// At least 0, and less than 1.
    fn fraction(&mut self) -> f64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let bits = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let bits = (bits ^ (bits >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        ((bits ^ (bits >> 31)) >> 11) as f64 / (1_u64 << 53) as f64
    }
}
