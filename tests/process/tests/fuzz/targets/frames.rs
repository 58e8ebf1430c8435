//! The prefixes of frames, and the run tables of sparse payloads. However a stream is split and its reads are canceled,
//! the receiver must agree with a simple decoder.
//!
//! The first byte of an input chooses the size of the chunks, and the rest is the stream.

use rkyv::util::AlignedVec;

use crate::included::frame::{self, FrameError, FrameReceiver};
use crate::included::{RecvStream, finish, poll, retry};

const HEADER_BYTES_MAX: usize = 64;
const DENSE: u8 = 0;
const WITHOUT_ZEROS: u8 = 1;
const CHANGES: u8 = 2;
/// What the receiver's buffer holds before a read.
const BASE: u8 = 0xaa;

/// A header and its payload.
type Frame = (Vec<u8>, Vec<u8>);

/// How a payload is read, as its header specifies.
struct Reading {
    method: Method,
    bytes: usize,
    /// The payload is read in two parts, of which the first has this length.
    first_bytes: usize,
}

#[derive(Clone, Copy, PartialEq)]
enum Method {
    Payload,
    WithPayload,
    Changes,
    Skip,
}

impl Reading {
    fn of(header: &[u8]) -> Self {
        let [method, low, high, first] = [0, 1, 2, 3].map(|at| usize::from(*header.get(at).unwrap_or(&0)));
        let method = [Method::Payload, Method::WithPayload, Method::Changes, Method::Skip][method % 4];
        let bytes = (high << 8 | low) % 4096;
        Self { method, bytes, first_bytes: first.min(bytes) }
    }
}

pub(crate) fn examples() -> Vec<Vec<u8>> {
    let frame = |format: u8, header: [u8; 4], payload: &[u8]| {
        [&b"WNDL\x02\0"[..], &[format, 0, 4, 0, 0, 0, 0, 0, 0, 0], &header, payload].concat()
    };
    let piece = |runs: &[[u64; 2]], sent: &[u8]| {
        [&(runs.len() as u32).to_le_bytes(), bytemuck::cast_slice(runs), sent].concat()
    };
    let sparse = [piece(&[[0, 1280], [3, 2]], b"abc"), piece(&[[2, 0]], b"de")].concat();
    let stream = |method: u8| {
        let format = if method < 2 { WITHOUT_ZEROS } else { CHANGES };
        let frames = [frame(DENSE, [method, 5, 0, 2], b"dense"), frame(format, [method, 7, 5, 9], &sparse)];
        [vec![3 * method], frames.concat(), frame(DENSE, [method, 0, 0, 0], b"")].concat()
    };
    (0..4).map(stream).collect()
}

pub(crate) fn check(input: &[u8]) -> bool {
    let Some((&size, stream)) = input.split_first() else { return false };
    let frames = receive(stream, input.len());
    assert_eq!(frames, receive(stream, 1 + usize::from(size)));
    assert_eq!(frames.as_ref().ok(), decode(stream).as_ref());
    frames.is_ok()
}

fn receive(stream: &[u8], chunk_bytes: usize) -> Result<Vec<Frame>, FrameError> {
    let mut receiver = frame::receiver(RecvStream::in_order(stream, chunk_bytes));
    let (mut frames, mut header) = (Vec::new(), AlignedVec::new());
    while retry(|| poll(receiver.header(HEADER_BYTES_MAX, &mut header)).map_ok(|found| found.is_some()))? {
        let Reading { method, bytes, first_bytes } = Reading::of(&header);
        let mut payload = vec![BASE; bytes];
        let (first, second) = payload.split_at_mut(first_bytes);
        finish(read(&mut receiver, method, first))?;
        finish(read(&mut receiver, method, second))?;
        frames.push((header.to_vec(), payload));
    }
    Ok(frames)
}

async fn read(receiver: &mut FrameReceiver, method: Method, into: &mut [u8]) -> Result<(), FrameError> {
    match method {
        Method::Payload => receiver.payload(into).await,
        Method::WithPayload => {
            receiver.with_payload(into.len(), &mut Vec::new(), |payload| into.copy_from_slice(payload)).await
        }
        Method::Changes => receiver.changes(into).await,
        Method::Skip => receiver.skip_payload(into.len()).await,
    }
}

/// Decodes a whole stream, or returns `None` if it is invalid.
fn decode(mut stream: &[u8]) -> Option<Vec<Frame>> {
    let mut frames = Vec::new();
    while !stream.is_empty() {
        let &[b'W', b'N', b'D', b'L', 2, 0, format @ ..=CHANGES, 0, length, 0, 0, 0, 0, 0, 0, 0] =
            stream.split_off(..16)?
        else {
            return None;
        };
        let header = stream.split_off(..length.into()).filter(|header| header.len() <= HEADER_BYTES_MAX)?;
        let Reading { method, bytes, .. } = Reading::of(header);
        let mut payload = match (format, method) {
            (DENSE, _) => stream.split_off(..bytes)?.to_vec(),
            (WITHOUT_ZEROS, _) => decode_sparse(&mut stream, bytes, Some(0))?,
            (_, Method::Changes | Method::Skip) => decode_sparse(&mut stream, bytes, Some(BASE))?,
            _ => decode_sparse(&mut stream, bytes, None)?,
        };
        if method == Method::Skip {
            payload.fill(BASE);
        }
        frames.push((header.to_vec(), payload));
    }
    Some(frames)
}

/// Decodes a sparse payload of this length. Without a `filler`, it must have no gaps.
fn decode_sparse(stream: &mut &[u8], bytes: usize, filler: Option<u8>) -> Option<Vec<u8>> {
    let number = |bytes: &[u8]| bytes.iter().rfold(0, |number, &byte| number << 8 | usize::from(byte));
    let mut payload = Vec::new();
    while payload.len() < bytes {
        let count = Some(number(stream.split_off(..4)?)).filter(|count| (1..=512).contains(count))?;
        for run in stream.split_off(..16 * count)?.chunks(16) {
            let (sent, omitted, left) = (number(&run[..8]), number(&run[8..]), bytes - payload.len());
            if left == 0 || sent.saturating_add(omitted) > left {
                return None;
            }
            payload.extend(stream.split_off(..sent)?);
            if omitted > 0 {
                payload.extend(vec![filler?; omitted]);
            }
        }
    }
    Some(payload)
}
