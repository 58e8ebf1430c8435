//! Tests valid, corrupt and arbitrary IDX files. Each is either read completely or rejected with a
//! descriptive error.

use std::io::Write;

use super::*;
use flate2::Compression;
use flate2::write::GzEncoder;
use proptest::prelude::*;

fn file(magic: u32, sizes: &[u32], payload: &[u8]) -> Vec<u8> {
    let words = std::iter::once(&magic).chain(sizes);
    words.flat_map(|word| word.to_be_bytes()).chain(payload.iter().copied()).collect()
}

fn images() -> Vec<u8> {
    file(0x0803, &[3, 2, 2], &[1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12])
}

fn labels() -> Vec<u8> {
    file(0x0801, &[3], &[0, 2, 1])
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

fn parse_bytes(bytes: &[u8], kind: IdxKind) -> Result<IdxContent, DataError> {
    parse(Path::new("some-file"), bytes, bytes.len() as u64, kind)
}

fn error(bytes: &[u8]) -> String {
    parse_bytes(bytes, IMAGES).unwrap_err().to_string()
}

#[test]
fn valid_file_is_read_with_or_without_gzip() {
    let expected = IdxContent { examples: 3, features: 4, bytes: (1..=12).collect() };
    assert_eq!(parse_bytes(&images(), IMAGES).unwrap(), expected);
    assert_eq!(parse_bytes(&gzip(&images()), IMAGES).unwrap(), expected);
    let expected = IdxContent { examples: 3, features: 1, bytes: vec![0, 2, 1] };
    assert_eq!(parse_bytes(&labels(), LABELS).unwrap(), expected);
    // Two gzip members make one file.
    let two = [gzip(&labels()[..5]), gzip(&labels()[5..])].concat();
    assert_eq!(parse_bytes(&two, LABELS).unwrap(), expected);
}

#[test]
fn malformed_files_are_rejected_with_details() {
    assert_eq!(error(&labels()), "some-file starts with 0x00000801, but IDX images start with 0x00000803");
    assert_eq!(error(&images()[..27]), "some-file ends after 27 bytes, but its header specifies 28");
    assert_eq!(error(&images()[..15]), "some-file ends after 15 bytes, but its header specifies 16");
    assert_eq!(error(&[]), "some-file ends after 0 bytes, but its header specifies 16");
    let longer = [images(), vec![0]].concat();
    assert_eq!(error(&longer), "some-file is longer than the 28 bytes that its header specifies");
    assert_eq!(error(&gzip(&longer)), error(&longer));
    assert_eq!(error(&gzip(&images()[..27])), error(&images()[..27]));
    assert_eq!(error(&file(0x0803, &[0, 2, 2], &[])), "some-file contains no examples");
    assert_eq!(error(&file(0x0803, &[1, 2, 0], &[])), "some-file contains no pixels");
    assert!(
        error(&file(0x0803, &[1, 1025, 1024], &[]))
            .contains("1049600 pixels per image, over the limit of 1048576")
    );
    assert!(error(&file(0x0803, &[u32::MAX; 3], &[])).contains("pixels per image"));
    assert!(error(&file(0x0803, &[u32::MAX, 1024, 1024], &[])).contains("more than 17179869184 bytes"));
    // A header that declares 16 GiB does not cause that much memory to be allocated.
    assert!(error(&file(0x0803, &[1 << 24, 32, 32], &[1])).contains("ends after 17 bytes"));
    assert!(error(&gzip(&file(0x0803, &[1 << 24, 32, 32], &[1]))).contains("ends after 17 bytes"));
}

#[test]
fn gzip_corruption_is_detected() {
    let valid = gzip(&images());
    for cut in 2..valid.len() {
        assert!(error(&valid[..cut]).contains("not a valid gzip file"), "cut at {cut}");
    }
    // The checksum is in the last eight bytes, with the length.
    let mut damaged = valid.clone();
    *damaged.last_mut().unwrap() ^= 1;
    assert!(error(&damaged).contains("not a valid gzip file"));
    assert!(error(&[valid, vec![0x55; 8]].concat()).contains("not a valid gzip file"));
}

proptest! {
    #[test]
    fn arbitrary_bytes_are_rejected_or_fully_parsed(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        for kind in [IMAGES, LABELS] {
            if let Ok(content) = parse_bytes(&bytes, kind) {
                prop_assert_eq!(content.bytes.len() as u64, content.examples * content.features);
            }
        }
    }

    /// A mutated header can match a truncated file: two of the three examples also form a valid file.
    #[test]
    fn mutated_file_is_rejected_or_fully_parsed(
        place in 0_usize..28, byte: u8, compressed: bool, cut in 0_usize..40,
    ) {
        let mut plain = images();
        plain[place] = byte;
        let mut bytes = if compressed { gzip(&plain) } else { plain.clone() };
        bytes.truncate(cut.max(1) + bytes.len().saturating_sub(20));
        if let Ok(content) = parse_bytes(&bytes, IMAGES) {
            let expected = if compressed { &plain } else { &bytes };
            prop_assert_eq!(&content.bytes, &expected[16..]);
            prop_assert_eq!(content.examples * content.features, content.bytes.len() as u64);
        }
    }

    #[test]
    fn a_mutated_compressed_file_does_not_panic(place in 0_usize..48, byte: u8) {
        let mut bytes = gzip(&images());
        let place = place % bytes.len();
        bytes[place] = byte;
        let _ = parse_bytes(&bytes, IMAGES);
    }
}

fn directory_with(files: &[(&str, Vec<u8>)]) -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    for (name, bytes) in files {
        std::fs::write(directory.path().join(name), bytes).unwrap();
    }
    directory
}

