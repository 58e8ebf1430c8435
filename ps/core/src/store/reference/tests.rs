//! Checks that workers receive the same reference as an independent computation, regardless of the number of
//! readers.

use proptest::prelude::*;
use windlass_common::ids::{ShardId, Step};
use windlass_common::kernels::reduce::Contribution;
use windlass_common::layout::{Initializer, Layout, Variable};
use windlass_common::optimizer::{Optimizer, Sgd};
use windlass_common::placement::Placement;
use windlass_common::plan::Cadence;

use super::super::{ParameterStore, SliceState, StepGradient, UpdateCounters};
use super::*;

/// Slice lengths that are not multiples of the block size. One exceeds `COPY_CHUNK_ELEMENTS`.
const LENGTHS: [u64; 3] = [1337, 70, 5000];

fn patch(text: &str) -> Patch {
    Patch::for_codec(text.parse().unwrap()).unwrap()
}

fn store(pull: &str) -> ParameterStore {
    let variable = |(i, &len)| Variable::new(format!("v{i}"), &[len], Initializer::HeNormal { fan_in: 2 });
    let layout = Layout::new(LENGTHS.iter().enumerate().map(variable).collect()).unwrap();
    let placement = Placement::new(&layout, 1).unwrap();
    let optimizer = Optimizer::Sgd(Sgd::default());
    let mut store = ParameterStore::new(&layout, &placement, ShardId(0), optimizer, 7, Cadence::Steps(1));
    store.enable_patches(patch(pull), None);
    store
}

/// Applies a gradient that varies by element and by version.
fn apply(store: &mut ParameterStore) {
    let (version, len) = (store.version().0, LENGTHS.iter().sum::<u64>());
    let value = |i| ((i * 37 + version * 101) % 211) as f32 / 64.0 - 1.5;
    let gradient: Vec<f32> = (0..len).map(value).collect();
    store.apply(StepGradient::Mean(&[Contribution { values: &gradient, count: 1 }]), 0.01);
}

fn to_bits(slices: impl IntoIterator<Item = SharedSlice>) -> Vec<Vec<u32>> {
    slices.into_iter().map(|slice| slice.iter().map(|x| x.to_bits()).collect()).collect()
}

fn references(store: &ParameterStore) -> Vec<Vec<u32>> {
    to_bits(store.slices().into_iter().map(|slice| slice.reference.unwrap()))
}

/// A worker's cached parameters and their version.
#[derive(Clone)]
struct Worker {
    cached_version: Option<Version>,
    slices: Vec<Vec<f32>>,
}

impl Worker {
    fn new() -> Self {
        Self { cached_version: None, slices: LENGTHS.map(|len| vec![f32::NAN; len as usize]).to_vec() }
    }

    /// Pulls from `snapshot`. Returns the number of patches applied, or `None` if the whole reference was
    /// sent.
    fn pull(&mut self, patch: Patch, snapshot: &Snapshot) -> Option<usize> {
        let mut count = Some(0);
        for (part, sent) in snapshot.pulled_slices_since(self.cached_version, &[]) {
            let slice = &mut self.slices[part.slice as usize];
            match sent {
                PulledSlice::Whole(values) => (count, *slice) = (None, values.to_vec()),
                PulledSlice::Patches(patches, range) => {
                    count = Some(patches.len());
                    patches.iter().for_each(|sent| patch.apply(&sent[range.clone()], slice).unwrap());
                }
            }
        }
        self.cached_version = Some(snapshot.version);
        count
    }

    fn bits(&self) -> Vec<Vec<u32>> {
        to_bits(self.slices.iter().map(|slice| Arc::new(slice.clone())))
    }
}

fn snapshot(store: &mut ParameterStore) -> Snapshot {
    store.snapshot(Step(0), UpdateCounters::default())
}

#[test]
fn reference_is_independent_of_readers() {
    for pull in ["topk:2%", "topk:20%", "topk:100%"] {
        let (mut unobserved, mut observed) = (store(pull), store(pull));
        let mut expected_reference: Vec<Vec<f32>> =
            unobserved.slices().iter().map(|slice| slice.parameters.to_vec()).collect();
        let mut retained: Vec<(Snapshot, Vec<Vec<u32>>)> = Vec::new();
        for version in 0..40 {
            apply(&mut unobserved);
            apply(&mut observed);
            for (slice, reference) in unobserved.slices().iter().zip(&mut expected_reference) {
                patch(pull).write(&slice.parameters, reference, &mut Vec::new());
            }
            let expected = to_bits(expected_reference.iter().cloned().map(Arc::new));
            assert_eq!(references(&unobserved), expected, "{pull}, version {version}");
            assert_eq!(references(&observed), expected, "{pull}, version {version}");
            // Vary whether zero, one or several snapshots hold the reference.
            retained.retain(|_| version % 7 != 0);
            if version % 3 > 0 {
                retained.push((snapshot(&mut observed), expected));
            }
            for (snapshot, then) in &retained {
                let pulled = snapshot.clone().as_pulled();
                assert_eq!(to_bits(pulled.parameters().cloned()), *then, "a snapshot never changes");
            }
        }
        let is_all = pull == "topk:100%";
        let latest: Vec<SharedSlice> =
            unobserved.slices().into_iter().map(|slice| slice.parameters).collect();
        assert_eq!(to_bits(latest) == references(&unobserved), is_all, "{pull}");
    }
}

