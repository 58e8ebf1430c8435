//! Keeps variables that do not change, such as those of a frozen base model, out of pushes, pulls and fetches.

use windlass_common::slice_map::SliceRange;
use windlass_common::wire::Constants;

use super::Client;
use super::error::ClientError;

impl Client {
    /// Declares the contents that the buffer of the next pull holds for some variables, in place of any earlier
    /// declaration. There is one piece for each variable, which is empty unless the variable is a constant.
    ///
    /// Pulls omit a constant until the servers have other contents for it. All later pushes, except for
    /// overlapped ones, omit the variables that are zero. Under secure aggregation, there are no constants.
    ///
    /// # Errors
    /// If the pieces do not fit the variables.
    pub fn declare_constants(&mut self, pieces: &[&[f32]]) -> Result<(), ClientError> {
        if !self.is_by_variable(pieces) {
            return Err(ClientError::invalid("the constants do not fit the model's variables".to_owned()));
        }
        // The server could recover a small variable from its digest by trying all values.
        let pieces = if self.masking.is_some() { &vec![&[][..]; pieces.len()] } else { pieces };
        let contents = |slice: &SliceRange| {
            let start = slice.start as usize;
            Some((slice.part.slice, pieces[slice.variable.index()].get(start..start + slice.flat.len())?))
        };
        for (shard, stream) in self.shard_streams.iter_mut().enumerate() {
            stream.declare(Constants::of(self.slice_map.shard_slices(shard).iter().filter_map(contents)));
        }
        Ok(())
    }

    /// For each variable, whether it is a constant that no pull has written to.
    pub fn constants(&self) -> Vec<bool> {
        self.variables_among(&self.constants_by_shard())
    }

    /// Like [`fetch`](Self::fetch), into a buffer that holds the [`constants`](Self::constants). Also returns
    /// for each variable whether it is a constant that this fetch has not written to either. With `is_rounded`, a
    /// half-precision variable is sent in its own type.
    ///
    /// # Errors
    /// See [`fetch`](Self::fetch).
    pub async fn fetch_changes(
        &mut self,
        parameters: &mut [f32],
        with_state: bool,
        is_rounded: bool,
    ) -> Result<(Vec<u8>, Vec<bool>), ClientError> {
        let mut constants = self.constants_by_shard();
        let state = self.fetch_except(&mut constants, Some(parameters), with_state, is_rounded).await?;
        Ok((state, self.variables_among(&constants)))
    }

    /// Whether there is one piece for each variable, which is either whole or empty.
    pub(super) fn is_by_variable(&self, pieces: &[&[f32]]) -> bool {
        pieces.len() == self.layout.variables().len()
            && pieces
                .iter()
                .zip(self.layout.ranges())
                .all(|(piece, range)| [0, range.len()].contains(&piece.len()))
    }

    /// Whether pushes omit the variables that are zero.
    pub(super) fn omits_zero_variables(&self) -> bool {
        self.masking.is_none() && self.shard_streams.iter().any(|stream| stream.constants().is_some())
    }

    fn constants_by_shard(&self) -> Vec<Constants> {
        self.shard_streams.iter().map(|stream| stream.constants().cloned().unwrap_or_default()).collect()
    }

    fn variables_among(&self, constants: &[Constants]) -> Vec<bool> {
        let is_constant = |variable| {
            self.slice_map
                .overlapping(variable)
                .all(|(slice, _)| constants[slice.shard].contains(slice.part.slice))
        };
        self.layout.ranges().map(is_constant).collect()
    }
}
