//! Stores the training examples together with their assignment to clients.

use windlass_common::ids::ClientId;

use super::{BatchBuffer, Dataset, FeatureNoise};

/// A training dataset together with the example indices of each client.
#[derive(Clone, Debug)]
pub struct PartitionedDataset {
    /// The training examples of all clients.
    train: Dataset,
    /// The indices in `train` of each client's examples, indexed by client ID.
    clients: Vec<Vec<u32>>,
    /// The per-client Gaussian noise that is added to the features of each batch, if any.
    noise: Option<ClientNoise>,
}

/// Feature noise whose variance depends on the client that owns the example.
#[derive(Clone, Debug)]
struct ClientNoise {
    seed: u64,
    /// The noise level and client count, which determine each client's variance.
    noise: FeatureNoise,
    /// The index of the client that owns each example.
    owners: Vec<u32>,
}

impl PartitionedDataset {
    /// Creates a partitioned dataset from the example indices of each client. If `sigma` is positive, the
    /// features get Gaussian noise whose variance grows with the client index.
    pub fn new(train: Dataset, clients: Vec<Vec<u32>>, seed: u64, sigma: f64) -> Self {
        let noise = (sigma > 0.0).then(|| {
            let mut owners = vec![0; train.len()];
            for (client, examples) in (0_u32..).zip(&clients) {
                examples.iter().for_each(|&example| owners[example as usize] = client);
            }
            ClientNoise { seed, noise: FeatureNoise { sigma, clients: clients.len() as u32 }, owners }
        });
        Self { train, clients, noise }
    }

    /// Returns the indices of a client's examples.
    ///
    /// # Panics
    /// If there is no such client.
    pub fn of(&self, client: ClientId) -> &[u32] {
        &self.clients[client.index()]
    }

    /// Returns the example indices of the given clients, concatenated in that order.
    pub fn union(&self, clients: &[ClientId]) -> Vec<u32> {
        clients.iter().flat_map(|&client| self.of(client)).copied().collect()
    }

    /// Gathers a batch like [`Dataset::gather`], and adds the feature noise of each example's client.
    ///
    /// # Panics
    /// In the same cases as [`Dataset::gather`].
    pub fn gather(&self, indices: &[u32], buffer: &mut BatchBuffer) {
        self.train.gather(indices, buffer);
        if let Some(ClientNoise { seed, noise, owners }) = &self.noise {
            let floats = buffer.as_floats();
            for (row, &example) in floats.chunks_exact_mut(self.train.feature_count()).zip(indices) {
                noise.add(*seed, owners[example as usize], example, row);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Features;

    #[test]
    fn each_example_has_the_noise_of_its_owner() {
        let train = Dataset::new(Features::Floats(vec![1.0; 8]), vec![0; 4], 1);
        let gathered = |owned: &PartitionedDataset, indices: &[u32]| {
            let mut gathered = BatchBuffer::default();
            owned.gather(indices, &mut gathered);
            gathered.as_floats().to_vec()
        };
        let plain = PartitionedDataset::new(train.clone(), vec![vec![2, 0], vec![1, 3]], 1, 0.0);
        assert_eq!(gathered(&plain, &[3, 0]), [1.0; 4]);
        assert_eq!(plain.union(&[ClientId(1), ClientId(0)]), [1, 3, 2, 0]);
        let noisy = PartitionedDataset::new(train, vec![vec![2, 0], vec![1, 3]], 1, 1.0);
        let both = gathered(&noisy, &[3, 0]);
        assert!(both.iter().all(|&x| x != 1.0));
        assert_eq!(both[2..], gathered(&noisy, &[0])[..]);
        // Adding noise converts byte features to floats.
        let train = Dataset::new(Features::Bytes(vec![51, 255]), vec![0; 2], 1);
        let plain = PartitionedDataset::new(train.clone(), vec![vec![0, 1]], 1, 0.0);
        assert_eq!(gathered(&plain, &[1, 0]), [1.0, 0.2]);
        let noisy = gathered(&PartitionedDataset::new(train, vec![vec![], vec![0, 1]], 1, 1.0), &[1, 0]);
        assert!(noisy[0] != 1.0 && noisy[1] != 0.2 && (noisy[0] - 1.0).abs() < 10.0, "{noisy:?}");
    }
}
