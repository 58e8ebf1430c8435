//! Hands the pages of a connection's shared memory back and forth between its two processes.
//!
//! Each page has an owner word, which is 0 while the page is free and otherwise names a stream. Only the sender sets it,
//! after it has filled the page, and only the receiver clears it. The receiver never clears the word of a page that it
//! has lent out, even if the page's stream has ended.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::io::Interest;
use tokio::net::UnixStream;
use tokio::sync::OwnedSemaphorePermit;

use super::arena::ArenaRange;
use super::lending::{RangeTable, ReceivedArenas, SentArenas, Target};
use super::mapping::Mapping;
use super::memory_file;

/// The unit in which shared memory is allocated to streams, which is not the OS page size.
const PAGE_BYTES: usize = 32 << 10;
/// The number of pages per direction.
const PAGES: usize = 64;
/// The size of a connection's shared memory for both directions, excluding the control words.
pub(super) const WINDOW_BYTES: usize = 2 * PAGES * PAGE_BYTES;
/// The index of the flags that follow the owner words. One word per direction indicates that its sender is
/// waiting for pages, and the next word indicates that the worker has mapped the window.
const WAITING_WORDS: usize = 2 * PAGES;
/// The index of the control word that the worker sets once it has mapped the shared memory.
const ATTACHED_WORD: usize = WAITING_WORDS + 2;
/// The number of closed streams that are remembered, because a sender may fill pages until it learns that its
/// stream was closed.
const CLOSED_STREAMS_MAX: usize = 256;

/// Where a connection stores its window, once it has one.
pub(crate) type WindowSlot = Arc<OnceLock<Arc<Window>>>;

/// The stream that a page belongs to. It is never 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PageOwner(u64);

impl From<quinn::StreamId> for PageOwner {
    fn from(stream: quinn::StreamId) -> Self {
        Self(u64::from(stream) + 1)
    }
}

/// Which end of the connection this process is.
#[derive(Debug)]
pub(super) enum Side {
    /// The permit counts the window against the server's limit.
    Server {
        _permit: OwnedSemaphorePermit,
    },
    Worker,
}

/// The shared memory of one connection.
#[derive(Debug)]
pub(crate) struct Window {
    /// The mapped memory, which holds the control words and the pages of both directions.
    mapping: Mapping,
    /// Whether this process is the server or the worker, which selects the pages that it writes.
    side: Side,
    /// A byte on this socket wakes a sender that waits for pages. The worker also sends its arenas on it.
    doorbell: UnixStream,
    /// Held while pages are chosen and filled.
    write_lock: Mutex<()>,
    /// Forwards a doorbell wakeup to all waiting streams.
    doorbell_notify: tokio::sync::Notify,
    /// The streams that will not be read again, newest first, whose incoming pages may be freed.
    closed_streams: Mutex<VecDeque<PageOwner>>,
    /// Which incoming pages a `PageLease` refers to.
    leased: Mutex<[bool; PAGES]>,
    sent_arenas: Mutex<SentArenas>,
    received_arenas: Mutex<ReceivedArenas>,
    bytes_sent: AtomicU64,
    bytes_received: AtomicU64,
}

impl Window {
    pub(super) fn new(mapping: Mapping, side: Side, doorbell: UnixStream) -> Arc<Self> {
        let (write_lock, doorbell_notify, closed_streams, bytes_sent, bytes_received) = Default::default();
        Arc::new(Self {
            mapping,
            side,
            doorbell,
            write_lock,
            doorbell_notify,
            closed_streams,
            leased: Mutex::new([false; PAGES]),
            sent_arenas: Mutex::default(),
            received_arenas: Mutex::default(),
            bytes_sent,
            bytes_received,
        })
    }

    /// Signals to the server that the worker can read from the window.
    pub(super) fn attach(&self) {
        self.mapping.words()[ATTACHED_WORD].store(1, SeqCst);
    }

