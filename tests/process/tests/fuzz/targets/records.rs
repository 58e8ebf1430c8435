//! The records that point to shared memory and to lanes. A stream must read only its own pages, each at most once, and
//! must free all of them and no others.
//!
//! An input has a byte that chooses the size of the chunks, a mask of the stream's pages, and then the stream.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::LazyLock;

use crate::included::RecvStream;
use crate::included::frame::read_chunks;
use crate::included::frame::records::Record;
use crate::included::limits::LANES_MAX;
use crate::included::shared_memory::{self, CONTROL_BYTES, WINDOW_BYTES};

const PAGES: usize = 64;
const PAGE_BYTES: usize = WINDOW_BYTES / 2 / PAGES;
/// The owner word of the stream's pages.
const OWN: u64 = RecvStream::ID + 1;

/// Each byte of the incoming pages is the index of its page.
static CONTENTS: LazyLock<Vec<u8>> =
    LazyLock::new(|| Vec::from_iter((0..PAGES as u8).map(|page| [page; PAGE_BYTES])).into_flattened());
static MEMORY: LazyLock<File> = LazyLock::new(|| {
    let file = shared_memory::allocate();
    file.write_all_at(&CONTENTS, CONTROL_BYTES as u64).unwrap();
    file
});

pub(crate) fn examples() -> Vec<Vec<u8>> {
    let shared = |page, bytes| Record::Shared { page, bytes }.encode();
    let (inline, lane) = (Record::Inline { bytes: 8 }.encode(), Record::OnLane { lane: 15 }.encode());
    let example = |size: u8, pages: u64, records: &[[u8; 8]]| {
        [&[size][..], &pages.to_le_bytes(), records.as_flattened()].concat()
    };
    vec![
        example(2, 0b1011, &[inline, *b"a header", shared(0, PAGE_BYTES + 1), lane, shared(3, 9)]),
        example(10, u64::MAX, &[shared(63, PAGE_BYTES), shared(1, 1), shared(0, 1), inline, *b"a header"]),
    ]
}

pub(crate) fn check(input: &[u8]) -> bool {
    let Some((&[size, ref mask @ ..], stream)) = input.split_first_chunk::<9>() else { return false };
    let is_own: [bool; PAGES] = std::array::from_fn(|page| mask[page / 8] >> (page % 8) & 1 == 1);
    // Of the other pages, every second one is free, and the rest belong to other streams.
    let other = |page: usize| (page % 2 * (page + 1)) as u64;
    let owners = |own| Vec::from_iter((0..PAGES).map(|page| if is_own[page] { own } else { other(page) }));
    MEMORY.write_all_at(bytemuck::cast_slice(&owners(OWN)), 0).unwrap();

    let chunks = RecvStream::in_order(stream, 1 + usize::from(size));
    let bytes = read_chunks(chunks, &shared_memory::map(&MEMORY)).ok().map(|chunks| chunks.concat());
    assert!(bytes == decode(stream, is_own), "the reader and the decoder disagree");

    let mut words = [0_u64; PAGES];
    MEMORY.read_exact_at(bytemuck::cast_slice_mut(&mut words), 0).unwrap();
    assert_eq!(words[..], owners(0));
    bytes.is_some()
}

/// Decodes a whole stream, or returns `None` if it is invalid. Whether it ends too early is for its frames to tell.
fn decode(mut stream: &[u8], mut is_unread: [bool; PAGES]) -> Option<Vec<u8>> {
    if stream.first().is_some_and(|&tag| tag > 2) {
        return Some(stream.to_vec());
    }
    let mut pieces = Vec::new();
    while let Some(record) = stream.split_off(..8) {
        let word = u64::from_le_bytes(record.try_into().unwrap()) as usize;
        let (place, length) = (word >> 8 & 0xff_ffff, word >> 32);
        pieces.push(match record[0] {
            0 => stream.split_off(..length.min(stream.len()))?,
            1 if length > 0 => {
                let pages = is_unread.get_mut(place..place + length.div_ceil(PAGE_BYTES))?;
                pages.iter_mut().all(std::mem::take).then_some(&CONTENTS[place * PAGE_BYTES..][..length])?
            }
            2 if place < LANES_MAX => &record[1..2],
            _ => return None,
        });
    }
    Some(pieces.concat())
}
