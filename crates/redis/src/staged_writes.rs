//! The keys as one command, transaction or script sees and changes them. Nobody else sees a change
//! before the draft is finished, so a draft that is dropped has changed nothing.
//!
//! Times are Unix times here, as in Redis. The store has expiries in cluster time.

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

/// The most bytes of the items of one key.
pub const VALUE_BYTES_MAX: usize = 256 << 20;

/// To copy so many bytes counts as one step.
pub const BYTES_PER_STEP: usize = 32;

/// A key that expires [soon](Thresholds::expiring_millis) is logged whole if it has at most so many bytes.
const EXPIRING_BYTES_MAX: usize = 32 << 10;

/// The steps of opening a key or changing it.
const KEY_STEPS: usize = 20;

/// The memory that an open key counts besides its name and its changes.
const KEY_BYTES: usize = 512;

/// The memory that a new item counts besides its bytes.
const ITEM_BYTES: usize = 16;

/// The steps of looking at the name of a key in a page.
const NAME_STEPS: usize = 4;

/// Names a key that a draft has opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyId(usize);

struct OpenKey {
    location: Location,
    database: u8,
    /// Where its name is in [`StagingBuffers::names`].
    name: Range<usize>,
    value: Option<Value>,
    /// `None`: it did not exist.
    previous: Option<PreviousState>,
    is_changed: bool,
    /// The edits that turn its old items into the new ones, encoded for the log. If this is `None`,
    /// the log gets the whole value.
    splices: Option<Vec<u8>>,
}

/// Memory that one draft after the other uses.
#[derive(Default)]
pub(super) struct StagingBuffers {
    keys: Vec<OpenKey>,
    /// The names of those keys, one after the other.
    names: Vec<u8>,
    /// Scratch space for [`StoreEntry::new`].
    head: Vec<u8>,
    time_source: UniqueTime,
}

/// A key with more than [`LARGE_KEY_BYTES`]. Keys compare by their size first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LargeKey {
    pub(super) bytes: usize,
    pub(super) name: Vec<u8>,
}

