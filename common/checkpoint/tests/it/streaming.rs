//! Tests files that are larger than the chunks in which they are written and read.

use std::fs;
use std::sync::Arc;

use safetensors::SafeTensors;
use windlass_checkpoint::{
    ByteSource, Checkpoint, CheckpointError, LocalStore, ReadRequest, ResidualPart, SlicePart, Store,
    TensorKind, export, shard_file, write_manifest, write_shard,
};
use windlass_common::plan::Schema;

use crate::support::{ReadOne, manifest};

/// The number of elements in a slice, chosen so that tensor boundaries do not align with chunk boundaries.
const LEN: usize = 2_500_003;

#[test]
fn tensors_spanning_chunks_are_written_read_and_exported_exactly() {
    let directory = tempfile::tempdir().unwrap();
    let store: Arc<dyn Store> = Arc::new(LocalStore::new(directory.path()));
    let values = Vec::from_iter((0..2 * LEN).map(|index| index as f32));
    let bytes: &[u8] = bytemuck::cast_slice(&values);
    let source = directory.path().join("source");
    fs::write(&source, [b"odd", bytes].concat()).unwrap();
    let file = fs::File::open(source).unwrap();
    let (whole, half) =
        (ByteSource::File { file: &file, start: 3, bytes: bytes.len() as u64 }, 4 * LEN as u64);
    // Shard 0 has the second half.
    let files = [(0, 1), (1, 0)].map(|(shard, part): (u32, u64)| {
        let slice = SlicePart {
            variable: "w",
            start: part * LEN as u64,
            parameters: whole.slice(part * half..(part + 1) * half),
            states: vec![("sum", ByteSource::Repeated { value: 0.1, count: LEN as u64 })],
            updates: 1,
        };
        let residual = ResidualPart { name: "0-0".into(), values: &values[part as usize * LEN..][..LEN] };
        let state = whole.slice(u64::from(shard) * half..u64::from(shard + 1) * half);
        write_shard(&*store, 1, shard, &[slice], &[residual], state).unwrap()
    });
    write_manifest(&*store, &manifest(1, files.into())).unwrap();
    let checkpoint = Checkpoint::open(&store, 1).unwrap();
    checkpoint.verify().unwrap();

    let (mut most, mut within, mut sums) = (vec![0.0; 2 * LEN - 9], vec![0.0; 5], vec![0.0; 2 * LEN]);
    let request = |kind, start, out| ReadRequest { variable: "w", kind, start, out, updates: 0 };
    let mut requests = [
        request(TensorKind::Parameters, 7, &mut most),
        request(TensorKind::Parameters, 9, &mut within),
        request(TensorKind::OptimizerState("sum"), 0, &mut sums),
    ];
    checkpoint.read_all(&mut requests).unwrap();
    assert!(most == values[7..2 * LEN - 2] && within == values[9..14] && sums.iter().all(|&sum| sum == 0.1));
    let cut = windlass_checkpoint::VariableRange { variable: "w", start: 7, len: most.len() as u64 };
    assert!(checkpoint.read_residuals(&[cut]).unwrap()["0-0"] == most);
    let mut state = vec![0; bytes.len() - 3];
    checkpoint.read_script_state(1, &mut state).unwrap();
    assert!(state == bytes[1..bytes.len() - 2]);

    let model = directory.path().join("model.safetensors");
    export(&checkpoint, [("w", &[2, LEN as u64][..])], &Schema::default(), &model).unwrap();
    assert!(
        SafeTensors::deserialize(&fs::read(model).unwrap()).unwrap().tensor("w").unwrap().data() == bytes
    );

    // Damage is detected even if it lies several chunks after the requested range.
    let mut damaged = store.read(&shard_file(1, 1)).unwrap();
    *damaged.last_mut().unwrap() ^= 1;
    store.put(&shard_file(1, 1), &[&damaged]).unwrap();
    assert!(matches!(
        checkpoint.read("w", TensorKind::Parameters, 9, &mut within),
        Err(CheckpointError::Checksum { .. })
    ));
    assert_eq!(within, [0.0; 5]);
}
