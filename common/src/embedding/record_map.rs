//! Maps the ids of one hash bucket to their records, with snapshots that copy nothing.
//!
//! A clone shares its memory with the original. While it exists, changed records go to a second layer, which is
//! merged back by the first write after the clone is gone. So a checkpoint costs memory only for the rows that are
//! updated while it is being written.

use std::hint::black_box;
use std::sync::Arc;

use super::{hash, record};

/// The number of ids whose records are prefetched together.
pub(super) const PREFETCH_IDS: usize = 64;
/// The number of records per allocated page. Fixed-size pages never move and do not fragment the heap.
const PAGE_RECORDS: usize = 32;
/// The index's maximum load factor, in percent. Above it, the index is rebuilt with a load factor of
/// `LOAD_PERCENT_MIN`.
const LOAD_PERCENT_MAX: usize = 80;
/// The hash index's load factor just after it is rebuilt, in percent.
const LOAD_PERCENT_MIN: usize = 55;

/// A copy-on-write map from ids to fixed-length records.
#[derive(Clone, Debug)]
pub(super) struct RecordMap {
    /// The main layer of records, which snapshots may share.
    base: Arc<RecordLayer>,
    /// The records written while `base` was shared, which override those in `base`.
    changes: Option<Arc<RecordLayer>>,
    /// The number of distinct ids across both layers.
    len: usize,
}

impl RecordMap {
    pub(super) fn new(record_words: usize) -> Self {
        Self { base: Arc::new(RecordLayer::new(record_words)), changes: None, len: 0 }
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Returns the number of bytes allocated for the records and their index.
    pub(super) fn bytes(&self) -> usize {
        self.base.bytes() + self.changes.as_deref().map_or(0, RecordLayer::bytes)
    }

    /// Whether a snapshot still uses this map's memory.
    pub(super) fn is_shared(&self) -> bool {
        Arc::strong_count(&self.base) > 1
    }

    pub(super) fn get(&self, id: u64) -> Option<&[u32]> {
        self.get_changed(id).or_else(|| self.base.get(id))
    }

    fn get_changed(&self, id: u64) -> Option<&[u32]> {
        self.changes.as_ref()?.get(id)
    }

    /// Finds or inserts the record of an id, and also returns whether it is new. A new record has only its id
    /// set.
    pub(super) fn entry(&mut self, id: u64) -> (&mut [u32], bool) {
        // Once half of the records have changed, a second layer saves little.
        let changed = self.changes.as_ref().map_or(0, |changes| changes.len);
        let (entry, is_new) = if self.is_shared() && 2 * changed < self.base.len {
            let changes =
                self.changes.get_or_insert_with(|| Arc::new(RecordLayer::new(self.base.record_words)));
            let (entry, is_first_change) = Arc::make_mut(changes).entry(id);
            let unchanged = is_first_change.then(|| self.base.get(id)).flatten();
            unchanged.inspect(|unchanged| entry.copy_from_slice(unchanged));
            (entry, is_first_change && unchanged.is_none())
        } else {
            merge(&mut self.base, self.changes.take()).entry(id)
        };
        self.len += usize::from(is_new);
        (entry, is_new)
    }

    /// All records, in an order that depends on the map's history.
    pub(super) fn iter(&self) -> impl Iterator<Item = &[u32]> {
        let unchanged = self.base.iter().filter(|stored| self.get_changed(record::id(stored)).is_none());
        unchanged.chain(self.changes.iter().flat_map(|changes| changes.iter()))
    }

    /// Removes the records that `keep` rejects, and frees their memory.
    pub(super) fn retain(&mut self, mut keep: impl FnMut(&[u32]) -> bool) {
        let mut retained = RecordLayer::new(self.base.record_words);
        self.iter().filter(|stored| keep(stored)).for_each(|stored| retained.push().copy_from_slice(stored));
        retained.rebuild_index();
        *self = Self { len: retained.len, base: Arc::new(retained), changes: None };
    }
}

/// Loads the records of up to [`PREFETCH_IDS`] ids into the cache.
///
/// A record is four pointers away. Each loop follows one of them for all ids, so that their cache misses overlap.
pub(super) fn prefetch<'a>(ids: &[u64], map_of: impl Fn(u64) -> &'a RecordMap) {
    let Some(&first) = ids.first() else { return };
    let mut layers = [&*map_of(first).base; PREFETCH_IDS];
    let (mut slots, mut positions) = ([&0; PREFETCH_IDS], [None; PREFETCH_IDS]);
    let mut records: [&[u32]; PREFETCH_IDS] = [&[]; PREFETCH_IDS];
    let indices = || 0..ids.len().min(PREFETCH_IDS);
    indices().for_each(|i| layers[i] = &map_of(ids[i]).base);
    black_box(
        indices()
            .fold(0, |bits, i| bits ^ layers[i].index.len() ^ layers[i].pages.len() ^ layers[i].record_words),
    );
    indices().for_each(|i| slots[i] = &layers[i].index[layers[i].home_slot_and_tag(ids[i]).0]);
    black_box(indices().fold(0, |bits, i| bits ^ slots[i]));
    // The first record with the id's tag is almost always the right one.
    indices().for_each(|i| positions[i] = layers[i].probe(ids[i], |_| true).ok());
    indices().for_each(|i| records[i] = positions[i].map_or(&[0], |position| layers[i].record(position)));
    // The hardware prefetcher loads the rest of a long record.
    let touch = |words: &[u32]| words[0] ^ words[words.len() / 2] ^ words[words.len() - 1];
    black_box(indices().fold(0, |bits, i| bits ^ touch(records[i])));
}