    pub(super) fn is_attached(&self) -> bool {
        self.mapping.words()[ATTACHED_WORD].load(SeqCst) != 0
    }

    /// The bytes sent and received so far.
    pub(crate) fn traffic(&self) -> (u64, u64) {
        (self.bytes_sent.load(Relaxed), self.bytes_received.load(Relaxed))
    }

    pub(crate) fn is_server(&self) -> bool {
        matches!(self.side, Side::Server { .. })
    }

    /// Counts bytes that have been sent and received in arenas.
    pub(crate) fn count_lent(&self, sent: usize, received: usize) {
        self.bytes_sent.fetch_add(sent as u64, Relaxed);
        self.bytes_received.fetch_add(received as u64, Relaxed);
    }

    /// Describes sources or targets for the server. Returns false if it cannot be given their arenas.
    pub(crate) fn lend<'a>(
        &self,
        ranges: impl Iterator<Item = Option<&'a ArenaRange>>,
        are_targets: bool,
        table: &mut RangeTable,
    ) -> bool {
        self.sent_arenas.lock().describe(&self.doorbell, (ranges, are_targets), table).is_some()
    }

    /// Returns the sources and the targets that the worker has described, or `None` if it has not lent them.
    pub(crate) fn borrow(&self, table: &[u8]) -> Option<(Vec<Bytes>, Vec<Option<Target>>)> {
        let mut arenas = self.received_arenas.lock();
        arenas.forget_released();
        loop {
            match arenas.resolve(table) {
                // A file is sent before the frame that names it, so any that is missing is in the socket.
                None => self.read_socket(&mut arenas).ok()?,
                found => return found,
            }
        }
    }

    fn read_socket(&self, arenas: &mut ReceivedArenas) -> std::io::Result<()> {
        if let Some(file) = memory_file::receive(&self.doorbell)?.filter(|_| self.is_server()) {
            arenas.add(&file);
        }
        self.doorbell_notify.notify_waiters();
        Ok(())
    }

    /// Copies the parts into consecutive pages, and returns the first of them, or `None` if there is no room. The lowest
    /// pages are preferred, because they are most likely in a cache.
    pub(super) fn write(&self, owner: PageOwner, parts: &[impl AsRef<[u8]>]) -> Option<u32> {
        let bytes: usize = parts.iter().map(|part| part.as_ref().len()).sum();
        let _writing = self.write_lock.lock();
        let pages = self.find_free_pages(bytes)?;
        let mut position = (self.outgoing() * PAGES + pages.start) * PAGE_BYTES;
        for part in parts {
            self.mapping.write(position, part.as_ref());
            position += part.as_ref().len();
        }
        self.owners(self.outgoing())[pages.clone()].iter().for_each(|word| word.store(owner.0, SeqCst));
        self.bytes_sent.fetch_add(bytes as u64, Relaxed);
        Some(pages.start as u32)
    }

    /// Waits until there is room for these bytes. Returns false as soon as the stream has no unread pages of its own,
    /// because waiting for the reader of another stream could deadlock.
    pub(super) async fn wait_for_capacity(&self, owner: PageOwner, bytes: usize) -> bool {
        loop {
            let rung = self.doorbell_notify.notified();
            self.mapping.words()[WAITING_WORDS + self.outgoing()].store(1, SeqCst);
            let has_unread = self.owners(self.outgoing()).iter().any(|word| word.load(SeqCst) == owner.0);
            let has_room = self.find_free_pages(bytes).is_some();
            if has_room || !has_unread {
                return has_room;
            }
            tokio::select! {
                () = rung => {}
                is_open = self.wait_for_doorbell() => if !is_open { return false },
            }
        }
    }

    /// Waits for the doorbell on behalf of all streams. Returns false if the peer has dropped the window.
    async fn wait_for_doorbell(&self) -> bool {
        let read = || self.read_socket(&mut self.received_arenas.lock());
        self.doorbell.async_io(Interest::READABLE, read).await.is_ok()
    }

    /// Returns the bytes that the peer has announced, or `None` if the peer has not written them. Dropping
    /// the result frees their pages.
    pub(super) fn read(self: &Arc<Self>, owner: PageOwner, first_page: u32, bytes: usize) -> Option<Bytes> {
        let first = first_page as usize;
        let pages = first..first.checked_add(bytes.div_ceil(PAGE_BYTES))?;
        let words = self.owners(self.incoming()).get(pages.clone())?;
        let leased = &mut self.leased.lock()[pages.clone()];
        if words.is_empty() || words.iter().any(|word| word.load(SeqCst) != owner.0) || leased.contains(&true)
        {
            return None;
        }
        leased.fill(true);
        self.bytes_received.fetch_add(bytes as u64, Relaxed);
        let start = (self.incoming() * PAGES + first) * PAGE_BYTES;
        Some(Bytes::from_owner(PageLease {
            window: Arc::clone(self),
            owner,
            pages,
            data: start..start + bytes,
        }))
    }

    /// Records that this stream will not be read again, and frees its pages.
    pub(super) fn close_stream(&self, owner: PageOwner) {
        let mut closed = self.closed_streams.lock();
        closed.truncate(CLOSED_STREAMS_MAX - 1);
        closed.push_front(owner);
        drop(closed);
        self.reclaim();
    }

    /// Frees the pages that were sent on closed streams, except those that are still being read.
    pub(super) fn reclaim(&self) {
        let closed = self.closed_streams.lock();
        let leased = self.leased.lock();
        self.free((0..PAGES).filter(|&page| !leased[page]), |owner| closed.contains(&owner));
    }

    fn free(&self, pages: impl Iterator<Item = usize>, is_done: impl Fn(PageOwner) -> bool) {
        for word in pages.map(|page| &self.owners(self.incoming())[page]) {
            // An error only means that the page's owner is unchanged.
            let _ = word
                .try_update(SeqCst, SeqCst, |owner| (owner != 0 && is_done(PageOwner(owner))).then_some(0));
        }
        if self.mapping.words()[WAITING_WORDS + self.incoming()].swap(0, SeqCst) != 0 {
            // If this fails, the peer is either gone or already has unread doorbell bytes that will wake it.
            let _ = memory_file::send(&self.doorbell, None);
        }
    }

    fn find_free_pages(&self, bytes: usize) -> Option<Range<usize>> {
        let count = bytes.div_ceil(PAGE_BYTES).max(1);
        let is_free = |run: &[AtomicU64]| run.iter().all(|word| word.load(SeqCst) == 0);
        self.owners(self.outgoing()).windows(count).position(is_free).map(|first| first..first + count)
    }

    fn owners(&self, direction: usize) -> &[AtomicU64] {
        &self.mapping.words()[direction * PAGES..][..PAGES]
    }

    fn outgoing(&self) -> usize {
        matches!(self.side, Side::Worker).into()
    }

    fn incoming(&self) -> usize {
        1 - self.outgoing()
    }
}

/// Incoming pages that are being read, and are freed on drop.
struct PageLease {
    /// The shared memory that contains the pages.
    window: Arc<Window>,
    /// The stream that the pages were sent on.
    owner: PageOwner,
    /// The indices of the pages among those of the incoming direction.
    pages: Range<usize>,
    /// The byte range of the contents within the mapping's data area.
    data: Range<usize>,
}

impl AsRef<[u8]> for PageLease {
    fn as_ref(&self) -> &[u8] {
        self.window.mapping.read(&self.data)
    }
}

impl Drop for PageLease {
    fn drop(&mut self) {
        let mut leased = self.window.leased.lock();
        leased[self.pages.clone()].fill(false);
        self.window.free(self.pages.clone(), |owner| owner == self.owner);
    }
}
