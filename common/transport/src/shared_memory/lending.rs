//! Names ranges of a worker's [arenas](super::arena) in a frame, and resolves them on the server.
//!
//! The worker sends an arena's file over the window's socket before the first frame that names it. Both ends number
//! the files in that order. A table at the end of the frame's header has four 8-byte numbers for each range: 1 for a
//! target or 0 for a source, the number of the file, the offset and the length.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Weak};

use bytemuck::{cast_slice, pod_read_unaligned};
use bytes::Bytes;
use tokio::net::UnixStream;

use super::arena::{ArenaRange, RELEASED_WORD};
use super::mapping::Mapping;
use super::memory_file;

/// The size of one range in the table.
pub(crate) const RANGE_BYTES: usize = size_of::<Entry>();
/// The most ranges in one frame.
pub(crate) const RANGES_MAX: usize = 1 << 16;
/// The most arenas of one worker that a server maps at a time.
const ARENAS_MAX: usize = 64;

type Entry = [u64; 4];

/// The files that a worker has sent on one connection.
#[derive(Debug, Default)]
pub(super) struct SentArenas {
    files: Vec<(Weak<File>, u64)>,
    count: u64,
}

/// The ranges of a frame that is about to be sent.
#[derive(Debug, Default)]
pub(crate) struct RangeTable(Vec<Entry>);

impl RangeTable {
    pub(crate) fn bytes(&self) -> &[u8] {
        cast_slice(&self.0)
    }

    /// The length of all sources.
    pub(crate) fn source_bytes(&self) -> usize {
        self.0.iter().filter(|[is_target, ..]| *is_target == 0).map(|[.., len]| *len as usize).sum()
    }
}

impl SentArenas {
    /// Adds sources or targets to a table, and sends any file that the server lacks. A missing target is an empty one.
    pub(super) fn describe<'a>(
        &mut self,
        socket: &UnixStream,
        (ranges, are_targets): (impl Iterator<Item = Option<&'a ArenaRange>>, bool),
        table: &mut RangeTable,
    ) -> Option<()> {
        let entry = |lent: Option<&ArenaRange>| match lent {
            Some(ArenaRange { arena, range }) => Some([
                are_targets.into(),
                self.number_of(socket, &arena.file())?,
                range.start as u64,
                range.len() as u64,
            ]),
            None => Some([are_targets.into(), 0, 0, 0]),
        };
        let entries = ranges.map(entry).collect::<Option<Vec<Entry>>>()?;
        (table.0.len() + entries.len() <= RANGES_MAX).then(|| table.0.extend(entries))
    }

    fn number_of(&mut self, socket: &UnixStream, file: &Arc<File>) -> Option<u64> {
        if let Some((_, number)) = self.files.iter().find(|(sent, _)| sent.as_ptr() == Arc::as_ptr(file)) {
            return Some(*number);
        }
        self.files.retain(|(sent, _)| sent.strong_count() > 0);
        (self.files.len() < ARENAS_MAX).then(|| memory_file::send(socket, Some(file)))?.ok()?;
        self.files.push((Arc::downgrade(file), self.count));
        self.count += 1;
        Some(self.count - 1)
    }
}

/// The arenas that a server has received on one connection.
#[derive(Debug, Default)]
pub(super) struct ReceivedArenas {
    mappings: BTreeMap<u64, Arc<Mapping>>,
    count: u64,
}

impl ReceivedArenas {
    /// Maps the next file. If that fails, so do the frames that name it.
    pub(super) fn add(&mut self, file: &File) {
        self.forget_released();
        let has_room = self.mappings.len() < ARENAS_MAX;
        match if has_room { Mapping::new(file) } else { Err(io::Error::other("there are too many")) } {
            Ok(mapping) => drop(self.mappings.insert(self.count, Arc::new(mapping))),
            Err(error) => tracing::warn!(%error, "could not map a worker's shared memory"),
        }
        self.count += 1;
    }

    pub(super) fn forget_released(&mut self) {
        self.mappings.retain(|_, mapping| mapping.words()[RELEASED_WORD].load(SeqCst) == 0);
    }

    /// Returns the sources and the targets in a table, or `None` if one is not within an arena.
    pub(super) fn resolve(&self, table: &[u8]) -> Option<(Vec<Bytes>, Vec<Option<Target>>)> {
        let (mut sources, mut targets) = (Vec::new(), Vec::new());
        for entry in table.as_chunks::<RANGE_BYTES>().0 {
            let [is_target, number, start, len]: Entry = pod_read_unaligned(entry);
            let range = usize::try_from(start).ok()?..usize::try_from(start.checked_add(len)?).ok()?;
            let lent = || {
                let mapping = self.mappings.get(&number).filter(|mapping| range.end <= mapping.len())?;
                Some(LentRange { mapping: Arc::clone(mapping), range })
            };
            match (is_target, len) {
                (0, 1..) => sources.push(Bytes::from_owner(lent()?)),
                (1, 0) => targets.push(None),
                (1, _) => targets.push(Some(Target(lent()?))),
                _ => return None,
            }
        }
        Some((sources, targets))
    }
}

#[derive(Debug)]
struct LentRange {
    mapping: Arc<Mapping>,
    range: Range<usize>,
}

impl AsRef<[u8]> for LentRange {
    fn as_ref(&self) -> &[u8] {
        self.mapping.read(&self.range)
    }
}

/// A worker's memory for a part of the reply to one of its requests. It must be written before that reply is sent.
#[derive(Debug)]
pub struct Target(LentRange);

impl Target {
    /// Whether the target has the length of these bytes.
    pub fn fits(&self, bytes: &[u8]) -> bool {
        self.0.range.len() == bytes.len()
    }

    /// Fills the target.
    ///
    /// # Panics
    /// If the bytes do not [fit](Self::fits).
    pub fn write(&self, bytes: &[u8]) {
        assert!(self.fits(bytes), "the bytes must be as long as their target");
        self.0.mapping.write(self.0.range.start, bytes);
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use crate::shared_memory::mapping::CONTROL_BYTES;

    #[test]
    fn a_range_must_be_within_a_sealed_file() {
        let mut arenas = ReceivedArenas::default();
        arenas.add(&memory_file::allocate(CONTROL_BYTES + 100).unwrap());
        arenas.add(&memory_file::allocate(CONTROL_BYTES - 1).unwrap());
        let shrinkable = tempfile::tempfile().unwrap();
        shrinkable.set_len(CONTROL_BYTES as u64 + 100).unwrap();
        arenas.add(&shrinkable);
        let is_valid = |entry: Entry| arenas.resolve(cast_slice(&entry)).is_some();
        for kind in [0, 1] {
            assert!(is_valid([kind, 0, 0, 100]) && is_valid([kind, 0, 99, 1]));
            for [file, start, len] in
                [[0, 0, 101], [0, 100, 1], [0, u64::MAX, 2], [1, 0, 1], [2, 0, 1], [3, 0, 1]]
            {
                assert!(!is_valid([kind, file, start, len]), "{file} {start} {len}");
            }
        }
        assert!(!is_valid([2, 0, 0, 1]) && !is_valid([0, 0, 0, 0]));
    }
}
