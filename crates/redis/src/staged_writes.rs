//! The uncommitted writes of one atomic unit, and its view of the store.
//!
//! A unit that exceeds its budget must change nothing, and a running script must not hold a lock
//! that `apply` needs. Commands therefore work on private copies of the keys that they open. A read
//! sees the unit's own writes, then the leader's pending effects, then the store. The evaluator
//! commits or discards the writes when the unit ends.
//!
//! Operations charge the budget but do not fail. Once the budget is exceeded, writes may be
//! skipped, and the whole unit must be discarded.
//!
//! Commands use Unix time, whereas the store keeps expiry times in cluster time, which is immune to
//! clock steps. This module converts between the two.

pub(crate) mod legacy;
mod unique_time;

use core::ops::Range;
use std::collections::BTreeMap;
use std::sync::LazyLock;

use tollkeeper_engine::state::State;
use tollkeeper_engine::store::effects::{encode_splice, ranges_backwards, shorten_removals};
use tollkeeper_engine::store::{
    DATABASES, ITEMS_MAX, Items, KeyLabel, Location, NAME_BYTES_MAX, NEVER, REPEATED_BYTES_MAX,
    RepeatedItem, Store, StoreEntry, Value, ValueKind, is_cleared, millis,
};
use tollkeeper_engine::time::Now;
use unique_time::UniqueTime;

use super::budget::{BYTES_MAX, ExceededResource, LARGE_KEY_BYTES, WorkBudget};
use super::change::{Clear, KeyChange, PreviousState};
use super::pending_effects::PendingEffects;
use super::thresholds::Thresholds;

/// The maximum total size of one key's items.
pub const VALUE_BYTES_MAX: usize = 256 << 20;

/// How many bytes can be copied for one step.
pub const BYTES_PER_STEP: usize = 32;

/// A value up to this size that expires [soon](Thresholds::expiring_millis) is replicated whole
/// instead of as splices.
const EXPIRING_BYTES_MAX: usize = 32 << 10;

/// The cost of one operation on a key.
const KEY_STEPS: usize = 20;

/// The memory charged for each open key, besides its name.
const KEY_BYTES: usize = 512;

/// The memory charged for each item, besides its content.
const ITEM_BYTES: usize = 16;

/// The cost of listing one key.
const NAME_STEPS: usize = 4;

/// A handle to an open key, valid only for the [`StagedWrites`] that returned it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyId(usize);

struct OpenKey {
    location: Location,
    database: u8,
    /// A range of `StagingBuffers::names`.
    name: Range<usize>,
    /// `None` if the key does not exist.
    value: Option<Value>,
    /// The key's state before this unit, or `None` if it did not exist or has been cleared.
    previous: Option<PreviousState>,
    is_changed: bool,
    /// The encoded edits since the key was opened, or `None` if the value must be replicated whole.
    splices: Option<Vec<u8>>,
}

/// State that is reused between units, mostly to avoid allocation.
#[derive(Default)]
pub(super) struct StagingBuffers {
    keys: Vec<OpenKey>,
    /// The concatenated names of `keys`.
    names: Vec<u8>,
    /// Scratch space for `StoreEntry::new`.
    head: Vec<u8>,
    time_source: UniqueTime,
}

/// A key larger than [`LARGE_KEY_BYTES`], to name in the report if the unit fails. Ordered by size.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LargeKey {
    pub(super) bytes: usize,
    pub(super) name: Vec<u8>,
}

/// A unit's uncommitted writes, layered over the store.
pub struct StagedWrites<'a> {
    state: &'a State,
    pending: &'a PendingEffects,
    buffers: &'a mut StagingBuffers,
    /// Bulk deletions, which must be applied before the changes to keys.
    pub(super) clears: Vec<Clear>,
    /// The memory charged for keys and items so far.
    memory_bytes: usize,
    pub(super) largest: Option<LargeKey>,
    /// Unix time minus cluster time, in milliseconds.
    unix_offset: i64,
    /// The time at which the unit started. Keys do not expire during a unit.
    pub now: Now,
    clock: &'a dyn Fn() -> Now,
    /// Computes the store's capacity, from which the capacity for script texts is derived.
    pub(super) store_bytes_max: &'a dyn Fn() -> u64,
    pub(super) thresholds: Thresholds,
    /// The selected database.
    pub database: u8,
    /// The number of the [limiter](crate::limiters) to attribute changed keys to. 0 leaves each
    /// key's attribution unchanged.
    pub limiter: u8,
    pub budget: WorkBudget,
}

