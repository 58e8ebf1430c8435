//! Provides MNIST to the tests, whole or in part.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use flate2::read::GzDecoder;

/// The gzipped MNIST of this repository.
pub fn gzipped_mnist() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../data/mnist")
}

/// All of MNIST. It is not compressed, because hundreds of processes read it.
pub fn mnist() -> PathBuf {
    unpacked(60_000, 10_000)
}

/// The first tenth of MNIST.
pub fn few_digits() -> PathBuf {
    unpacked(6000, 1000)
}

/// A directory with this many examples, which the tests share. It lies next to their executables.
fn unpacked(train: u32, test: u32) -> PathBuf {
    let directory =
        std::env::current_exe().expect("a test has a path").with_file_name(format!("mnist-{train}"));
    if directory.exists() {
        return directory;
    }
    let partial =
        tempfile::tempdir_in(directory.with_file_name("")).expect("the build directory is writable");
    for (part, count) in [("train", train), ("t10k", test)] {
        for (kind, header, example_bytes) in [("images-idx3", 16, 28 * 28), ("labels-idx1", 8, 1)] {
            let name = format!("{part}-{kind}-ubyte");
            let packed =
                File::open(gzipped_mnist().join(format!("{name}.gz"))).expect("it is in the repository");
            let mut bytes = vec![0; header + count as usize * example_bytes];
            GzDecoder::new(packed).read_exact(&mut bytes).expect("the file has this many examples");
            bytes[4..8].copy_from_slice(&count.to_be_bytes());
            fs::write(partial.path().join(name), bytes).expect("the disk has space");
        }
    }
    // This fails if another test has been quicker.
    let renamed = fs::rename(&partial, &directory);
    assert!(directory.exists(), "{renamed:?}");
    directory
}
