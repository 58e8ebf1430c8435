//! Tests exporting a checkpoint's parameters as a plain safetensors file.

use std::fs;
use std::sync::Arc;

use windlass_checkpoint::{
    Checkpoint, CheckpointError, ExportError, Store, TensorKind, export, shard_file, write_file,
};
use windlass_common::plan::Schema;

use crate::faults::FaultyStore;
use crate::support::{bits, expected_floats, small_layout, store_with_checkpoints};

/// The name and shape of each variable in the test checkpoint.
const SHAPES: [(&str, &[u64]); 2] = [("w", &[2, 4]), ("b/scale", &[2])];

fn open_checkpoint() -> (Arc<FaultyStore>, Checkpoint) {
    let store = store_with_checkpoints([3], &small_layout());
    let shared: Arc<dyn Store> = store.clone();
    let checkpoint = Checkpoint::open(&shared, 3).unwrap();
    (store, checkpoint)
}

#[test]
fn export_matches_final_model_file() {
    let (_, checkpoint) = open_checkpoint();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("model.safetensors");
    fs::write(&path, "an older one").unwrap();
    export(&checkpoint, SHAPES, &Schema::default(), &path).unwrap();
    let bytes = fs::read(&path).unwrap();
    let model = safetensors::SafeTensors::deserialize(&bytes).unwrap();
    assert_eq!(model.len(), 2);
    for (name, shape) in SHAPES {
        let tensor = model.tensor(name).unwrap();
        assert_eq!(tensor.shape(), shape.iter().map(|&side| side as usize).collect::<Vec<_>>());
        let len = shape.iter().product();
        let stored: Vec<f32> =
            tensor.data().as_chunks().0.iter().map(|&bytes| f32::from_le_bytes(bytes)).collect();
        assert_eq!(bits(&stored), bits(&expected_floats(3, name, TensorKind::Parameters, 0, len)));
    }
    // The bytes match those of the final model file that servers write.
    assert_eq!(bytes, safetensors::serialize(model.tensors(), None).unwrap());
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1, "a temporary file is left");
}

#[test]
fn files_get_the_permissions_that_the_umask_allows() {
    let (_, checkpoint) = open_checkpoint();
    let directory = tempfile::tempdir().unwrap();
    let [plain, exported, written] = ["plain", "exported", "written"].map(|name| directory.path().join(name));
    fs::write(&plain, "").unwrap();
    export(&checkpoint, SHAPES, &Schema::default(), &exported).unwrap();
    write_file(&written, &[b"x"]).unwrap();
    let permissions = |path| fs::metadata(path).unwrap().permissions();
    assert_eq!(permissions(&exported), permissions(&plain));
    assert_eq!(permissions(&written), permissions(&plain));
}

#[test]
fn failed_export_leaves_no_file() {
    let (store, checkpoint) = open_checkpoint();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("model.safetensors");
    let failed = |shapes: [(&str, &[u64]); 2]| match export(&checkpoint, shapes, &Schema::default(), &path) {
        Err(ExportError::Checkpoint(damage)) => damage.to_string(),
        other => panic!("{other:?}"),
    };
    assert!(failed([("w", &[9]), SHAPES[1]]).contains("elements 8..9 of variable w are missing"));
    assert!(failed([("w", &[7]), SHAPES[1]]).contains("variable w has 8 elements, expected 7"));
    assert!(failed([("w", &[u64::MAX, 2]), SHAPES[1]]).contains("cannot have the shape"));
    assert!(failed([("v", &[8]), SHAPES[1]]).contains("variable v"));
    store.tamper(&shard_file(3, 1), |bytes| bytes[200] ^= 1);
    assert!(matches!(
        export(&checkpoint, SHAPES, &Schema::default(), &path),
        Err(ExportError::Checkpoint(CheckpointError::Checksum { .. }))
    ));
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
    let (_, checkpoint) = open_checkpoint();
    let error =
        export(&checkpoint, SHAPES, &Schema::default(), &directory.path().join("no/where")).unwrap_err();
    assert!(matches!(error, ExportError::Write { .. }), "{error}");
}