fn load_directory(files: &[(&str, Vec<u8>)]) -> Result<(Dataset, Dataset), String> {
    let directory = directory_with(files);
    let found = find(directory.path()).map_err(|e| e.to_string())?.ok_or("nothing")?;
    let data = load(&found, directory.path()).and_then(|data| data.with_schema_classes(&Schema::default()));
    data.map(|data| (data.train, data.test)).map_err(|e| e.to_string())
}

#[test]
fn file_name_variants_are_recognized() {
    for prefix in ["t10k", "test", "emnist-digits-test"] {
        for ending in ["", ".gz"] {
            let test_images = format!("{prefix}-images-idx3-ubyte{ending}");
            let test_labels = format!("{prefix}-labels-idx1-ubyte");
            let (train, test) = load_directory(&[
                ("emnist-digits-train-images-idx3-ubyte", gzip(&images())),
                ("train-labels.idx1-ubyte", labels()),
                (&test_images, images()),
                (&test_labels, labels()),
                ("README.md", vec![]),
            ])
            .unwrap();
            assert_eq!(train, test);
            assert_eq!((train.len(), train.feature_count(), train.classes()), (3, 4, 3));
        }
    }
}

fn mnist_files() -> Vec<(&'static str, Vec<u8>)> {
    vec![
        ("train-images-idx3-ubyte", images()),
        ("train-labels-idx1-ubyte", labels()),
        ("t10k-images-idx3-ubyte", images()),
        ("t10k-labels-idx1-ubyte", labels()),
    ]
}

#[test]
fn subdirectories_are_ignored() {
    let directory = directory_with(&mnist_files());
    std::fs::create_dir(directory.path().join("train-images.idx3-ubyte")).unwrap();
    assert!(load(&find(directory.path()).unwrap().unwrap(), directory.path()).is_ok());
}

#[test]
fn missing_or_ambiguous_file_is_named() {
    for missing in 0..4 {
        let mut files = mnist_files();
        let (name, _) = files.remove(missing);
        assert!(load_directory(&files).unwrap_err().contains(&format!("no {name} or {name}.gz in ")));
    }
    assert_eq!(load_directory(&[]).unwrap_err(), "nothing");
    let mut files = mnist_files();
    files.push(("train-images-idx3-ubyte.gz", vec![]));
    assert!(load_directory(&files).is_ok(), "the uncompressed file is preferred");
    files.push(("other-train-images-idx3-ubyte", images()));
    let error = load_directory(&files).unwrap_err();
    assert!(
        error.contains("other-train-images") && error.contains("could be the training images"),
        "{error}"
    );
}

#[test]
fn mismatched_files_are_rejected() {
    let with = |place: usize, bytes| {
        let mut files = mnist_files();
        files[place].1 = bytes;
        load_directory(&files).unwrap_err()
    };
    assert!(with(1, file(0x0801, &[2], &[0, 1])).contains("has 3 images"));
    assert!(with(2, file(0x0803, &[3, 1, 2], &[0; 6])).contains("has 2 features per example"));
    let error = with(3, file(0x0801, &[3], &[0, 1, 3]));
    assert!(error.contains("label 3 of example 2 (counting from 0) is out of range"), "{error}");
    assert!(error.contains("the classes are 0 to 2"), "{error}");
}