/// The keys as one command, transaction or script sees them.
pub struct StagedWrites<'a> {
    state: &'a State,
    pending: &'a PendingEffects,
    buffers: &'a mut StagingBuffers,
    /// Clears come before all other changes.
    pub(super) clears: Vec<Clear>,
    /// The memory that it has taken.
    memory_bytes: usize,
    /// The largest key that it has opened, if any is large.
    pub(super) largest: Option<LargeKey>,
    /// Unix time less cluster time, in milliseconds.
    unix_offset: i64,
    /// The time at which it began. Keys expire by this.
    pub now: Now,
    clock: &'a dyn Fn() -> Now,
    /// Works out the store's maximum, of which the texts of scripts may take a part.
    pub(super) store_bytes_max: &'a dyn Fn() -> u64,
    pub(super) thresholds: Thresholds,
    /// The database in which it opens keys.
    pub database: u8,
    /// The number of the [project](crate::limiters) under which operators see the keys that it
    /// changes. With 0, each key stays in the project that it has.
    pub limiter: u8,
    /// What is left for it. Once that is exceeded, the draft is dropped, whatever its command
    /// replies.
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
        // Cluster time begins at 1 ns, which must not cost a whole millisecond.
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

    /// Unix time in milliseconds, by which keys expire.
    pub fn millis(&self) -> i64 {
        millis(self.now.time) + self.unix_offset
    }

    /// Unix time in microseconds.
    pub fn micros(&self) -> i64 {
        (self.now.utc.as_nanos() / 1000) as i64
    }

    /// Unix time in microseconds for `TIME`. It goes on during a script, as in Redis. Two calls get
    /// two times unless the clock stands still, because scripts name the members of a log by it.
    pub fn next_micros(&mut self) -> i64 {
        self.buffers.time_source.next_micros((self.clock)().utc.as_nanos())
    }

    /// Counts steps. `false`: the budget is exceeded, so a loop should end.
    pub fn spend(&mut self, steps: usize) -> bool {
        self.budget.spend(steps as u64).is_ok()
    }

    /// Opens a key of the present database. Each command opens its keys again.
    pub fn open(&mut self, name: &[u8]) -> KeyId {
        self.open_in(self.database, name)
    }

    /// Opens a key of any database.
    pub fn open_in(&mut self, database: u8, name: &[u8]) -> KeyId {
        self.spend(KEY_STEPS + self.buffers.keys.len() / 8 + name.len() / BYTES_PER_STEP);
        let store = self.state.store();
        let location = store.location(database, name);
        if let Some(at) = self.buffers.keys.iter().rposition(|key| key.location == location) {
            self.buffers.keys[at].value.take_if(|value| value.items.is_empty());
            return KeyId(at);
        }

        let entry = self.find(&store, location, database, name);
        let previous = entry
            .map(|entry| PreviousState { bytes: entry.bytes(), expires_at: entry.expires_at() });
        let mut value = None;
        let mut splices = None;
        let mut of_format_3 = None;
        if let Some(entry) = entry {
            match entry.value() {
                Ok(found) => {
                    value = Some(found);
                    splices = (!entry.is_short()).then(Vec::new);
                }
                Err(old) => of_format_3 = Some((old.clone(), entry.clone())),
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

        if let Some((old, entry)) = of_format_3 {
            legacy::convert_key(self, key, &entry, &old);
        } else if previous.is_none() {
            legacy::convert_if_timestamp(self, database, name);
        }
        key
    }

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

    /// A key as it was before this draft. Unlike opening it, this copies nothing.
    pub(super) fn peek(&self, database: u8, name: &[u8]) -> Option<StoreEntry> {
        let store = self.state.store();
        let location = store.location(database, name);
        self.find(&store, location, database, name).cloned()
    }

    /// A key as the store will have it once all that is ahead is applied.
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

    /// The bytes of a database in the store, without what is on its way there.
    pub(super) fn database_bytes(&self, database: u8) -> u64 {
        self.state.store().size_of(database).bytes
    }

    pub(super) fn location(&self, key: KeyId) -> Location {
        self.buffers.keys[key.0].location
    }

    /// The value of a key, if it exists.
    pub fn value(&self, key: KeyId) -> Option<&Value> {
        self.buffers.keys[key.0].value.as_ref()
    }

    /// The kind of a key, if it exists.
    pub fn kind(&self, key: KeyId) -> Option<ValueKind> {
        self.value(key).map(|value| value.kind)
    }

    /// The items of a key. A missing one has none, and a string has one.
    pub fn items(&self, key: KeyId) -> &Items {
        static NONE: LazyLock<Items> = LazyLock::new(Items::default);
        self.value(key).map_or(&NONE, |value| &value.items)
    }

    /// The last millisecond of a key, if it exists and has an expiry.
    pub fn expires_at(&self, key: KeyId) -> Option<i64> {
        let at = self.value(key).map(|value| value.expires_at).filter(|at| *at != NEVER);
        at.map(|at| at.saturating_add(self.unix_offset))
    }

    /// Replaces a key by one without items and expiry. If it gets no item, it does not exist.
    pub fn create(&mut self, key: KeyId, kind: ValueKind) {
        let label = self.value(key).map(|value| KeyLabel { used: None, ..value.label });
        let items = Items::default();
        let label = label.unwrap_or_default();
        self.put(key, Some(Value { kind, items, expires_at: NEVER, label }));
    }

    /// Replaces a key by the value of another one, or deletes it.
    pub fn put(&mut self, key: KeyId, value: Option<Value>) {
        self.spend(KEY_STEPS);
        let key = &mut self.buffers.keys[key.0];
        key.is_changed |= key.value.is_some() || value.is_some();
        key.value = value;
        key.splices = None;
    }

    /// Replaces a range of the items of an existing key. If none is left, the key is deleted.
    pub fn splice(&mut self, key: KeyId, range: Range<usize>, items: &[&[u8]]) {
        self.spend(items.len());
        let equal = items.chunk_by(|one, next| one.len() <= REPEATED_BYTES_MAX && one == next);
        self.splice_repeated(key, range, equal.map(|equal| (equal[0], equal.len())));
    }

    /// The same for items with their counts. A count takes neither memory nor steps.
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

    /// Removes the items at ascending indexes. However scattered they are, the log gets at most a
    /// bit for each item of the key.
    pub fn remove_all(&mut self, key: KeyId, indexes: &[usize]) {
        let from = self.buffers.keys[key.0].splices.as_ref().map_or(0, Vec::len);
        for range in ranges_backwards(indexes) {
            self.splice(key, range, &[]);
        }
        if let Some(splices) = &mut self.buffers.keys[key.0].splices {
            shorten_removals(splices, from, indexes);
        }
    }

    /// Changes the kind of an existing key, and keeps the rest.
    pub fn set_kind(&mut self, key: KeyId, kind: ValueKind) {
        self.modify(key, |value| value.kind = kind);
    }

    /// Sets or removes the expiry of an existing key. A time that has come deletes it.
    pub fn set_expiry(&mut self, key: KeyId, at: Option<i64>) {
        if at.is_some_and(|at| at <= self.millis()) {
            return self.put(key, None);
        }
        let at = at.map_or(NEVER, |at| at.saturating_sub(self.unix_offset).min(NEVER - 1));
        self.modify(key, |value| value.expires_at = at);
    }

    /// Tells operators the quota of an existing key, and what is used unless its value says that.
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

    /// Deletes the keys with a prefix, in one database or in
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

    /// Shows the name of each key of the present database that is in one of the
    /// [`PAGES`](tollkeeper_engine::store::PAGES).
    pub fn for_each_name(&mut self, page: usize, mut show: impl FnMut(&[u8])) {
        let StagingBuffers { keys, names, .. } = &*self.buffers;
        let mut steps = 2;
        let is_visible =
            |entry: &&StoreEntry| entry.database() == self.database && self.is_visible(entry);

        // What this draft and the pending changes say overrides the store. `None`: not shown.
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
                show(entry.name());
            }
        }

        steps += newer.len() * NAME_STEPS + keys.len() / 8;
        for name in newer.into_values().flatten() {
            show(name);
        }
        self.spend(steps);
    }

    /// Counts the memory of a key or a clear. A name that is too long exceeds the budget.
    #[inline]
    fn charge_name(&mut self, name: &[u8]) {
        let is_too_long = name.len() > NAME_BYTES_MAX;
        self.charge_memory(if is_too_long { usize::MAX } else { KEY_BYTES + name.len() });
    }

    /// Counts memory, and the steps of filling it.
    fn charge_memory(&mut self, bytes: usize) {
        self.memory_bytes = self.memory_bytes.saturating_add(bytes);
        if self.memory_bytes > BYTES_MAX {
            self.budget.mark_exceeded(ExceededResource::Memory);
        }
        self.spend(bytes / BYTES_PER_STEP);
    }

    /// Moves the changed keys to `changes`. Returns whether any key that it has opened existed.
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

            // Splices are kept only if they are shorter than the value.
            let soon = millis(self.now.time) + self.thresholds.expiring_millis;
            let ends_soon = previous.is_some_and(|previous| previous.expires_at < soon);
            let whole_max = if ends_soon { EXPIRING_BYTES_MAX } else { 0 };
            let splices =
                splices.filter(|splices| value.items.size() > splices.len().max(whole_max));

            let entry = StoreEntry::new(database, &names[name], value, head);
            changes.push(KeyChange { location, entry, is_deleted, previous, splices });
        }
        has_existing_key
    }
}

/// A store of its own, for tests of commands and scripts.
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
