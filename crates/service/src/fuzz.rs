//! Services for the fuzz targets. They run the example policies, and a small policy whose limits a
//! few requests can exhaust.

use std::cell::RefCell;
use std::sync::Arc;

use tokio::runtime::{Builder, Runtime};
use tollkeeper_engine::key::Seed;
use tollkeeper_engine::state::State;
use tollkeeper_engine::time::{Nanos, UtcTime};
use tollkeeper_platform::clock::Clock;
use tollkeeper_policy::{EXAMPLES, Mode, OverrideRecord, Policy, Source};

use super::tests::{Log, moment};
use super::{LoadedPolicy, Service, cap_inline, cap_limits};

const SEED: Seed = Seed::new([7; 16]);

const SMALL: Source<'static> = Source {
    name: "small",
    text: "schema = 1
[api.small]
class.read = ['GET *']
class.write = ['POST /v1/things/:id']
[api.small.limit]
team = { on = 'read', per = ['team'], bucket = '3/min' }
user = { on = 'write', per = ['user'], sliding = '2/min, 5/day', charge = 'always' }
day = { per = ['team'], calendar = '6/day' }
slots = { on = 'write', per = ['user'], concurrent = 2, lease = '1min', missing = 'skip' }
all = { fixed = '9/hour', mode = 'shadow' }
held = { on = 'write', per = ['team'], level = 4, meter = 'stored' }
[api.small.headers]
preset = 'x-ratelimit'
[api.small.denied]
body = '{\"error\": \"{binding.name}\", \"after\": {retry_after}}'
",
};

/// How often a cached service is used before it is rebuilt. Each use registers another worker's
/// metric counters, which take about 400 KB until the service is dropped. All cached services
/// together must stay well below libFuzzer's limit of 2 GB.
const USES_MAX: u32 = 100;

/// The configuration of a fuzzed service.
#[derive(Clone, Copy, Default)]
pub struct ServiceKind {
    pub is_clustered: bool,
    pub is_overridden: bool,
}

/// Returns a service with empty state and capacity for `keys_max` counters.
///
/// Building a service is slow, so each thread caches one per [`ServiceKind`] and resets it between
/// inputs.
pub fn service(kind: ServiceKind, keys_max: u64) -> Arc<Service> {
    /// For each `ServiceKind`, the number of uses and the service.
    type Cache = [Option<(u32, Arc<Service>)>; 4];
    thread_local!(static CACHE: RefCell<Cache> = const { RefCell::new([const { None }; 4]) });
    let index = usize::from(kind.is_clustered) + 2 * usize::from(kind.is_overridden);
    let service = CACHE.with_borrow_mut(|cache| {
        let cached = &mut cache[index];
        if cached.as_ref().is_none_or(|(uses, _)| *uses >= USES_MAX) {
            *cached = Some((0, build_service(kind)));
        }
        let (uses, service) = cached.as_mut().expect("there is one");
        *uses += 1;
        Arc::clone(service)
    });

    service.state.restore(State::new(keys_max, &SEED).empty_contents());
    cap_inline(&service.state.table());
    cap_limits(&service.state, &service.policy.load().policy);
    service.local_fallback().set_counter_bytes_max(1 << 20);
    service.clock.sync_to_entry(moment());
    service
}

fn build_service(kind: ServiceKind) -> Arc<Service> {
    let sources: Vec<Source<'_>> = EXAMPLES.into_iter().chain([SMALL]).collect();
    let policy = Policy::compile(&sources, &SEED).unwrap_or_else(|errors| panic!("{errors}"));
    let loaded = LoadedPolicy::new(policy, "fuzz".to_owned(), UtcTime::default());
    let service = Service::new(1000, 10, [9; 16], &SEED, Clock::start(), loaded);
    let service = service.expect("there are numbers");
    if kind.is_overridden {
        override_limits(&service);
    }
    if kind.is_clustered {
        Log::decides_for(&service);
    }
    service
}

fn override_limits(service: &Service) {
    let key = |name: &str, value: &str| Some(vec![(name.to_owned(), value.to_owned())]);
    let set_at = moment().utc;
    for (limit, key, quota, mode) in [
        ("team", key("team", "t1"), Some("2/min burst 5"), None),
        ("user", key("user", "u1"), Some("4/min, 9/day"), None),
        ("held", None, Some("9"), None),
        ("slots", key("user", "y"), None, Some(Mode::Off)),
        ("all", None, None, Some(Mode::Enforce)),
    ] {
        let record = OverrideRecord {
            layer: 0,
            api: "small".to_owned(),
            limit: limit.to_owned(),
            key,
            quota: quota.map(str::to_owned),
            mode,
            until: Some(set_at.after(Nanos::from_secs(3600))),
            set_at,
            author: String::new(),
            reason: String::new(),
        };
        assert!(
            service
                .records()
                .apply_change(tollkeeper_policy::OperatorChange::SetOverride(record))
                .is_ok(),
            "an override of {limit}"
        );
    }
}

/// Runs `future` to completion. The mock cluster behind [`service`] responds immediately.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    thread_local!(static RUNTIME: Runtime =
        Builder::new_current_thread().enable_time().build().expect("a runtime"));
    RUNTIME.with(|runtime| runtime.block_on(future))
}
