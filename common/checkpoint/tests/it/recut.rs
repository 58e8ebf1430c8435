//! Tests that parameters written with one slicing can be read back with any other.

use std::collections::BTreeMap;
use std::sync::Arc;

use proptest::prelude::*;
use windlass_checkpoint::{
    ByteSource, Checkpoint, ReadRequest, ResidualPart, SlicePart, Store, TensorKind, write_manifest,
    write_shard,
};

use crate::support::{
    ADAM_STATES, InstrumentedStore, ReadOne, SliceSpec, bits, expected_floats, manifest, write,
};

/// Splits a variable at `boundaries`, and assigns each slice a shard and an update count.
fn split_variable(variable: &str, len: u64, boundaries: &[u64], shards: &[u32]) -> Vec<SliceSpec> {
    let mut ends: Vec<u64> = boundaries.iter().map(|place| 1 + place % len).chain([len]).collect();
    ends.sort_unstable();
    ends.dedup();
    let mut start = 0;
    let mut cuts = Vec::new();
    for (i, end) in ends.into_iter().enumerate() {
        let shard = shards[i % shards.len()];
        let updates = u64::from(shard) + 1 + end % 3;
        cuts.push(SliceSpec { shard, variable: variable.into(), start, len: end - start, updates });
        start = end;
    }
    cuts
}

/// A variable's length, its slice boundaries for writing and for reading, and the shards that own its slices.
type SlicingCase = (u64, Vec<u64>, Vec<u64>, Vec<u32>);

fn variables() -> impl Strategy<Value = Vec<SlicingCase>> {
    let boundaries = || prop::collection::vec(any::<u64>(), 0..9);
    let shards = prop::collection::vec(0..5_u32, 1..9);
    prop::collection::vec((1..400_u64, boundaries(), boundaries(), shards), 1..5)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn any_slicing_reads_what_any_other_wrote(variables in variables()) {
        let names: Vec<String> = (0..variables.len()).map(|i| format!("layer{i}/weight")).collect();
        let written: Vec<SliceSpec> = names
            .iter()
            .zip(&variables)
            .flat_map(|(name, (len, write, _, shards))| split_variable(name, *len, write, shards))
            .collect();
        let watched = InstrumentedStore::new();
        let store: Arc<dyn Store> = watched.clone();
        write(&*store, 12, &written).unwrap();
        let checkpoint = Checkpoint::open(&store, 12).unwrap();
        prop_assert_eq!(checkpoint.verify(), Ok(()));
        prop_assert!(watched.take_read_counts().values().all(|&reads| reads == 1));
        let lengths: Vec<(&str, u64)> = names.iter().zip(&variables).map(|(name, v)| (name.as_str(), v.0)).collect();
        prop_assert_eq!(checkpoint.manifest().check_variables(lengths), Ok(()));

        // Read with a different slicing, one slice at a time.
        let mut asked = Vec::new();
        for (name, (len, _, read, shards)) in names.iter().zip(&variables) {
            for cut in split_variable(name, *len, read, shards) {
                let end = cut.start + cut.len;
                let of = |w: &&SliceSpec| w.variable == *name && w.start < end && cut.start < w.start + w.len;
                let updates = written.iter().filter(of).map(|w| w.updates).min().unwrap();
                for kind in [TensorKind::Parameters, TensorKind::OptimizerState(ADAM_STATES[0]), TensorKind::OptimizerState(ADAM_STATES[1])] {
                    let right = expected_floats(12, name, kind, cut.start, cut.len);
                    let mut out = vec![0.0; cut.len as usize];
                    prop_assert_eq!(checkpoint.read(name, kind, cut.start, &mut out), Ok(updates));
                    prop_assert_eq!(bits(&out), bits(&right));
                    asked.push((name, kind, cut.start, right, updates));
                }
            }
        }

        // Read the same slices in one call, which must read each shard file once and no other file.
        watched.take_read_counts();
        let mut outs: Vec<Vec<f32>> = asked.iter().map(|a| vec![0.0; a.3.len()]).collect();
        let mut requests: Vec<ReadRequest<'_>> = asked
            .iter()
            .zip(&mut outs)
            .map(|(&(variable, kind, start, ..), out)| ReadRequest { variable, kind, start, out, updates: 0 })
            .collect();
        checkpoint.read_all(&mut requests).unwrap();
        let updates: Vec<u64> = requests.iter().map(|request| request.updates).collect();
        prop_assert_eq!(updates, asked.iter().map(|a| a.4).collect::<Vec<_>>());
        for (out, (_, _, _, right, _)) in outs.iter().zip(&asked) {
            prop_assert_eq!(bits(out), bits(right));
        }
        let once: BTreeMap<String, u32> =
            checkpoint.manifest().files.iter().map(|file| (file.name.clone(), 1)).collect();
        prop_assert_eq!(watched.take_read_counts(), once);
    }
}

/// Residuals are resharded along with their slices. If only one of two files has a residual, it is 0 for the
/// other file's slices.
#[test]
fn residuals_are_resharded() {
    let store: Arc<dyn Store> = InstrumentedStore::new();
    let slice = |variable, start, len| SlicePart {
        variable,
        start,
        parameters: ByteSource::from_floats(len),
        states: Vec::new(),
        updates: 1,
    };
    let left = |name: &str, len| ResidualPart { name: name.into(), values: len };
    let [a, b, c] = [[1.0, 2.0, 3.0], [4.0, 5.0, 6.0], [7.0, 8.0, 9.0]];
    let (both, other) = ([10.0, 20.0, 30.0, 70.0, 80.0, 90.0], [40.0, 50.0, 60.0]);
    let files = vec![
        write_shard(
            &*store,
            3,
            0,
            &[slice("v", 0, &a), slice("w", 0, &c)],
            &[left("5-0", &both)],
            ByteSource::Memory(&[]),
        )
        .unwrap(),
        write_shard(
            &*store,
            3,
            1,
            &[slice("v", 3, &b)],
            &[left("5-0", &other), left("6-1", &other)],
            ByteSource::Memory(&[]),
        )
        .unwrap(),
    ];
    write_manifest(&*store, &manifest(3, files)).unwrap();
    let checkpoint = Checkpoint::open(&store, 3).unwrap();
    assert_eq!(checkpoint.verify(), Ok(()));
    let cut = |variable, start, len| windlass_checkpoint::VariableRange { variable, start, len };
    let found = checkpoint.read_residuals(&[cut("w", 1, 2), cut("v", 1, 4)]).unwrap();
    let expected = [
        ("5-0".to_owned(), vec![80.0, 90.0, 20.0, 30.0, 40.0, 50.0]),
        ("6-1".to_owned(), vec![0.0, 0.0, 0.0, 0.0, 40.0, 50.0]),
    ];
    assert_eq!(found, BTreeMap::from(expected));
    assert!(checkpoint.read_residuals(&[]).unwrap().values().all(Vec::is_empty));
}
