//! The sessions that share one lock.

use alloc::boxed::Box;
use alloc::vec::Vec;

use super::record::SessionRecord;

/// Sessions sorted by id. Unlike a map's entry, an index can be kept beside the shard's lock guard,
/// so a command searches only once.
///
/// The alignment keeps the locks of different shards on different cache lines.
#[derive(Default)]
#[repr(align(64))]
pub(super) struct SessionShard(Vec<(u64, Box<SessionRecord>)>);

impl SessionShard {
    #[inline]
    pub(super) fn index_of(&self, id: u64) -> Option<usize> {
        self.0.binary_search_by_key(&id, |(id, _)| *id).ok()
    }

    #[inline]
    pub(super) fn at(&self, index: usize) -> &SessionRecord {
        &self.0[index].1
    }

    #[inline]
    pub(super) fn at_mut(&mut self, index: usize) -> &mut SessionRecord {
        &mut self.0[index].1
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, &SessionRecord)> {
        self.0.iter().map(|(id, record)| (*id, &**record))
    }

    /// Inserts a session whose id is not in the shard.
    pub(super) fn insert(&mut self, id: u64, record: SessionRecord) {
        let index = self.0.partition_point(|(other, _)| *other < id);
        self.0.insert(index, (id, Box::new(record)));
    }

    pub(super) fn remove(&mut self, id: u64) -> Option<Box<SessionRecord>> {
        let (_, record) = self.0.remove(self.index_of(id)?);
        Some(record)
    }
}
