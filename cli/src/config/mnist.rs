//! Embeds MNIST in the executables, so that `windlass train` works in any directory.

/// The four files, compressed as they are published.
const FILES: [(&str, &[u8]); 4] = [
    ("t10k-images-idx3-ubyte.gz", include_bytes!("../../../data/mnist/t10k-images-idx3-ubyte.gz")),
    ("t10k-labels-idx1-ubyte.gz", include_bytes!("../../../data/mnist/t10k-labels-idx1-ubyte.gz")),
    ("train-images-idx3-ubyte.gz", include_bytes!("../../../data/mnist/train-images-idx3-ubyte.gz")),
    ("train-labels-idx1-ubyte.gz", include_bytes!("../../../data/mnist/train-labels-idx1-ubyte.gz")),
];

/// Registers the files with the data loader.
pub(crate) fn provide() {
    windlass_worker::data::built_in::provide(&FILES);
}