impl<'a> StagedWrites<'a> {
    pub(super) fn new(
        state: &'a State,
        pending: &'a PendingEffects,
        buffers: &'a mut StagingBuffers,
        now: Now,
        clock: &'a dyn Fn() -> Now,
        budget: WorkBudget,
    ) -> Self {
        let kept_bytes = buffers.names.capacity() + buffers.keys.capacity() * KEY_BYTES;
        if kept_bytes > NAME_BYTES_MAX {
            *buffers =
                StagingBuffers { time_source: buffers.time_source, ..StagingBuffers::default() };
        }
        buffers.keys.clear();
        buffers.names.clear();

        let unix_offset = (now.utc.as_nanos() as i64).saturating_sub(now.time.as_nanos() as i64);
        // Cluster time starts at 1 ns, which must not round the offset down by a whole millisecond.
        let unix_offset = unix_offset.saturating_add(1).div_euclid(1_000_000);

        Self {
            state,
            pending,
            buffers,
            clears: Vec::new(),
            memory_bytes: 0,
            largest: None,
            unix_offset,
            now,
            clock,
            store_bytes_max: &|| 0,
            thresholds: Thresholds::DEFAULT,
            database: 0,
            limiter: 0,
            budget,
        }
    }

    /// Returns the unit's Unix time in milliseconds.
    pub fn millis(&self) -> i64 {
        millis(self.now.time) + self.unix_offset
    }

    /// Returns the unit's Unix time in microseconds.
    pub fn micros(&self) -> i64 {
        (self.now.utc.as_nanos() / 1000) as i64
    }

    /// Returns the Unix time in microseconds for `TIME`. As in Redis, this time advances during a
    /// script. Successive calls return distinct values unless the clock is paused.
    pub fn next_micros(&mut self) -> i64 {
        self.buffers.time_source.next_micros((self.clock)().utc.as_nanos())
    }

    /// Charges `steps`. Returns `false` if the budget is exceeded, and the caller should then stop
    /// looping.
    pub fn spend(&mut self, steps: usize) -> bool {
        self.budget.spend(steps as u64).is_ok()
    }

    /// Opens a key in the selected database. The key need not exist. Each command must open its
    /// keys again.
    pub fn open(&mut self, name: &[u8]) -> KeyId {
        self.open_in(self.database, name)
    }

    /// Opens a key in `database`. Opening a key again returns the same id.
    pub fn open_in(&mut self, database: u8, name: &[u8]) -> KeyId {
        self.spend(KEY_STEPS + self.buffers.keys.len() / 8 + name.len() / BYTES_PER_STEP);
        let store = self.state.store();
        let location = store.location(database, name);
        if let Some(at) = self.buffers.keys.iter().rposition(|key| key.location == location) {
            // As in Redis, a collection that has become empty no longer exists.
            self.buffers.keys[at].value.take_if(|value| value.items.is_empty());
            return KeyId(at);
        }

        let entry = self.find(&store, location, database, name);
        let previous = entry
            .map(|entry| PreviousState { bytes: entry.bytes(), expires_at: entry.expires_at() });
        let mut value = None;
        let mut splices = None;
        let mut legacy_value = None;
        if let Some(entry) = entry {
            match entry.value() {
                Ok(found) => {
                    value = Some(found);
                    splices = (!entry.is_short()).then(Vec::new);
                }
                Err(old) => legacy_value = Some((old.clone(), entry.clone())),
            }
        }
        drop(store);

        let StagingBuffers { keys, names, .. } = &mut *self.buffers;
        let from = names.len();
        let key = KeyId(keys.len());
        names.extend_from_slice(name);
        let range = from..names.len();
        keys.push(OpenKey {
            location,
            database,
            name: range,
            value,
            previous,
            is_changed: false,
            splices,
        });
        self.charge_name(name);
        if self.items(key).size() > LARGE_KEY_BYTES {
            self.record_large_key(key, name);
        }

        if let Some((old, entry)) = legacy_value {
            legacy::convert_key(self, key, &entry, &old);
        } else if previous.is_none() {
            legacy::convert_if_timestamp(self, database, name);
        }
        key
    }

