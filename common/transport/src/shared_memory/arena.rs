//! Allocates a worker's buffers in memory that it can lend to the servers on its node.
//!
//! A request can name ranges of an `Arena`: *sources*, which hold its payload, and *targets*, to which the server
//! writes the payload of its reply. The worker then copies nothing.
//!
//! A server that has not replied may still write to a target at any time, for example after it has been suspended.
//! Unless a `Loan` is settled, the arena therefore moves to other memory at the same address.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::ptr::NonNull;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, RwLock};
use rustix::mm::MapFlags;

use super::mapping::{CONTROL_BYTES, Mapping};
use super::memory_file;

/// The control word that tells the servers to unmap a file.
pub(super) const RELEASED_WORD: usize = 0;

/// The addresses of this process's arenas, by which a buffer is recognized as lying in one.
static ARENAS: RwLock<Vec<(Range<usize>, Weak<Arena>)>> = RwLock::new(Vec::new());

/// Zeroed memory that the servers on this node can read and write, if a request lends it to them.
#[derive(Debug)]
pub struct Arena {
    mapping: Mapping,
    /// The file that is mapped now, and the number of earlier ones.
    backing: Mutex<(Arc<File>, u64)>,
    /// The process that has created the arena.
    process: u32,
}

impl Arena {
    /// Allocates an arena. Its address is a multiple of 4,096.
    ///
    /// # Errors
    /// If the system has no such memory to give.
    pub fn new(bytes: usize) -> io::Result<Arc<Self>> {
        let file = memory_file::allocate(CONTROL_BYTES + bytes)?;
        let (mapping, backing) = (Mapping::new(&file)?, Mutex::new((Arc::new(file), 0)));
        let arena = Arc::new(Self { mapping, backing, process: std::process::id() });
        let start = arena.memory().addr().get();
        let mut arenas = ARENAS.write();
        arenas.retain(|(_, arena)| arena.strong_count() > 0);
        arenas.push((start..start + bytes, Arc::downgrade(&arena)));
        Ok(arena)
    }

    /// The memory, which is valid for as long as the arena exists.
    pub fn memory(&self) -> NonNull<[u8]> {
        let start = NonNull::new(self.mapping.pointer_to(&(0..0))).expect("a mapping is not at address 0");
        NonNull::slice_from_raw_parts(start, self.mapping.len())
    }

    /// How often the arena has moved to other pages. A device's driver has to pin those again.
    pub fn moves(&self) -> u64 {
        self.backing.lock().1
    }

    /// In a forked child, keeps its writes from reaching the parent.
    ///
    /// # Errors
    /// If another thread was using the arena during the fork, or it cannot be mapped.
    pub fn make_private(&self) -> io::Result<()> {
        let backing = self.backing.try_lock().ok_or(io::ErrorKind::ResourceBusy)?;
        self.mapping.replace(&backing.0, MapFlags::PRIVATE)
    }

    pub(super) fn file(&self) -> Arc<File> {
        Arc::clone(&self.backing.lock().0)
    }

    /// Moves the contents to a file that no server has, unless the arena has moved more often than this.
    fn move_away(&self, moves: u64) -> io::Result<()> {
        let mut backing = self.backing.lock();
        if backing.1 == moves && self.is_own() {
            let file = memory_file::allocate(CONTROL_BYTES + self.mapping.len())?;
            file.write_all_at(self.mapping.read(&(0..self.mapping.len())), CONTROL_BYTES as u64)?;
            self.release();
            self.mapping.replace(&file, MapFlags::SHARED)?;
            *backing = (Arc::new(file), moves + 1);
        }
        Ok(())
    }

    fn is_own(&self) -> bool {
        self.process == std::process::id()
    }

    fn release(&self) {
        self.mapping.words()[RELEASED_WORD].store(1, SeqCst);
    }
}

impl Drop for Arena {
    fn drop(&mut self) {
        if self.is_own() {
            self.release();
        }
    }
}

/// Some bytes of one of this process's arenas.
#[derive(Clone, Debug)]
pub struct ArenaRange {
    pub(super) arena: Arc<Arena>,
    pub(super) range: Range<usize>,
}

impl ArenaRange {
    /// Returns `None` unless the bytes are in an arena.
    pub fn of(bytes: &[u8]) -> Option<Self> {
        let (start, arenas) = (bytes.as_ptr().addr(), ARENAS.read());
        let mut around =
            arenas.iter().filter(|(all, _)| all.start <= start && start + bytes.len() <= all.end);
        around.find_map(|(all, arena)| {
            let range = start - all.start..start - all.start + bytes.len();
            Some(Self { arena: arena.upgrade()?, range })
        })
    }

    /// Returns the ranges of these parts, with neighbors joined, or `None` unless all of them are in arenas.
    pub fn joined<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> Option<Vec<Self>> {
        let mut ranges: Vec<Self> = Vec::new();
        for part in parts.into_iter().filter(|part| !part.is_empty()) {
            let next = Self::of(part)?;
            match ranges.last_mut() {
                Some(last) if Arc::ptr_eq(&last.arena, &next.arena) && last.range.end == next.range.start => {
                    last.range.end = next.range.end;
                }
                _ => ranges.push(next),
            }
        }
        Some(ranges)
    }
}

/// The targets that a server may write to. If this is dropped without being settled, their arenas move away from
/// all servers, so no other request may be using them by then.
#[derive(Debug, Default)]
#[must_use]
pub struct Loan(Vec<(Arc<Arena>, u64)>);

impl Loan {
    pub(crate) fn add(&mut self, ArenaRange { arena, .. }: &ArenaRange) {
        if !self.0.iter().any(|(known, _)| Arc::ptr_eq(known, arena)) {
            self.0.push((Arc::clone(arena), arena.moves()));
        }
    }

    /// Records that the server has replied, and will write nothing more.
    pub fn settle(&mut self) {
        self.0.clear();
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        for (arena, moves) in &self.0 {
            arena.move_away(*moves).expect("there is memory for one more copy of an arena");
        }
    }
}