fn merge(base: &mut Arc<RecordLayer>, changes: Option<Arc<RecordLayer>>) -> &mut RecordLayer {
    let base = Arc::make_mut(base);
    for changed in changes.iter().flat_map(|changes| changes.iter()) {
        base.entry(record::id(changed)).0.copy_from_slice(changed);
    }
    base
}

/// Records in order of insertion, and an index with linear probing.
///
/// A general hash table takes up to 11 bytes per record even for bare positions, and this one takes 5 to 7.
#[derive(Clone, Debug)]
struct RecordLayer {
    /// The length of one record, in 32-bit words.
    record_words: usize,
    len: usize,
    /// The records in order of insertion, with up to `PAGE_RECORDS` in each allocation.
    pages: Vec<Vec<u32>>,
    /// The hash index. An empty slot is 0. In other slots, the low bits are a record's position plus one, and
    /// the high bits are a tag from the id's hash, which avoids most reads of the wrong record.
    index: Vec<u32>,
    /// The bits of an `index` slot that hold the record's position plus one.
    position_mask: u32,
}

impl RecordLayer {
    fn new(record_words: usize) -> Self {
        Self { record_words, len: 0, pages: Vec::new(), index: vec![0], position_mask: 0 }
    }

    fn bytes(&self) -> usize {
        let Some((last, full)) = self.pages.split_last() else { return 0 };
        let words = full.len() * PAGE_RECORDS * self.record_words + last.capacity() + self.index.len();
        size_of::<Self>() + self.pages.capacity() * size_of::<Vec<u32>>() + 4 * words
    }

    fn record(&self, position: usize) -> &[u32] {
        &self.pages[position / PAGE_RECORDS][position % PAGE_RECORDS * self.record_words..]
            [..self.record_words]
    }

    fn record_mut(&mut self, position: usize) -> &mut [u32] {
        let page = &mut self.pages[position / PAGE_RECORDS];
        &mut page[position % PAGE_RECORDS * self.record_words..][..self.record_words]
    }

    fn iter(&self) -> impl Iterator<Item = &[u32]> {
        self.pages.iter().flat_map(|page| page.chunks_exact(self.record_words))
    }

    /// The slot at which the search for an id starts, and the id's tag.
    fn home_slot_and_tag(&self, id: u64) -> (usize, u32) {
        let hash = hash::mix(id);
        let slot = (u64::from(hash as u32) * self.index.len() as u64) >> 32;
        (slot as usize, ((hash >> 32) as u32).swap_bytes() & !self.position_mask)
    }

    /// The first position that has the id's tag and satisfies `is_match`, or else the empty slot where the search ends.
    fn probe(&self, id: u64, is_match: impl Fn(usize) -> bool) -> Result<usize, usize> {
        let (mut slot, tag) = self.home_slot_and_tag(id);
        while self.index[slot] != 0 {
            let position = (self.index[slot] & self.position_mask) as usize - 1;
            if self.index[slot] & !self.position_mask == tag && is_match(position) {
                return Ok(position);
            }
            slot = if slot + 1 == self.index.len() { 0 } else { slot + 1 };
        }
        Err(slot)
    }

    fn find(&self, id: u64) -> Option<usize> {
        self.probe(id, |position| record::id(self.record(position)) == id).ok()
    }

    fn get(&self, id: u64) -> Option<&[u32]> {
        self.find(id).map(|position| self.record(position))
    }

    fn entry(&mut self, id: u64) -> (&mut [u32], bool) {
        if let Some(position) = self.find(id) {
            return (self.record_mut(position), false);
        }
        let position = self.len;
        record::set_id(self.push(), id);
        if 100 * self.len > LOAD_PERCENT_MAX * self.index.len() {
            self.rebuild_index();
        } else {
            self.add_to_index(id, position);
        }
        (self.record_mut(position), true)
    }

    /// Appends a zeroed record without adding it to the index.
    fn push(&mut self) -> &mut [u32] {
        if self.len.is_multiple_of(PAGE_RECORDS) {
            // The first page grows by doubling, because most buckets of a small table have only a few records.
            self.pages.push(Vec::with_capacity(self.record_words * self.len.clamp(1, PAGE_RECORDS)));
        }
        let page = &mut self.pages[self.len / PAGE_RECORDS];
        if page.len() == page.capacity() {
            page.reserve_exact(page.len().min(PAGE_RECORDS * self.record_words - page.len()));
        }
        page.resize(page.len() + self.record_words, 0);
        self.len += 1;
        self.record_mut(self.len - 1)
    }

    fn add_to_index(&mut self, id: u64, position: usize) {
        if let Err(slot) = self.probe(id, |_| false) {
            self.index[slot] = self.home_slot_and_tag(id).1 | (position as u32 + 1);
        }
    }

    fn rebuild_index(&mut self) {
        // Reading the ids first lets their cache misses overlap.
        let ids = Vec::from_iter(self.iter().map(record::id));
        self.index = vec![0; 100 * self.len / LOAD_PERCENT_MIN + 4];
        let mask = self.index.len().next_power_of_two() - 1;
        self.position_mask = mask.try_into().expect("a bucket has fewer than 2^31 records");
        ids.into_iter().enumerate().for_each(|(position, id)| self.add_to_index(id, position));
    }
}
