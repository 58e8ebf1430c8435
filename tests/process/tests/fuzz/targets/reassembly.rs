//! The reassembly of a stream. In whatever order chunks arrive, it must return exactly the bytes before the first gap.
//!
//! Each two bytes of an input are the length of the next chunk and the time of its arrival. At time 0, it is lost.

use bytes::Bytes;

use crate::included::frame::read_chunks;
use crate::included::shared_memory::WindowSlot;
use crate::included::{Chunk, RecvStream};

pub(crate) fn examples() -> Vec<Vec<u8>> {
    vec![vec![1, 1, 2, 2, 3, 3], vec![9, 4, 0, 3, 200, 2, 5, 1], vec![7, 2, 1, 5, 30, 1, 4, 4, 2, 3, 8, 6]]
}

pub(crate) fn check(input: &[u8]) -> bool {
    let (mut sent, mut arrivals, mut first_gap) = (Vec::new(), Vec::new(), None);
    for (number, &[length, time]) in input.as_chunks().0.iter().enumerate() {
        let (offset, bytes) = (sent.len(), Bytes::from(vec![number as u8; 1 + usize::from(length)]));
        sent.extend_from_slice(&bytes);
        match time {
            0 => first_gap = first_gap.or(Some(offset)),
            _ => arrivals.push((time, Chunk { offset: offset as u64, bytes })),
        }
    }
    arrivals.sort_by_key(|&(time, _)| time);
    let stream = RecvStream::new(arrivals.into_iter().map(|(_, chunk)| chunk));
    let received = read_chunks(stream, &WindowSlot::default()).unwrap().concat();
    assert_eq!(received, sent[..first_gap.unwrap_or(sent.len())]);
    first_gap.is_none()
}
