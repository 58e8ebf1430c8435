//! Checks that applying pushes allocates no memory once a store has its buffers.

#![allow(
    unsafe_code,
    reason = "an allocator that counts is one by an unsafe trait; it leaves all else to the system's"
)]

use std::alloc::{GlobalAlloc, Layout as Request, System};
use std::cell::Cell;
use std::collections::VecDeque;

use windlass_common::codec::{Codec, Patch};
use windlass_common::ids::{ShardId, Step};
use windlass_common::kernels::reduce::{Contribution, ScaledContribution};
use windlass_common::layout::{Initializer, Layout, Variable};
use windlass_common::optimizer::Optimizer;
use windlass_common::placement::Placement;
use windlass_common::plan::Cadence;
use windlass_ps_core::store::{
    CompensatedPush, PATCHES_MAX, ParameterStore, Snapshot, StepGradient, UpdateCounters,
};

/// An allocation size that only parameter buffers reach.
const LARGE_ALLOCATION_BYTES: usize = 100_000;

struct CountingAllocator;

thread_local! {
    /// The number of allocations on this thread. It is per thread because other tests run concurrently.
    static ALLOCATIONS: Cell<usize> = const { Cell::new(0) };
    /// The number of allocations of at least [`LARGE_ALLOCATION_BYTES`] on this thread.
    static LARGE_ALLOCATIONS: Cell<usize> = const { Cell::new(0) };
}

// SAFETY: Every request is forwarded unchanged to the system allocator, and counting touches only
// thread-local integers.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, request: Request) -> *mut u8 {
        ALLOCATIONS.set(ALLOCATIONS.get() + 1);
        LARGE_ALLOCATIONS
            .set(LARGE_ALLOCATIONS.get() + usize::from(request.size() >= LARGE_ALLOCATION_BYTES));
        // SAFETY: The caller upholds the same contract that `System` requires.
        unsafe { System.alloc(request) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, request: Request) {
        // SAFETY: The caller upholds the same contract that `System` requires.
        unsafe { System.dealloc(pointer, request) }
    }
}

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

fn count_allocations(work: impl FnOnce()) -> usize {
    let before = ALLOCATIONS.get();
    work();
    ALLOCATIONS.get() - before
}

fn count_large_allocations(work: impl FnOnce()) -> usize {
    let before = LARGE_ALLOCATIONS.get();
    work();
    LARGE_ALLOCATIONS.get() - before
}

#[test]
fn allocator_counts_allocations() {
    assert_eq!(count_allocations(|| drop(std::hint::black_box(vec![0_u8; 100]))), 1);
    assert_eq!(count_allocations(|| ()), 0);
    assert_eq!(count_large_allocations(|| drop(std::hint::black_box(vec![0_u8; LARGE_ALLOCATION_BYTES]))), 1);
    assert_eq!(
        count_large_allocations(|| drop(std::hint::black_box(vec![1_u8; LARGE_ALLOCATION_BYTES - 1]))),
        0
    );
}

#[test]
fn applying_allocates_nothing() {
    let variable = |(name, len)| Variable::new(name, &[len], Initializer::Zeros);
    let layout = Layout::new([("a", 200_000), ("b", 70)].into_iter().map(variable).collect()).unwrap();
    let placement = Placement::new(&layout, 1).unwrap();
    let gradients = vec![vec![0.5; layout.total() as usize]; 5];
    let mean: Vec<_> = gradients.iter().map(|values| Contribution { values, count: 3 }).collect();
    let sum: Vec<_> = gradients.iter().map(|values| ScaledContribution { values, scale: 0.5 }).collect();
    for optimizer in Optimizer::all() {
        let mut store = ParameterStore::new(&layout, &placement, ShardId(0), optimizer, 1, Cadence::Never);
        let pulled = store.snapshot(Step(0), UpdateCounters::default());
        let mut apply = || {
            for pushes in [&mean[..1], &mean] {
                store.apply(StepGradient::Mean(pushes), 0.01);
            }
            store.apply(StepGradient::ScaledSum(&sum, 5.0), 0.01);
            let push = CompensatedPush { gradient: &gradients[0], base_snapshot: &pulled, lambda: 0.5 };
            store.apply(StepGradient::Compensated(push), 0.01);
        };
        assert!(
            count_allocations(&mut apply) > 0,
            "{optimizer}: the first update allocates a second parameter buffer"
        );
        assert_eq!(count_allocations(|| (0..10).for_each(|_| apply())), 0, "{optimizer}");
    }
}

