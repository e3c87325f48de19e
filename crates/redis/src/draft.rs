//! The keys as one command, transaction or script sees and changes them. Nobody else sees a change
//! before the draft is finished, so a draft that is dropped has changed nothing.
//!
//! Times are Unix times here, as in Redis. The store has expiries in cluster time.

use core::ops::Range;
use std::collections::BTreeMap;
use std::sync::LazyLock;

use tollkeeper_engine::state::State;
use tollkeeper_engine::store::effects::{
    encode_delete, encode_put, encode_splice, ranges_backwards, shorten_removals,
};
use tollkeeper_engine::store::{
    DATABASES, ITEMS_MAX, Items, Kind, Label, Location, NAME_BYTES_MAX, NEVER, REPEATED_BYTES_MAX,
    Repeated, Store, StoreEntry, Value, is_cleared, millis,
};
use tollkeeper_engine::time::Now;

use super::ahead::Ahead;
use super::budget::{BYTES_MAX, Budget, Exceeded, LARGE_KEY_BYTES};
use super::legacy::format_3_keys;
use super::sizes::Sizes;
use super::stored;

/// The most bytes of the items of one key.
pub const VALUE_BYTES_MAX: usize = 256 << 20;

/// To copy so many bytes counts as one step.
pub const BYTES_PER_STEP: usize = 32;

/// A key that expires [soon](Sizes::soon_millis) is logged whole if it has at most so many bytes.
const SOON_BYTES_MAX: usize = 32 << 10;

/// If `TIME` is so many microseconds ahead of the clock, that has been set back.
const TOLD_AHEAD_MAX: i64 = 100_000;

/// The steps of opening a key or changing it.
const KEY_STEPS: usize = 20;

/// The memory that an open key counts besides its name and its changes.
const KEY_BYTES: usize = 512;

/// Names a key that a draft has opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyId(usize);

struct OpenKey {
    location: Location,
    database: u8,
    /// Where its name is in [`Buffers::names`].
    name: Range<usize>,
    value: Option<Value>,
    /// The bytes and the expiry that it had.
    before: Option<(u64, i64)>,
    is_changed: bool,
    /// What has turned its items into the present ones. `None`: the log gets them whole.
    splices: Option<Vec<u8>>,
}

/// Memory that one draft after the other uses.
#[derive(Default)]
pub(super) struct Buffers {
    keys: Vec<OpenKey>,
    names: Vec<u8>,
    head: Vec<u8>,
    /// The last nanosecond that `TIME` has read, and the microsecond that it has told.
    told: (u64, i64),
}

/// A changed key of a finished draft.
pub(super) struct Change {
    pub(super) location: Location,
    /// What it holds. If it is deleted, this has its name and no items.
    pub(super) entry: StoreEntry,
    pub(super) is_deleted: bool,
    /// The bytes and the expiry that it had.
    pub(super) before: Option<(u64, i64)>,
    pub(super) splices: Option<Vec<u8>>,
}

/// The keys as one command, transaction or script sees them.
pub struct Draft<'a> {
    state: &'a State,
    ahead: &'a Ahead,
    buffers: &'a mut Buffers,
    /// The database and the prefix of each clear. They come before all other changes.
    pub(super) clears: Vec<(u8, Vec<u8>)>,
    /// The memory that it has taken.
    taken: usize,
    /// The bytes and the name of the largest key that it has opened, if any is large.
    pub(super) largest: Option<(usize, Vec<u8>)>,
    /// Unix time less cluster time, in milliseconds.
    offset: i64,
    /// The time at which it began. Keys expire by this.
    pub now: Now,
    clock: &'a dyn Fn() -> Now,
    /// Works out the store's maximum, of which the texts of scripts may take a part.
    pub(super) store_bytes_max: &'a dyn Fn() -> u64,
    pub(super) sizes: Sizes,
    /// The database in which it opens keys.
    pub database: u8,
    /// The project under which operators see the keys that it changes. With 0 they keep theirs.
    pub project: u8,
    /// What is left for it. Once that is exceeded, the draft is dropped, whatever its command replies.
    pub budget: Budget,
}