    /// Extends the budget in proportion to the key's size, and remembers the largest key.
    #[cold]
    fn record_large_key(&mut self, key: KeyId, name: &[u8]) {
        let items = self.items(key).len();
        let bytes = self.items(key).size();
        let used = self.state.headroom(&self.state.table()).used();
        self.budget.extend_for_large_key(
            items,
            bytes,
            self.state.budget().max().saturating_sub(used),
        );
        self.largest = self.largest.take().max(Some(LargeKey { bytes, name: name.to_vec() }));
    }

    /// Returns a key's entry without opening it or copying its value. Ignores this unit's writes,
    /// except for clears.
    pub(super) fn peek(&self, database: u8, name: &[u8]) -> Option<StoreEntry> {
        let store = self.state.store();
        let location = store.location(database, name);
        self.find(&store, location, database, name).cloned()
    }

    /// Returns the entry that the store will have once all pending effects are applied.
    #[inline(always)]
    fn find<'s>(
        &'s self,
        store: &'s Store,
        location: Location,
        database: u8,
        name: &[u8],
    ) -> Option<&'s StoreEntry> {
        let entry = match self.pending.get(location) {
            Some(pending) => pending.entry.as_ref(),
            None => {
                store.get(location, database, name).filter(|entry| !self.pending.will_clear(entry))
            }
        };
        entry.filter(|entry| self.is_visible(entry))
    }

    fn is_visible(&self, entry: &StoreEntry) -> bool {
        entry.is_live(self.now.time) && !self.clears.iter().any(|clear| clear.covers(entry))
    }

    /// Returns the size of `database`, excluding staged and pending writes.
    pub(super) fn database_bytes(&self, database: u8) -> u64 {
        self.state.store().size_of(database).bytes
    }

    pub(super) fn location(&self, key: KeyId) -> Location {
        self.buffers.keys[key.0].location
    }

    pub fn value(&self, key: KeyId) -> Option<&Value> {
        self.buffers.keys[key.0].value.as_ref()
    }

    pub fn kind(&self, key: KeyId) -> Option<ValueKind> {
        self.value(key).map(|value| value.kind)
    }

    /// Returns the key's items. A missing key has none, and a string has one.
    pub fn items(&self, key: KeyId) -> &Items {
        static NONE: LazyLock<Items> = LazyLock::new(Items::default);
        self.value(key).map_or(&NONE, |value| &value.items)
    }

    /// Returns the last Unix millisecond in which the key exists, or `None` if it is missing or
    /// does not expire.
    pub fn expires_at(&self, key: KeyId) -> Option<i64> {
        let at = self.value(key).map(|value| value.expires_at).filter(|at| *at != NEVER);
        at.map(|at| at.saturating_add(self.unix_offset))
    }

    /// Replaces the value with an empty one that does not expire. The key does not exist unless
    /// items are added. The label is kept, except for its usage.
    pub fn create(&mut self, key: KeyId, kind: ValueKind) {
        let label = self.value(key).map(|value| KeyLabel { used: None, ..value.label });
        let items = Items::default();
        let label = label.unwrap_or_default();
        self.put(key, Some(Value { kind, items, expires_at: NEVER, label }));
    }

    /// Replaces the value. `None` deletes the key.
    pub fn put(&mut self, key: KeyId, value: Option<Value>) {
        self.spend(KEY_STEPS);
        let key = &mut self.buffers.keys[key.0];
        key.is_changed |= key.value.is_some() || value.is_some();
        key.value = value;
        key.splices = None;
    }

    /// Replaces the items in `range` with `items`. Does nothing if the key does not exist. A key
    /// that is left empty is deleted.
    pub fn splice(&mut self, key: KeyId, range: Range<usize>, items: &[&[u8]]) {
        self.spend(items.len());
        let equal = items.chunk_by(|one, next| one.len() <= REPEATED_BYTES_MAX && one == next);
        self.splice_repeated(key, range, equal.map(|equal| (equal[0], equal.len())));
    }

    /// Works like [`Self::splice`], with a repeat count for each item. Repetitions cost neither
    /// memory nor steps.
    pub fn splice_repeated<'b>(
        &mut self,
        key: KeyId,
        range: Range<usize>,
        items: impl Iterator<Item = RepeatedItem<'b>> + Clone,
    ) {
        let mut bytes = 0;
        let mut steps = 0;
        let mut count = 0_usize;
        for (item, times) in items.clone() {
            bytes += item.len() + ITEM_BYTES;
            steps += KEY_STEPS;
            count = count.saturating_add(times);
        }
        self.charge_memory(if count > ITEMS_MAX { usize::MAX } else { bytes });
        self.spend(steps.max(KEY_STEPS));

        let OpenKey { value: Some(value), splices, is_changed, .. } = &mut self.buffers.keys[key.0]
        else {
            return;
        };
        let start = range.start.min(value.items.len());
        let range = start..range.end.clamp(start, value.items.len());
        let changes_nothing = range.is_empty() && count == 0;
        if changes_nothing || self.budget.exceeded().is_some() {
            return;
        }

        if range.len() == value.items.len() {
            *splices = None;
        }
        if let Some(out) = splices {
            encode_splice(out, range.clone(), items.clone());
        }
        value.items.splice_repeated(range, items);
        *is_changed = true;
        if value.items.size() > VALUE_BYTES_MAX || value.items.len() > ITEMS_MAX {
            self.budget.mark_exceeded(ExceededResource::Memory);
        }
    }

    /// Removes the items at `indexes`, which must be in ascending order. However scattered the
    /// indexes are, the log needs at most one bit per item of the key.
    pub fn remove_all(&mut self, key: KeyId, indexes: &[usize]) {
        let from = self.buffers.keys[key.0].splices.as_ref().map_or(0, Vec::len);
        for range in ranges_backwards(indexes) {
            self.splice(key, range, &[]);
        }
        if let Some(splices) = &mut self.buffers.keys[key.0].splices {
            shorten_removals(splices, from, indexes);
        }
    }

    pub fn set_kind(&mut self, key: KeyId, kind: ValueKind) {
        self.modify(key, |value| value.kind = kind);
    }

    /// Sets the expiry in Unix milliseconds, or removes it. A time that is not in the future
    /// deletes the key.
    pub fn set_expiry(&mut self, key: KeyId, at: Option<i64>) {
        if at.is_some_and(|at| at <= self.millis()) {
            return self.put(key, None);
        }
        let at = at.map_or(NEVER, |at| at.saturating_sub(self.unix_offset).min(NEVER - 1));
        self.modify(key, |value| value.expires_at = at);
    }

    /// Sets the quota and usage that operators see for an existing key. `used` is `None` if the
    /// value itself gives the usage.
    pub fn set_label(&mut self, key: KeyId, quota: Option<u64>, used: Option<u64>) {
        let Some(Value { label, .. }) = self.value(key) else { return };
        if label.quota != quota || label.used != used {
            self.modify(key, |value| value.label = KeyLabel { quota, used, ..value.label });
        }
    }

    fn modify(&mut self, key: KeyId, change: impl FnOnce(&mut Value)) {
        let OpenKey { value, is_changed, .. } = &mut self.buffers.keys[key.0];
        if let Some(value) = value {
            change(value);
            *is_changed = true;
        }
    }

    /// Deletes the keys whose names start with `prefix`, in one database or in
    /// [all](tollkeeper_engine::store::effects::ALL_DATABASES).
    pub fn clear(&mut self, database: u8, prefix: &[u8]) {
        self.spend(KEY_STEPS + self.buffers.keys.len());
        self.charge_name(prefix);

        let StagingBuffers { keys, names, .. } = &mut *self.buffers;
        for key in keys {
            if is_cleared(database, prefix, key.database, &names[key.name.clone()]) {
                key.value = None;
                key.previous = None;
                key.is_changed = false;
                key.splices = None;
            }
        }

        let is_repeated =
            self.clears.iter().any(|clear| clear.database == database && clear.prefix == prefix);
        if !is_repeated {
            self.clears.push(Clear { database, prefix: prefix.to_vec() });
        }
    }

    /// Calls `visit` with the name of each key of the selected database in one of the store's
    /// [`PAGES`](tollkeeper_engine::store::PAGES).
    pub fn for_each_name(&mut self, page: usize, mut visit: impl FnMut(&[u8])) {
        let StagingBuffers { keys, names, .. } = &*self.buffers;
        let mut steps = 2;
        let is_visible =
            |entry: &&StoreEntry| entry.database() == self.database && self.is_visible(entry);

        // Staged and pending writes override the store. `None` hides a key.
        let mut newer: BTreeMap<Location, Option<&[u8]>> = BTreeMap::new();
        for (location, entry) in self.pending.page(page) {
            newer.insert(location, entry.filter(is_visible).map(StoreEntry::name));
        }
        for key in
            keys.iter().filter(|key| key.location.page() == page && key.database == self.database)
        {
            let exists = key.value.as_ref().is_some_and(|value| !value.items.is_empty());
            newer.insert(key.location, exists.then(|| &names[key.name.clone()]));
        }

        let stored = self.state.store().page(page);
        for entry in stored.iter().flat_map(|stored| stored.live(self.now.time)) {
            steps += NAME_STEPS;
            let location = || self.state.store().location(entry.database(), entry.name());
            let is_overridden = || !newer.is_empty() && newer.contains_key(&location());
            if is_visible(&entry) && !self.pending.will_clear(entry) && !is_overridden() {
                visit(entry.name());
            }
        }

        steps += newer.len() * NAME_STEPS + keys.len() / 8;
        for name in newer.into_values().flatten() {
            visit(name);
        }
        self.spend(steps);
    }

    /// Charges for the memory of an open key or a clear. A name that is too long exceeds the
    /// budget.
    #[inline]
    fn charge_name(&mut self, name: &[u8]) {
        let is_too_long = name.len() > NAME_BYTES_MAX;
        self.charge_memory(if is_too_long { usize::MAX } else { KEY_BYTES + name.len() });
    }

    fn charge_memory(&mut self, bytes: usize) {
        self.memory_bytes = self.memory_bytes.saturating_add(bytes);
        if self.memory_bytes > BYTES_MAX {
            self.budget.mark_exceeded(ExceededResource::Memory);
        }
        self.spend(bytes / BYTES_PER_STEP);
    }

    /// Moves the changed keys into `changes`. Returns whether the unit opened an existing key other
    /// than a script.
    pub(super) fn finish(&mut self, changes: &mut Vec<KeyChange>) -> bool {
        let StagingBuffers { keys, names, head, .. } = &mut *self.buffers;
        let has_existing_key =
            keys.iter().any(|key| key.previous.is_some() && key.database != DATABASES);

        for key in keys.drain(..).filter(|key| key.is_changed) {
            let OpenKey { location, database, name, value, previous, splices, .. } = key;
            let value = value.filter(|value| !value.items.is_empty());
            let is_deleted = value.is_none();
            let mut value = value.unwrap_or_else(|| Value {
                kind: ValueKind::String,
                items: Items::default(),
                expires_at: NEVER,
                label: KeyLabel::default(),
            });
            if self.limiter != 0 {
                value.label.project = self.limiter;
            }

            // Splices cannot be applied once the previous value has expired. Prefer the whole value
            // if that is imminent, or if the splices are no smaller.
            let soon = millis(self.now.time) + self.thresholds.expiring_millis;
            let expires_soon = previous.is_some_and(|previous| previous.expires_at < soon);
            let whole_max = if expires_soon { EXPIRING_BYTES_MAX } else { 0 };
            let splices =
                splices.filter(|splices| value.items.size() > splices.len().max(whole_max));

            let entry = StoreEntry::new(database, &names[name], value, head);
            changes.push(KeyChange { location, entry, is_deleted, previous, splices });
        }
        has_existing_key
    }
}

/// Runs `run`, and applies its writes directly to the store.
#[cfg(any(test, fuzzing))]
pub(super) fn with_staged_writes<T>(
    state: &State,
    now: Now,
    run: impl FnOnce(&mut StagedWrites<'_>) -> T,
) -> T {
    let pending_effects = PendingEffects::default();
    let mut buffers = StagingBuffers::default();
    let mut changes = Vec::new();
    let clock = || now;
    let mut staged =
        StagedWrites::new(state, &pending_effects, &mut buffers, now, &clock, WorkBudget::slow());
    staged.thresholds = Thresholds::SMALL;
    let result = run(&mut staged);
    staged.finish(&mut changes);

    let mut store = state.store_mut();
    for Clear { database, prefix } in &staged.clears {
        store.clear(*database, prefix);
    }
    for change in changes {
        change.apply(&mut store);
    }
    result
}
