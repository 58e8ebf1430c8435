//! Defines the first bytes of a frame.

/// The version of the framing.
pub const FRAME_VERSION: u16 = 2;
/// Bytes before the header of a frame.
pub const PREFIX_BYTES: usize = 16;

pub(super) const MAGIC: [u8; 4] = *b"WNDL";

/// What is left out of a payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PayloadFormat {
    /// Nothing.
    Dense = 0,
    /// Long runs of zeros.
    WithoutZeros = 1,
    /// What the reader has already.
    Changes = 2,
}