impl<'a> Draft<'a> {
    pub(super) fn new(
        state: &'a State,
        ahead: &'a Ahead,
        buffers: &'a mut Buffers,
        now: Now,
        clock: &'a dyn Fn() -> Now,
        budget: Budget,
    ) -> Self {
        if buffers.names.capacity() + buffers.keys.capacity() * KEY_BYTES > NAME_BYTES_MAX {
            *buffers = Buffers { told: buffers.told, ..Buffers::default() };
        }
        buffers.keys.clear();
        buffers.names.clear();
        let offset = (now.utc.as_nanos() as i64).saturating_sub(now.time.as_nanos() as i64);
        // Cluster time begins at 1 ns, which must not cost a whole millisecond.
        let offset = offset.saturating_add(1).div_euclid(1_000_000);
        let clears = Vec::new();
        Self {
            state,
            ahead,
            buffers,
            clears,
            taken: 0,
            largest: None,
            offset,
            now,
            clock,
            store_bytes_max: &|| 0,
            sizes: Sizes::DEFAULT,
            database: 0,
            project: 0,
            budget,
        }
    }

    /// Unix time in milliseconds, by which keys expire.
    pub fn millis(&self) -> i64 {
        millis(self.now.time) + self.offset
    }

    /// Unix time in microseconds.
    pub fn micros(&self) -> i64 {
        (self.now.utc.as_nanos() / 1000) as i64
    }

    /// Unix time in microseconds for `TIME`. It goes on during a script, as in Redis. Two calls get two
    /// times unless the clock stands still, because scripts name the members of a log by it.
    pub fn next_micros(&mut self) -> i64 {
        let nanos = (self.clock)().utc.as_nanos();
        let (read, told) = self.buffers.told;
        let micros = (nanos / 1000) as i64;
        let is_taken = (micros..micros + TOLD_AHEAD_MAX).contains(&told);
        self.buffers.told =
            (nanos, if is_taken { told + i64::from(nanos != read) } else { micros });
        self.buffers.told.1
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
        let stored =
            || store.get(location, database, name).filter(|entry| !self.ahead.clears(entry));
        let entry =
            self.ahead.get(location).unwrap_or_else(stored).filter(|entry| self.is_visible(entry));
        let before = entry.map(|entry| (entry.bytes(), entry.expires_at()));
        let value = entry.map(|entry| entry.value().map_err(|old| (old.clone(), entry.clone())));
        let is_long = entry.is_some_and(|entry| !entry.is_short());
        drop(store);
        let (value, old) = value.map_or((None, None), |value| {
            value.map_or_else(|old| (None, Some(old)), |new| (Some(new), None))
        });
        let splices = (is_long && old.is_none()).then(Vec::new);
        let Buffers { keys, names, .. } = &mut *self.buffers;
        let from = names.len();
        let key = KeyId(keys.len());
        names.extend_from_slice(name);
        let range = from..names.len();
        keys.push(OpenKey {
            location,
            database,
            name: range,
            value,
            before,
            is_changed: false,
            splices,
        });
        self.take(if name.len() > NAME_BYTES_MAX { usize::MAX } else { KEY_BYTES + name.len() });
        if self.items(key).size() > LARGE_KEY_BYTES {
            self.note_large(key, name);
        }
        if let Some((old, entry)) = old {
            let converted = format_3_keys::convert(&entry, &old, self.now, self.sizes.slots);
            self.convert(key, &entry, converted);
        } else if before.is_none()
            && let Some(holder) = stored::holder_of(name)
            && self.peek(database, &holder).is_some_and(|entry| format_3_keys::has_two_keys(&entry))
        {
            self.open_in(database, &holder);
        }
        key
    }

    #[cold]
    fn note_large(&mut self, key: KeyId, name: &[u8]) {
        let items = self.items(key).len();
        let bytes = self.items(key).size();
        let used = self.state.headroom(&self.state.table()).used();
        self.budget.add_key(items, bytes, self.state.budget().max().saturating_sub(used));
        self.largest = self.largest.take().max(Some((bytes, name.to_vec())));
    }

    /// Gives an old key its new form. It is written with the draft, even if that only reads it.
    fn convert(&mut self, key: KeyId, old: &StoreEntry, new: format_3_keys::Converted) {
        let expires_at = new.expires_at;
        let label = Label { used: new.used, ..old.label() };
        self.take(new.items.size());
        let value = Value { kind: new.kind, items: new.items, expires_at, label };
        self.put(key, Some(value).filter(|value| !value.items.is_empty()));
        if let Some((name, items)) = new.beside {
            let other = self.open_in(old.database(), &name);
            let label = Label { used: Some(0), ..old.label() };
            self.put(other, Some(Value { kind: Kind::String, items, expires_at, label }));
        }
    }