#[test]
fn eager_encoding_allocates_nothing() {
    const VERSIONS_IN_FLIGHT: usize = 12;
    const VERSIONS_RETAINED: usize = 60;
    let variable = |(name, len)| Variable::new(name, &[len], Initializer::Zeros);
    let layout = Layout::new([("a", 200_000), ("b", 70)].into_iter().map(variable).collect()).unwrap();
    let placement = Placement::new(&layout, 1).unwrap();
    let gradient = vec![0.5; layout.total() as usize];
    for codec in ["f32", "bf16", "f16", "int8"] {
        let codec: Codec = codec.parse().unwrap();
        let optimizer = Optimizer::default();
        let mut store = ParameterStore::new(&layout, &placement, ShardId(0), optimizer, 1, Cadence::Never);
        store.set_pull_codec(codec);
        // The encodings of `VERSIONS_IN_FLIGHT` versions are still being sent during each update, and other
        // versions are retained for observers.
        let (mut sent, mut retained) = (VecDeque::new(), VecDeque::new());
        let mut step = |update: usize| {
            let snapshot = store.snapshot(Step(0), UpdateCounters::default());
            sent.push_back(snapshot.encoded_since(None, &[], codec).collect::<Vec<_>>());
            sent.drain(..sent.len().saturating_sub(VERSIONS_IN_FLIGHT));
            let values = snapshot.parameters_only();
            if update.is_multiple_of(3) {
                retained.push_back(values);
                retained.drain(..retained.len().saturating_sub(VERSIONS_RETAINED));
            }
            count_allocations(|| {
                store.apply(StepGradient::Mean(&[Contribution { values: &gradient, count: 1 }]), 0.01)
            })
        };
        let warmup_allocations: Vec<usize> = (0..3 * VERSIONS_RETAINED).map(&mut step).collect();
        assert!(warmup_allocations[0] > 0, "{codec}: the first update allocates buffers for pulls");
        let more: usize = (0..30).map(&mut step).sum();
        // Allow one buffer and one `Arc` for each slice of a retained version. Buffers that were retained
        // long ago are not recycled.
        assert!(more <= 30 / 3 * 2 * 2, "{codec}: {more}");
    }
}

#[test]
fn advancing_reference_allocates_nothing_after_warmup() {
    let variable = |(name, len)| Variable::new(name, &[len], Initializer::Zeros);
    let layout = Layout::new([("a", 200_000), ("b", 70)].into_iter().map(variable).collect()).unwrap();
    let placement = Placement::new(&layout, 1).unwrap();
    let gradient = vec![0.5; layout.total() as usize];
    let optimizer = Optimizer::all()[0];
    let mut store = ParameterStore::new(&layout, &placement, ShardId(0), optimizer, 1, Cadence::Never);
    store.enable_patches(Patch::for_codec("topk:2%".parse().unwrap()).unwrap(), None);
    let mut apply = || store.apply(StepGradient::Mean(&[Contribution { values: &gradient, count: 1 }]), 0.01);
    assert!(count_allocations(|| (0..PATCHES_MAX + 2).for_each(|_| apply())) >= PATCHES_MAX / 2);
    assert_eq!(count_allocations(|| (0..10).for_each(|_| apply())), 0);
}

#[test]
fn delay_compensation_allocates_one_buffer_per_version() {
    const WORKERS: usize = 20;
    const PARAMETER_COUNT: u64 = 50_000;
    let variable = Variable::new("a", &[PARAMETER_COUNT], Initializer::Zeros);
    let layout = Layout::new(vec![variable]).unwrap();
    let placement = Placement::new(&layout, 1).unwrap();
    let gradient = vec![0.5; PARAMETER_COUNT as usize];
    for optimizer in Optimizer::all() {
        let mut store = ParameterStore::new(&layout, &placement, ShardId(0), optimizer, 1, Cadence::Never);
        store.set_retained_versions_max(WORKERS);
        let mut retained: Vec<Snapshot> =
            (0..WORKERS).map(|_| store.snapshot(Step(0), UpdateCounters::default())).collect();
        let mut rounds = |rounds: usize| {
            for worker in (0..WORKERS).cycle().take(rounds * WORKERS) {
                let push =
                    CompensatedPush { gradient: &gradient, base_snapshot: &retained[worker], lambda: 0.5 };
                store.apply(StepGradient::Compensated(push), 0.01);
                retained[worker] = store.snapshot(Step(0), UpdateCounters::default());
            }
        };
        let warmup_allocations = count_large_allocations(|| rounds(2));
        assert!(
            (1..=WORKERS + 1).contains(&warmup_allocations),
            "{optimizer}: {warmup_allocations} buffers for {WORKERS} versions"
        );
        assert_eq!(count_large_allocations(|| rounds(10)), 0, "{optimizer}");
    }
}
