//! Locates ranges of a flat buffer that consists of several pieces.

use std::ops::Range;

/// The start offset of each piece of a flat buffer, followed by the end of the last piece.
#[derive(Debug)]
pub(super) struct PieceMap(Vec<usize>);

impl PieceMap {
    pub(super) fn new(lengths: impl Iterator<Item = usize>) -> Self {
        let ends = lengths.scan(0, |end, len| {
            *end += len;
            Some(*end)
        });
        Self(std::iter::once(0).chain(ends).collect())
    }

    /// The length of all pieces together.
    pub(super) fn total(&self) -> usize {
        self.0[self.0.len() - 1]
    }

    /// Returns the index of each piece that overlaps `range`, with the overlapping range relative to that
    /// piece.
    pub(super) fn locate(&self, range: Range<usize>) -> impl Iterator<Item = (usize, Range<usize>)> {
        let first = self.0.partition_point(|&start| start <= range.start) - 1;
        let pieces = (first..self.0.len() - 1).take_while(move |&piece| self.0[piece] < range.end);
        pieces.map(move |piece| {
            let (start, end) = (self.0[piece], self.0[piece + 1]);
            (piece, range.start.max(start) - start..range.end.min(end) - start)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_range_is_found_in_the_pieces() {
        let pieces: [&[u8]; 6] = [&[], &[0, 1, 2], &[], &[3], &[4, 5, 6, 7], &[]];
        let map = PieceMap::new(pieces.iter().map(|piece| piece.len()));
        assert_eq!(map.total(), 8);
        for (start, end) in (0..=8).flat_map(|end| (0..=end).map(move |start| (start, end))) {
            let found = map.locate(start..end).flat_map(|(piece, range)| &pieces[piece][range]);
            assert!(found.map(|&element| usize::from(element)).eq(start..end), "{start}..{end}");
        }
    }
}
