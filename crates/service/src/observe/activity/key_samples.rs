//! Samples checks to find the busiest keys, because counting every check by key would cost a hash
//! table lookup per check.
//!
//! A worker samples one in `weight` checks, and counts each sample `weight` times. The weight
//! doubles after every `SAMPLES_PER_STEP` samples and halves once per second, up to `WEIGHT_MAX`. So
//! light traffic is counted exactly, and heavy traffic costs almost nothing.
//!
//! The samples are chosen by a Weyl sequence. Unlike a fixed stride, that sequence does not align
//! with periodic traffic.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};

use crate::lock;

use super::summary::{Ranking, Summary};

const SAMPLES_PER_STEP: u32 = 32;

const WEIGHT_MAX: u32 = 256;

/// 2³² divided by the golden ratio.
const PHASE_STEP: u32 = 0x9e37_79b9;

/// The collector's end, with one buffer per worker.
#[derive(Default)]
pub(super) struct KeySamples(Mutex<Vec<Arc<SharedSamples>>>);

/// One worker's end.
pub(super) struct KeySampler {
    phase: u32,
    shared: Arc<SharedSamples>,
}

struct SharedSamples {
    /// A check is sampled if the phase is at most this. Relaxed ordering is enough, because a stale
    /// value only gives one sample the wrong weight.
    threshold: AtomicU32,
    buffer: Mutex<SampleBuffer>,
}

struct SampleBuffer {
    summary: Summary,
    weight: u32,
    /// The number of samples since `weight` was last set.
    samples: u32,
}

impl KeySampler {
    /// Counts a check, and returns whether to sample it.
    #[inline]
    pub(super) fn is_due(&mut self) -> bool {
        self.phase = self.phase.wrapping_add(PHASE_STEP);
        self.phase <= self.shared.threshold.load(Ordering::Relaxed)
    }

    /// Calls `count` with the summary and the sample's weight. Never blocks: the sample is skipped
    /// while the collector reads the summary.
    pub(super) fn sample(&self, count: &mut dyn FnMut(&mut Summary, u64)) {
        let Ok(mut buffer) = self.shared.buffer.try_lock() else { return };
        let weight = buffer.weight;
        count(&mut buffer.summary, weight.into());

        buffer.samples += 1;
        if buffer.samples == SAMPLES_PER_STEP {
            self.shared.set_weight(&mut buffer, weight * 2);
        }
    }
}

impl SharedSamples {
    fn set_weight(&self, buffer: &mut SampleBuffer, weight: u32) {
        buffer.weight = weight.clamp(1, WEIGHT_MAX);
        buffer.samples = 0;
        self.threshold.store(u32::MAX / buffer.weight, Ordering::Relaxed);
    }
}

impl KeySamples {
    /// Adds a worker's buffer, which is never removed.
    pub(super) fn open(&self) -> KeySampler {
        let summary = Summary::preallocated(Ranking::Busiest);
        let shared = Arc::new(SharedSamples {
            threshold: AtomicU32::new(u32::MAX),
            buffer: Mutex::new(SampleBuffer { summary, weight: 1, samples: 0 }),
        });
        lock(&self.0).push(Arc::clone(&shared));
        KeySampler { phase: 0, shared }
    }

    /// Moves the samples of all workers into `all`. Call it once per second.
    pub(super) fn collect(&self, all: &mut Summary) {
        for shared in lock(&self.0).iter() {
            let mut buffer = lock(&shared.buffer);
            let weight = buffer.weight / 2;
            shared.set_weight(&mut buffer, weight);
            if buffer.summary.is_empty() {
                continue;
            }

            let samples = buffer.summary.clone();
            buffer.summary.clear();
            drop(buffer);
            all.merge(&samples);
            all.shrink();
        }
    }
}