#[test]
fn lagging_worker_gets_patches_or_full_reference() {
    let mut store = store("topk:2%");
    let (patch, bytes) = (patch("topk:2%"), 4 * LENGTHS.iter().sum::<u64>());
    let patch_bytes: u64 = LENGTHS.iter().map(|len| patch.bytes(*len)).sum();
    let patches_max = (bytes / patch_bytes) as usize;
    assert!(
        (40..PATCHES_MAX).contains(&patches_max),
        "the size of the reference limits the patch count: {patches_max}"
    );
    let mut all = vec![Worker::new(); patches_max + 3];
    for worker in &mut all {
        assert_eq!(
            worker.pull(patch, &snapshot(&mut store)),
            None,
            "a new worker receives the whole reference"
        );
        apply(&mut store);
    }
    let snapshot = snapshot(&mut store);
    for (i, worker) in all.iter_mut().rev().enumerate() {
        let expected = Some(i + 1).filter(|behind| *behind <= patches_max);
        assert_eq!(worker.pull(patch, &snapshot), expected, "{} versions behind", i + 1);
        assert_eq!(worker.bits(), references(&store), "{} versions behind", i + 1);
        assert_eq!(worker.pull(patch, &snapshot), Some(0), "an up-to-date worker receives no patches");
    }
    let reference = store.reference.as_ref().unwrap();
    assert!(reference.bytes() < 2 * bytes, "{} bytes", reference.bytes());
}

#[test]
fn patches_are_sent_only_if_smaller_than_reference() {
    let (mut store, mut worker) = (store("topk:100%"), Worker::new());
    for _ in 0..3 {
        assert_eq!(worker.pull(patch("topk:100%"), &snapshot(&mut store)), None);
        assert_eq!(worker.bits(), references(&store));
        apply(&mut store);
    }
}

#[test]
fn version_from_other_lineage_gets_full_reference() {
    let (mut store, mut worker) = (store("topk:2%"), Worker::new());
    apply(&mut store);
    worker.cached_version = Some(Version(2));
    assert_eq!(worker.pull(patch("topk:2%"), &snapshot(&mut store)), None);
    assert_eq!(worker.bits(), references(&store));
}

#[test]
fn restored_store_resumes_with_its_reference() {
    let mut store = store("topk:2%");
    (0..5).for_each(|_| apply(&mut store));
    let slices: Vec<SliceState> = store.slices();
    let variable = |(i, &len)| Variable::new(format!("v{i}"), &[len], Initializer::Zeros);
    let layout = Layout::new(LENGTHS.iter().enumerate().map(variable).collect()).unwrap();
    let placement = Placement::new(&layout, 1).unwrap();
    let saved_references = slices.iter().map(|slice| slice.reference.clone()).collect();
    let optimizer = Optimizer::Sgd(Sgd::default());
    let mut restored = ParameterStore::restored(&placement, ShardId(0), optimizer, Version(5), slices);
    restored.enable_patches(patch("topk:2%"), saved_references);
    let mut worker = Worker::new();
    for version in 5..9 {
        assert_eq!(references(&restored), references(&store));
        let count = worker.pull(patch("topk:2%"), &snapshot(&mut restored));
        assert_eq!(count, (version > 5).then_some(1));
        assert_eq!(worker.bits(), references(&store));
        apply(&mut store);
        apply(&mut restored);
    }
}

#[test]
fn observer_snapshot_has_no_reference() {
    let mut store = store("topk:2%");
    apply(&mut store);
    let retained = snapshot(&mut store).parameters_only();
    assert!(retained.reference.is_none());
    let latest: Vec<SharedSlice> = store.slices().into_iter().map(|slice| slice.parameters).collect();
    assert_eq!(to_bits(retained.parameters().cloned()), to_bits(latest));
}

proptest! {
    #[test]
    fn any_pull_order_yields_the_reference(pulls in prop::collection::vec(0_usize..5, 1..120)) {
        let (mut store, mut workers) = (store("topk:5%"), vec![Worker::new(); 4]);
        for who in pulls {
            match workers.get_mut(who) {
                Some(worker) => {
                    worker.pull(patch("topk:5%"), &snapshot(&mut store));
                    prop_assert_eq!(worker.bits(), references(&store));
                }
                None => apply(&mut store),
            }
        }
    }
}