    /// A key as it was before this draft. Unlike opening it, this copies nothing.
    pub(super) fn peek(&self, database: u8, name: &[u8]) -> Option<StoreEntry> {
        let store = self.state.store();
        let location = store.location(database, name);
        let stored =
            || store.get(location, database, name).filter(|entry| !self.ahead.clears(entry));
        self.ahead
            .get(location)
            .unwrap_or_else(stored)
            .filter(|entry| self.is_visible(entry))
            .cloned()
    }

    fn is_visible(&self, entry: &StoreEntry) -> bool {
        let clears = |(database, prefix): &(u8, Vec<u8>)| {
            is_cleared(*database, prefix, entry.database(), entry.name())
        };
        entry.is_live(self.now.time) && !self.clears.iter().any(clears)
    }

    /// The bytes of a database in the store, without what is on its way there.
    pub(super) fn bytes_of(&self, database: u8) -> u64 {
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
    pub fn kind(&self, key: KeyId) -> Option<Kind> {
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
        at.map(|at| at.saturating_add(self.offset))
    }

    /// Replaces a key by one without items and expiry. If it gets no item, it does not exist.
    pub fn create(&mut self, key: KeyId, kind: Kind) {
        let label = self.value(key).map(|value| Label { used: None, ..value.label });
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
        items: impl Iterator<Item = Repeated<'b>> + Clone,
    ) {
        let mut bytes = 0;
        let mut steps = 0;
        let mut count = 0_usize;
        for (item, times) in items.clone() {
            bytes = bytes + item.len() + 16;
            steps += KEY_STEPS;
            count = count.saturating_add(times);
        }
        self.take(if count > ITEMS_MAX { usize::MAX } else { bytes });
        self.spend(steps.max(KEY_STEPS));
        let OpenKey { value: Some(value), splices, is_changed, .. } = &mut self.buffers.keys[key.0]
        else {
            return;
        };
        let start = range.start.min(value.items.len());
        let range = start..range.end.clamp(start, value.items.len());
        if range.is_empty() && count == 0 || self.budget.exceeded().is_some() {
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
            self.budget.exceed(Exceeded::Memory);
        }
    }

    /// Removes the items at ascending indexes. However scattered they are, the log gets at most a bit
    /// for each item of the key.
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
    pub fn set_kind(&mut self, key: KeyId, kind: Kind) {
        self.change(key, |value| value.kind = kind);
    }

    /// Sets or removes the expiry of an existing key. A time that has come deletes it.
    pub fn set_expiry(&mut self, key: KeyId, at: Option<i64>) {
        if at.is_some_and(|at| at <= self.millis()) {
            return self.put(key, None);
        }
        let at = at.map_or(NEVER, |at| at.saturating_sub(self.offset).min(NEVER - 1));
        self.change(key, |value| value.expires_at = at);
    }

    /// Tells operators the quota of an existing key, and what is used unless its value says that.
    pub fn set_label(&mut self, key: KeyId, quota: Option<u64>, used: Option<u64>) {
        if self
            .value(key)
            .is_some_and(|value| (value.label.quota, value.label.used) != (quota, used))
        {
            self.change(key, |value| value.label = Label { quota, used, ..value.label });
        }
    }

    fn change(&mut self, key: KeyId, change: impl FnOnce(&mut Value)) {
        let OpenKey { value, is_changed, .. } = &mut self.buffers.keys[key.0];
        *is_changed |= value.as_mut().map(change).is_some();
    }

    /// Deletes the keys with a prefix, in one database or in
    /// [all](tollkeeper_engine::store::effects::ALL_DATABASES).
    pub fn clear(&mut self, database: u8, prefix: &[u8]) {
        self.spend(KEY_STEPS + self.buffers.keys.len());
        self.take(if prefix.len() > NAME_BYTES_MAX {
            usize::MAX
        } else {
            KEY_BYTES + prefix.len()
        });
        let Buffers { keys, names, .. } = &mut *self.buffers;
        for key in keys {
            if is_cleared(database, prefix, key.database, &names[key.name.clone()]) {
                key.value = None;
                key.before = None;
                key.is_changed = false;
                key.splices = None;
            }
        }
        if !self.clears.iter().any(|(cleared, known)| *cleared == database && known == prefix) {
            self.clears.push((database, prefix.to_vec()));
        }
    }

    /// Shows the name of each key of the present database that is in one of the
    /// [`PAGES`](tollkeeper_engine::store::PAGES).
    pub fn names_in(&mut self, page: usize, mut show: impl FnMut(&[u8])) {
        let Buffers { keys, names, .. } = &*self.buffers;
        let mut steps = 2;
        let is_shown =
            |entry: &&StoreEntry| entry.database() == self.database && self.is_visible(entry);
        let mut newer: BTreeMap<Location, Option<&[u8]>> = (self.ahead.page(page))
            .map(|(location, entry)| (location, entry.filter(is_shown).map(StoreEntry::name)))
            .collect();
        for key in
            keys.iter().filter(|key| key.location.page() == page && key.database == self.database)
        {
            let exists = key.value.as_ref().is_some_and(|value| !value.items.is_empty());
            newer.insert(key.location, exists.then(|| &names[key.name.clone()]));
        }
        let stored = self.state.store().page(page);
        for entry in stored.iter().flat_map(|stored| stored.live(self.now.time)) {
            steps += 4;
            let location = || self.state.store().location(entry.database(), entry.name());
            if is_shown(&entry)
                && !self.ahead.clears(entry)
                && (newer.is_empty() || !newer.contains_key(&location()))
            {
                show(entry.name());
            }
        }
        steps += newer.len() * 4 + keys.len() / 8;
        for name in newer.into_values().flatten() {
            show(name);
        }
        self.spend(steps);
    }

    /// Counts memory, and the steps of filling it.
    fn take(&mut self, bytes: usize) {
        self.taken = self.taken.saturating_add(bytes);
        if self.taken > BYTES_MAX {
            self.budget.exceed(Exceeded::Memory);
        }
        self.spend(bytes / BYTES_PER_STEP);
    }

    /// Moves the changed keys to `changes`. Returns whether any key that it has opened existed.
    pub(super) fn finish(&mut self, changes: &mut Vec<Change>) -> bool {
        let Buffers { keys, names, head, .. } = &mut *self.buffers;
        let is_known = keys.iter().any(|key| key.before.is_some() && key.database != DATABASES);
        for key in keys.drain(..).filter(|key| key.is_changed) {
            let OpenKey { location, database, name, value, before, splices, .. } = key;
            let value = value.filter(|value| !value.items.is_empty());
            let is_deleted = value.is_none();
            let mut value = value.unwrap_or_else(|| Value {
                kind: Kind::String,
                items: Items::default(),
                expires_at: NEVER,
                label: Label::default(),
            });
            if self.project != 0 {
                value.label.project = self.project;
            }
            let soon = millis(self.now.time) + self.sizes.soon_millis;
            let ends_soon = before.is_some_and(|(_, at)| at < soon);
            let whole_max = if ends_soon { SOON_BYTES_MAX } else { 0 };
            let splices =
                splices.filter(|splices| value.items.size() > splices.len().max(whole_max));
            let entry = StoreEntry::new(database, &names[name], value, head);
            changes.push(Change { location, entry, is_deleted, before, splices });
        }
        is_known
    }
}

/// A store of its own, for tests of commands and scripts.
#[cfg(any(test, fuzzing))]
pub(super) fn with_draft<T>(state: &State, now: Now, run: impl FnOnce(&mut Draft<'_>) -> T) -> T {
    let ahead = Ahead::default();
    let mut buffers = Buffers::default();
    let mut changes = Vec::new();
    let clock = || now;
    let mut draft = Draft::new(state, &ahead, &mut buffers, now, &clock, Budget::full());
    draft.sizes = Sizes::SMALL;
    let result = run(&mut draft);
    draft.finish(&mut changes);
    let mut store = state.store_mut();
    for (database, prefix) in &draft.clears {
        store.clear(*database, prefix);
    }
    for change in changes {
        change.make(&mut store);
    }
    result
}

impl Change {
    /// Appends the change as an effect.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        match self.is_deleted {
            true => encode_delete(out, self.entry.database(), self.entry.name()),
            false => encode_put(out, &self.entry, self.splices.as_deref()),
        }
    }

    /// Makes the change on a node without a cluster.
    pub(super) fn make(self, store: &mut Store) {
        match self.is_deleted {
            true => _ = store.take(self.location, self.entry.database(), self.entry.name()),
            false => store.put(self.location, self.entry),
        }
    }
}
