//! Defines the fixed-size prefix of a frame.

/// The version of the framing.
pub const FRAME_VERSION: u16 = 2;
/// The length of the prefix that precedes a frame's header.
pub const PREFIX_BYTES: usize = 16;

/// The bytes at the start of every frame.
pub(super) const MAGIC: [u8; 4] = *b"WNDL";

/// Specifies which bytes of a payload are omitted on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PayloadFormat {
    /// All bytes are sent.
    Dense = 0,
    /// Long runs of zeros are omitted.
    WithoutZeros = 1,
    /// Bytes that the receiver already has are omitted.
    Changes = 2,
    /// All bytes are in the sources that the frame lends.
    Lent = 3,
    /// All bytes have been written to the targets that the request has lent.
    InTargets = 4,
}

impl PayloadFormat {
    /// Whether the receiver reads every byte.
    pub(super) fn is_dense(self) -> bool {
        matches!(self, Self::Dense | Self::Lent)
    }
}
