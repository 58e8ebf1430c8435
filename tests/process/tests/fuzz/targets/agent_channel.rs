//! The frames between agents. They must not depend on how the stream is split, and must survive being relayed.
//!
//! The first byte of an input chooses the size of the reads, and the rest is the stream.

use std::io::{self, ErrorKind};
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, ReadBuf};
use windlass_hosts::relay;

use crate::included::finish;

const MESSAGES: [&str; 8] = [
    r#""Heartbeat""#,
    r#"{"Failed":"no \"space\" \u00e9"}"#,
    r#"{"Enter":{"directory":"a/b","is_copy":true,"environment":{"A":{"Unix":[255,0]}}}}"#,
    r#"{"Probe":[["a:1"],[]]}"#,
    r#"{"Ended":{"Exited":-1}}"#,
    r#"{"File":{"path":"a","bytes":9,"modified":{"secs_since_epoch":1,"nanos_since_epoch":2},"mode":420}}"#,
    r#"{"ToHost":[1,{"Control":[2,{"Signal":15}]}]}"#,
    r#"{"Event":[3,{"Exited":{"pid":4,"status":256}}]}"#,
];

pub(crate) fn examples() -> Vec<Vec<u8>> {
    let stream =
        |message: &str| [vec![2], frame(message.as_bytes(), b""), frame(b"\"Chunk\"", b"payload")].concat();
    MESSAGES.map(stream).into()
}

pub(crate) fn check(input: &[u8]) -> bool {
    let Some((&size, stream)) = input.split_first() else { return false };
    let frames = read_all(stream, usize::MAX);
    assert_eq!(frames, read_all(stream, 1 + usize::from(size)));
    if let Ok(frames) = &frames {
        assert_eq!(read_all(frames, usize::MAX).as_ref(), Ok(frames));
    }
    frames.is_ok()
}

fn frame(message: &[u8], payload: &[u8]) -> Vec<u8> {
    let lengths = [message, payload].map(|part| (part.len() as u32).to_be_bytes());
    [lengths.as_flattened(), message, payload].concat()
}

/// Relays all frames of a stream.
fn read_all(rest: &[u8], read_bytes_max: usize) -> Result<Vec<u8>, ErrorKind> {
    let (mut reader, mut frames) = (ShortReads { rest, read_bytes_max }, Vec::new());
    while !reader.rest.is_empty() {
        frames.extend(finish(relay(&mut reader)).map_err(|error| error.kind()).inspect_err(|kind| {
            assert!(matches!(kind, ErrorKind::InvalidData | ErrorKind::UnexpectedEof), "{kind}");
        })?);
    }
    Ok(frames)
}

struct ShortReads<'a> {
    rest: &'a [u8],
    read_bytes_max: usize,
}

impl AsyncRead for ShortReads<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let bytes = self.rest.len().min(self.read_bytes_max).min(into.remaining());
        into.put_slice(self.rest.split_off(..bytes).unwrap());
        Poll::Ready(Ok(()))
    }
}

#[test]
fn the_lengths_of_a_frame_allocate_little_before_its_bytes_arrive() {
    let lengths = [(256_u32 << 20).to_be_bytes(); 2];
    assert!(!crate::target("agent_channel").run(&[&[0], lengths.as_flattened()].concat()));
}
