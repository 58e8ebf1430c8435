//! The headers of the messages between processes.

use std::hint::black_box;

use rkyv::util::AlignedVec;
use windlass_common::wire::{Envelope, Header};

use crate::messages::one_of_each;

pub(crate) fn examples() -> Vec<Vec<u8>> {
    one_of_each().into_iter().map(|body| encode(&Envelope::default().header(body))).collect()
}

pub(crate) fn check(input: &[u8]) -> bool {
    Header::decode(input)
        .inspect(|header| drop(black_box((header.body.name(), header.body.payload_bytes(), encode(header)))))
        .is_ok()
}

fn encode(header: &Header) -> Vec<u8> {
    let mut bytes = AlignedVec::new();
    header.encode(&mut bytes).map(|()| bytes.to_vec()).unwrap()
}
