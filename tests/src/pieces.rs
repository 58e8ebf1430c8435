//! Lends tensors to an in-place reduce and collects them afterward, with the results written into them.

use std::sync::mpsc::{self, Receiver, Sender};

use windlass_worker_core::collective::Piece;

/// A tensor that is sent back to its lender when the collective call drops it.
struct LentTensor {
    /// The tensor's position among those lent.
    index: usize,
    elements: Vec<f32>,
    /// The channel on which the index and elements are returned when the tensor is dropped.
    lender: Sender<(usize, Vec<f32>)>,
}

impl AsRef<[f32]> for LentTensor {
    fn as_ref(&self) -> &[f32] {
        &self.elements
    }
}

impl AsMut<[f32]> for LentTensor {
    fn as_mut(&mut self) -> &mut [f32] {
        &mut self.elements
    }
}

impl Drop for LentTensor {
    fn drop(&mut self) {
        // The receiver has already been dropped if the call failed.
        let _ = self.lender.send((self.index, std::mem::take(&mut self.elements)));
    }
}

/// Receives the lent tensors as collective calls release them.
#[derive(Debug)]
pub struct ReturnedTensors(Receiver<(usize, Vec<f32>)>);

impl ReturnedTensors {
    /// Concatenates the returned tensors in the order in which they were lent.
    pub fn concat(self) -> Vec<f32> {
        let mut tensors = Vec::from_iter(self.0.try_iter());
        tensors.sort_by_key(|&(index, _)| index);
        tensors.into_iter().flat_map(|(_, elements)| elements).collect()
    }
}

/// Copies tensors into pieces that a collective call can own, and returns them with a receiver for the
/// results.
pub fn lend(tensors: &[&[f32]]) -> (Vec<Piece>, ReturnedTensors) {
    let (lender, returned) = mpsc::channel();
    let piece = |(index, tensor): (usize, &&[f32])| -> Piece {
        Piece::Floats(Box::new(LentTensor { index, elements: tensor.to_vec(), lender: lender.clone() }))
    };
    (tensors.iter().enumerate().map(piece).collect(), ReturnedTensors(returned))
}
