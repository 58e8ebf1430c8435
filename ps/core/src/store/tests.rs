//! Checks that snapshots, encoding and parallel updates do not change a store's results.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};

use proptest::prelude::*;
use windlass_common::kernels::reduce::{Contribution, ScaledContribution};
use windlass_common::layout::{Initializer, Variable};
use windlass_common::plan::Codecs;
use windlass_common::wire::Reject;

use super::fork_join::ELEMENTS_PER_THREAD_MIN;
use super::stored_slice::EAGER_ENCODE_ELEMENTS_MAX;
use super::*;

/// The lengths of two slices, neither of which is a multiple of any block size.
const LENGTHS: [u64; 2] = [1337, 70];

fn store(optimizer: Optimizer, interval: Cadence) -> ParameterStore {
    store_with_lengths(LENGTHS, optimizer, interval)
}

fn store_with_lengths(lengths: [u64; 2], optimizer: Optimizer, interval: Cadence) -> ParameterStore {
    let variable = |(name, len)| Variable::new(name, &[len], Initializer::HeNormal { fan_in: 2 });
    let layout = Layout::new(["a", "b"].into_iter().zip(lengths).map(variable).collect()).unwrap();
    let placement = Placement::new(&layout, 1).unwrap();
    ParameterStore::new(&layout, &placement, ShardId(0), optimizer, 7, interval)
}

/// Returns every optimizer with its defaults, and again with weight decay if it supports that.
fn optimizers() -> Vec<Optimizer> {
    let decaying = Optimizer::all().map(|o| format!("{}:weight_decay=0.03125", o.name()).parse());
    Optimizer::all().into_iter().chain(decaying.into_iter().filter_map(Result::ok)).collect()
}

/// Returns a gradient that varies by element and by update.
fn gradient(update: u32) -> Vec<f32> {
    let len = LENGTHS.iter().sum::<u64>() as u32;
    (0..len).map(|i| ((i * 37 + update * 101) % 211) as f32 / 64.0 - 1.5).collect()
}

fn apply(store: &mut ParameterStore, update: u32) {
    let (one, two) = (gradient(update), gradient(update + 1));
    let one = Contribution { values: &one, count: 1 + u64::from(update % 3) };
    let both = [one, Contribution { values: &two, count: 2 }];
    store.apply(StepGradient::Mean(if update.is_multiple_of(2) { &both[..1] } else { &both }), 0.01);
}

/// Returns the bit patterns of each slice's parameters and optimizer state, and its update count.
fn bits(slices: &[SliceState]) -> Vec<(Vec<Vec<u32>>, u64)> {
    let of = |vector: &SharedSlice| vector.iter().map(|x| x.to_bits()).collect();
    let all =
        |s: &SliceState| [&s.parameters].into_iter().chain(&s.optimizer_state.vectors).map(of).collect();
    slices.iter().map(|s| (all(s), s.optimizer_state.updates)).collect()
}

#[test]
fn each_variable_is_updated_by_its_own_rule() {
    let adamw: Optimizer = "adamw:weight_decay=0.5".parse().unwrap();
    let plain: Optimizer = "adamw:weight_decay=0".parse().unwrap();
    let layout =
        |name| Layout::new(vec![Variable::new(name, &[70], Initializer::HeNormal { fan_in: 2 })]).unwrap();
    let (a, b) = (layout("a"), layout("b"));
    let both = Layout::new([a.variables(), b.variables()].concat()).unwrap();
    let store = |layout: &Layout, optimizer| {
        let placement = Placement::new(layout, 1).unwrap();
        (ParameterStore::new(layout, &placement, ShardId(0), optimizer, 7, Cadence::Never), placement)
    };
    let (mut mixed, placement) = store(&both, adamw);
    let own = UpdateRule::Optimizer { rate: 0.5, weight_decay: Some(0.0) };
    mixed.set_update_rules(&placement, &[own, UpdateRule::Change]);
    let (mut baseline, _) = store(&a, plain);
    let before = mixed.slices()[1].parameters.to_vec();
    for update in 0..3 {
        let gradient = &gradient(update)[..140];
        mixed.apply(StepGradient::Mean(&[Contribution { values: gradient, count: 1 }]), 0.25);
        baseline.apply(StepGradient::Mean(&[Contribution { values: &gradient[..70], count: 1 }]), 0.125);
    }
    assert_eq!(bits(&mixed.slices())[0], bits(&baseline.slices())[0]);
    let changed = |i: usize| (0..3).fold(before[i], |value, update| value - gradient(update)[70 + i]);
    assert!((0..70).all(|i| mixed.slices()[1].parameters[i].to_bits() == changed(i).to_bits()));
}

#[test]
fn later_updates_do_not_modify_shared_slices() {
    for optimizer in optimizers() {
        let mut store = store(optimizer, Cadence::Steps(1));
        for update in 0..4 {
            apply(&mut store, update);
            let slices = store.slices();
            let before = bits(&slices);
            apply(&mut store, update + 10);
            apply(&mut store, update + 20);
            assert_eq!(bits(&slices), before, "{optimizer}");
            assert_ne!(bits(&store.slices()), before, "{optimizer}");
        }
    }
}

#[test]
fn concurrent_checkpoint_does_not_affect_results() {
    for optimizer in optimizers() {
        for interval in [Cadence::Never, Cadence::Steps(3)] {
            let (mut baseline, mut retained) = (store(optimizer, Cadence::Never), store(optimizer, interval));
            // Up to two checkpoints are in progress at a time, and each lasts five updates.
            let mut images: Vec<(u32, Vec<SliceState>)> = Vec::new();
            for update in 0..30 {
                images.retain(|(started, _)| update - started < 5);
                if update % 3 == 2 {
                    images.push((update, retained.slices()));
                }
                apply(&mut baseline, update);
                apply(&mut retained, update);
                assert_eq!(
                    bits(&retained.slices()),
                    bits(&baseline.slices()),
                    "{optimizer}, update {update}"
                );
            }
        }
    }
}

#[test]
fn lazy_and_eager_decoding_are_bitwise_identical() {
    for optimizer in optimizers() {
        for codec in ["bf16", "int8"] {
            let codec: Codec = codec.parse().unwrap();
            let (mut before, mut lazy) = (store(optimizer, Cadence::Never), store(optimizer, Cadence::Never));
            lazy.set_pull_codec(codec);
            for update in 0..8 {
                let [one, other] = LENGTHS.map(|len| len as usize);
                let (mut bytes, floats) = (Vec::new(), gradient(update));
                let (mut first, mut second) = (Vec::new(), Vec::new());
                codec.encode_alone(&floats[..one], &mut first);
                codec.encode_alone(&floats[one..], &mut second);
                bytes.extend(second.iter().chain(&first));
                let undecoded = LazyGradient::new(codec, vec![one..one + other, 0..one], &bytes).unwrap();
                let mut decoded = vec![f32::NAN; one + other];
                undecoded.decode(&mut decoded);
                before.apply(StepGradient::Mean(&[Contribution { values: &decoded, count: 3 }]), 0.01);
                // Sometimes request the encoding, and sometimes hold a snapshot to force an out-of-place
                // update.
                let shown = lazy.snapshot(Step(0), UpdateCounters::default());
                if update % 3 == 0 {
                    assert!(shown.encoded_since(None, &[], codec).count() > 0);
                }
                let shown = (update % 4 == 0).then_some(shown);
                lazy.apply(StepGradient::Encoded(&undecoded), 0.01);
                drop(shown);
                assert_eq!(bits(&lazy.slices()), bits(&before.slices()), "{optimizer}, {codec}");
            }
        }
    }
}

/// Returns the addresses of the first slice's parameter and optimizer state buffers.
fn buffer_addresses(slices: &[SliceState]) -> impl Iterator<Item = *const f32> {
    [&slices[0].parameters].into_iter().chain(&slices[0].optimizer_state.vectors).map(|v| v.as_ptr())
}

#[test]
fn checkpoint_uses_only_preallocated_buffers() {
    for optimizer in optimizers() {
        let mut store = store(optimizer, Cadence::Steps(1));
        apply(&mut store, 0);
        let stored = &store.slices[0];
        let preallocated = stored.spares.iter().map(|spare| spare.as_ptr());
        let own: BTreeSet<_> = buffer_addresses(&store.slices()).chain(preallocated).collect();
        assert_eq!(own.len(), 3 + 2 * optimizer.state_vectors(), "{optimizer}");
        for checkpoint in 0..5 {
            let slices = store.slices();
            for update in 0..4 {
                apply(&mut store, 4 * checkpoint + update);
                assert!(buffer_addresses(&store.slices()).all(|place| own.contains(&place)), "{optimizer}");
            }
            drop(slices);
            apply(&mut store, checkpoint);
        }
        let most = own.len() - 1 - optimizer.state_vectors();
        assert_eq!(store.slices[0].spares.len(), most, "{optimizer}: no buffer was allocated or freed");
    }
}

#[test]
fn nothing_is_preallocated_without_checkpoints() {
    for optimizer in Optimizer::all() {
        let mut store = store(optimizer, Cadence::Never);
        let before: Vec<*const f32> = buffer_addresses(&store.slices()).collect();
        for update in 0..4 {
            apply(&mut store, update);
        }
        let after: Vec<*const f32> = buffer_addresses(&store.slices()).collect();
        assert_eq!(after, before, "{optimizer} updates parameters and state in place");
        assert_eq!(store.slices[0].spares.len(), 0, "{optimizer}");
        let read = store.snapshot(Step(0), UpdateCounters::default());
        apply(&mut store, 4);
        drop(read);
        assert_ne!(
            store.slices[0].current.as_ptr(),
            before[0],
            "{optimizer}: a buffer with readers is not overwritten"
        );
        assert_eq!(store.slices[0].spares.len(), 1, "{optimizer}");
    }
}

/// Returns the bytes that workers receive for each slice.
fn wire_bytes(snapshot: &Snapshot, codec: Codec) -> Vec<Vec<u8>> {
    let bytes = |(_, sent): (PayloadSlice, WireSlice)| match sent {
        WireSlice::Raw(values, _) => values.iter().flat_map(|value| value.to_le_bytes()).collect(),
        WireSlice::Encoded(bytes) => bytes.bytes.clone(),
    };
    snapshot.encoded_since(None, &[], codec).map(bytes).collect()
}

/// Which slices have been encoded.
fn are_encoded(store: &ParameterStore) -> [bool; 2] {
    [0, 1].map(|slice| store.slices[slice].encoded.is_encoded())
}

#[test]
fn parameters_are_encoded_eagerly_while_being_pulled() {
    for codec in Codec::all().into_iter().filter(|codec| codec.is_stateless()) {
        for optimizer in optimizers() {
            let (mut asked, mut baseline) =
                (store(optimizer, Cadence::Never), store(optimizer, Cadence::Never));
            asked.set_pull_codec(codec);
            let base = asked.snapshot(Step(0), UpdateCounters::default());
            let (one, two) = (gradient(1), gradient(2));
            let pushes = [&one, &two].map(|values| Contribution { values, count: 1 });
            let scaled = [&one, &two].map(|values| ScaledContribution { values, scale: 0.75 });
            let mut retained = Vec::new();
            for update in 0..12 {
                let combined = match update % 4 {
                    0 => Some(StepGradient::Mean(&pushes[..1])),
                    1 => Some(StepGradient::ScaledSum(&scaled, 2.0)),
                    2 => Some(StepGradient::Compensated(CompensatedPush {
                        gradient: &two,
                        base_snapshot: &base,
                        lambda: 0.5,
                    })),
                    _ => None,
                };
                for store in [&mut asked, &mut baseline] {
                    match combined {
                        Some(combined) => store.apply(combined, 0.01),
                        None => store.mix(&base, &one, 0.5),
                    }
                }
                assert_eq!(are_encoded(&asked), [update > 0; 2], "{codec}, {optimizer}, update {update}");
                let snapshot = asked.snapshot(Step(0), UpdateCounters::default());
                let expected: Vec<Vec<u8>> = baseline
                    .slices
                    .iter()
                    .map(|slice| {
                        let mut bytes = Vec::new();
                        codec.encode_alone(&slice.current, &mut bytes);
                        bytes
                    })
                    .collect();
                let sent = wire_bytes(&snapshot, codec);
                assert_eq!(sent, expected, "{codec}, {optimizer}, update {update}");
                // Retain some snapshots for a while, with their parameters and encodings.
                if update % 3 == 0 {
                    retained.push((snapshot, sent));
                }
                retained.iter().for_each(|(snapshot, sent)| assert_eq!(&wire_bytes(snapshot, codec), sent));
                if update == 8 {
                    retained.clear();
                }
            }
            assert_eq!(bits(&asked.slices()), bits(&baseline.slices()), "{codec}, {optimizer}");
            drop(retained);
            apply(&mut asked, 0);
            apply(&mut asked, 1);
            assert_eq!(are_encoded(&asked), [true; 2], "one more version is encoded eagerly");
            apply(&mut asked, 2);
            assert_eq!(are_encoded(&asked), [false; 2], "eager encoding stops without pulls");
        }
    }
}

/// Returns the encoded bytes of the first slice, and the ranges reported as unchanged since version `have`.
fn pull_first_slice(store: &mut ParameterStore, codec: Codec, have: Version) -> (Vec<u8>, Vec<Range<usize>>) {
    let snapshot = store.snapshot(Step(0), UpdateCounters::default());
    let sent = snapshot.encoded_since(None, &[], codec).next().unwrap().1;
    (wire_bytes(&snapshot, codec).remove(0), sent.unchanged_ranges(have, codec, 1).collect())
}

#[test]
fn ranges_reported_as_unchanged_are_unchanged() {
    const LEN: usize = 20_031;
    for codec in Codec::all().into_iter().filter(|codec| codec.is_stateless()) {
        let mut store = store_with_lengths([LEN as u64, 70], Optimizer::default(), Cadence::Never);
        store.set_pull_codec(codec);
        let mut shown = vec![(0, pull_first_slice(&mut store, codec, Version(0)).0)];
        // The version in which each third of the slice last changed. Changes are tracked only once eager
        // encoding has started.
        let mut changed = [1; 3];
        for version in 1..14 {
            // The gradient of one third is zero, except for a single element.
            let (mut gradient, third) = (vec![0.5; LEN + 70], version % 3);
            gradient[third * (LEN / 3)..][..LEN / 3].fill(0.0);
            gradient[third * (LEN / 3) + 5000] = 0.5;
            store.apply(StepGradient::Mean(&[Contribution { values: &gradient, count: 1 }]), 0.25);
            let others = (0..3).filter(|&other| other != third);
            others.for_each(|other| changed[other] = version);
            // Several versions are not pulled, so the last of them and the following one are not encoded
            // eagerly.
            if (6..10).contains(&version) {
                changed = [version + 1; 3];
            }
            if (6..9).contains(&version) {
                continue;
            }
            for (have, before) in &shown {
                let (bytes, same) = pull_first_slice(&mut store, codec, Version(*have as u64));
                let mut reencoded = Vec::new();
                codec.encode_alone(&store.slices[0].current, &mut reencoded);
                assert!(bytes == reencoded, "{codec}, {version}");
                for same in &same {
                    assert!(bytes[same.clone()] == before[same.clone()], "{codec}");
                }
                let found = same.iter().map(|same| same.len()).sum::<usize>() as f32 / bytes.len() as f32;
                let expected = changed.iter().filter(|changed| *changed <= have).count() as f32 / 3.0;
                assert!(
                    (found - expected).abs() < 0.06,
                    "{codec}, {version} after {have}: {found} of {expected}"
                );
            }
            shown.push((version, pull_first_slice(&mut store, codec, Version(0)).0));
        }
    }
}

#[test]
fn no_unchanged_ranges_for_very_old_versions() {
    let mut store = store_with_lengths([20_000, 70], Optimizer::default(), Cadence::Never);
    store.set_pull_codec(Codec::Bf16);
    let mut gradient = vec![0.5; 20_070];
    gradient[..10_000].fill(0.0);
    let same = |store: &mut ParameterStore, have| {
        let (_, same) = pull_first_slice(store, Codec::Bf16, Version(have));
        same.iter().map(|same| same.len()).sum::<usize>()
    };
    same(&mut store, 0);
    for version in 1..300 {
        store.apply(StepGradient::Mean(&[Contribution { values: &gradient, count: 1 }]), 0.25);
        // Nothing was encoded eagerly before the first update.
        for behind in [1, 2, 254, 255].into_iter().filter(|behind| *behind < version) {
            let half = same(&mut store, version - behind);
            assert!(half.abs_diff(20_000) < 256, "{behind} before {version}: {half} bytes");
        }
        if version > 256 {
            assert_eq!(same(&mut store, version - 256), 0, "{version}");
        }
    }
}

#[test]
fn f32_pull_is_exact_regardless_of_worker_codec() {
    for codec in ["bf16", "int8"].map(|name| name.parse::<Codec>().unwrap()) {
        let mut store = store(Optimizer::default(), Cadence::Never);
        store.set_pull_codec(codec);
        for update in 0..3 {
            wire_bytes(&store.snapshot(Step(0), UpdateCounters::default()), codec);
            apply(&mut store, update);
        }
        assert_eq!(are_encoded(&store), [true; 2], "{codec}");
        let expected: Vec<Vec<u8>> = store
            .slices
            .iter()
            .map(|slice| slice.current.iter().flat_map(|value| value.to_le_bytes()).collect())
            .collect();
        assert!(
            wire_bytes(&store.snapshot(Step(0), UpdateCounters::default()), Codec::F32) == expected,
            "{codec}"
        );
    }
}

#[test]
fn large_slices_are_encoded_on_demand() {
    let mut store =
        store_with_lengths([EAGER_ENCODE_ELEMENTS_MAX as u64 + 64, 70], Optimizer::default(), Cadence::Never);
    store.set_pull_codec(Codec::Bf16);
    let gradient = vec![0.5; EAGER_ENCODE_ELEMENTS_MAX + 64 + 70];
    for _ in 0..3 {
        wire_bytes(&store.snapshot(Step(0), UpdateCounters::default()), Codec::Bf16);
        store.apply(StepGradient::Mean(&[Contribution { values: &gradient, count: 1 }]), 0.01);
    }
    assert_eq!(are_encoded(&store), [false, true]);
}

/// A thread pool that spawns a thread for each fork and counts the forks.
#[derive(Debug)]
struct CountingThreads {
    /// The number of threads that the pool reports.
    count: usize,
    /// The number of calls to `both` so far.
    forks: AtomicUsize,
}

impl ForkJoin for CountingThreads {
    fn count(&self) -> usize {
        self.count
    }

    fn both(&self, one: &mut (dyn FnMut() + Send), other: &mut (dyn FnMut() + Send)) {
        self.forks.fetch_add(1, Ordering::Relaxed);
        std::thread::scope(|scope| {
            scope.spawn(other);
            one();
        });
    }
}

#[test]
fn parallel_update_is_bitwise_identical() {
    // One slice is too short for two threads. The other is long enough for three and is not a multiple of the
    // block size.
    let lengths = [2 * ELEMENTS_PER_THREAD_MIN as u64 - 1, 3 * ELEMENTS_PER_THREAD_MIN as u64 + 77];
    let len = lengths.iter().sum::<u64>() as usize;
    let gradients: Vec<Vec<f32>> = (0..3_usize)
        .map(|push| (0..len).map(|i| ((i * 37 + push * 101) % 211) as f32 / 64.0 - 1.5).collect())
        .collect();
    let pushes: Vec<_> =
        gradients.iter().zip(1..).map(|(values, count)| Contribution { values, count }).collect();
    let scaled: Vec<_> = gradients.iter().map(|values| ScaledContribution { values, scale: 0.75 }).collect();
    // These optimizers have zero, one and two state vectors.
    for optimizer in ["sgd", "momentum", "adam"].map(|name| name.parse::<Optimizer>().unwrap()) {
        let mut baseline = store_with_lengths(lengths, optimizer, Cadence::Never);
        let mut parallel: Vec<(ParameterStore, Arc<CountingThreads>)> = [1, 2, 3, 5]
            .map(|count| {
                let threads = Arc::new(CountingThreads { count, forks: AtomicUsize::new(0) });
                let mut store = store_with_lengths(lengths, optimizer, Cadence::Never);
                store.set_thread_pool(threads.clone());
                (store, threads)
            })
            .into();
        let pulled = baseline.snapshot(Step(0), UpdateCounters::default());
        let compensated = CompensatedPush { gradient: &gradients[1], base_snapshot: &pulled, lambda: 0.5 };
        for combined in [
            StepGradient::Mean(&pushes[..1]),
            StepGradient::Mean(&pushes),
            StepGradient::ScaledSum(&scaled, 3.0),
            StepGradient::Compensated(compensated),
        ] {
            baseline.apply(combined, 0.01);
            let expected = bits(&baseline.slices());
            for (store, threads) in &mut parallel {
                // Hold the slices during one of the updates, so that the optimizer state is written out of
                // place.
                let held = matches!(combined, StepGradient::ScaledSum(..)).then(|| store.slices());
                store.apply(combined, 0.01);
                drop(held);
                assert!(bits(&store.slices()) == expected, "{optimizer}, {} threads", threads.count);
            }
        }
        let works = parallel.iter().map(|(_, threads)| threads.forks.load(Ordering::Relaxed));
        // In each update the second slice is divided into two or three parts. The first is left whole.
        assert_eq!(works.collect::<Vec<_>>(), [0, 4, 8, 8], "{optimizer}");
    }
}

#[test]
fn fused_and_unfused_delay_compensation_match() {
    for optimizer in optimizers() {
        let (mut fused, mut unfused) = (store(optimizer, Cadence::Never), store(optimizer, Cadence::Never));
        for update in 0..12 {
            let pulled = fused.snapshot(Step(0), UpdateCounters::default());
            let before = fused.slices();
            // Make the push stale by zero, one or two updates.
            (0..update % 3).for_each(|n| apply(&mut fused, 50 + n));
            (0..update % 3).for_each(|n| apply(&mut unfused, 50 + n));
            let gradient = gradient(update);
            let push = CompensatedPush { gradient: &gradient, base_snapshot: &pulled, lambda: 0.5 };
            let mut written = vec![f32::NAN; gradient.len()];
            unfused.write_compensated(push, &mut written);
            let values = |slices: &[SliceState]| -> Vec<f32> {
                slices.iter().flat_map(|s| s.parameters.iter().copied()).collect()
            };
            let (then, now) = (values(&before), values(&fused.slices()));
            for (i, (made, g)) in written.iter().zip(&gradient).enumerate() {
                assert_eq!(*made, g + 0.5 * g * g * (now[i] - then[i]), "{optimizer}, value {i}");
            }
            fused.apply(StepGradient::Compensated(push), 0.01);
            unfused.apply(StepGradient::Mean(&[Contribution { values: &written, count: 1 }]), 0.01);
            assert_eq!(bits(&fused.slices()), bits(&unfused.slices()), "{optimizer}, update {update}");
        }
    }
}

#[test]
fn small_buckets_of_large_model_preallocate_nothing() {
    let room = |elements: usize| {
        let layout = Layout::new(vec![Variable::new("w", &[elements as u64], Initializer::Zeros)]).unwrap();
        let placement = Placement::on_servers(&layout, 1, 8).unwrap();
        ParameterStore::new(&layout, &placement, ShardId(0), Optimizer::default(), 1, Cadence::Seconds(60))
            .spares_to_preallocate
    };
    assert!(room(SMALL_SERVER_PARAMETERS_MAX) > 0);
    assert_eq!(room(2 * SMALL_SERVER_PARAMETERS_MAX), 0);
}

fn shape(lengths: &[u64]) -> ShardShape {
    let variables = lengths.iter().enumerate();
    let variables = variables.map(|(i, &len)| Variable::new(format!("v{i}"), &[len], Initializer::Zeros));
    let placement = Placement::new(&Layout::new(variables.collect()).unwrap(), 1).unwrap();
    ShardShape::new(&placement, ShardId(0), Codecs::default())
}

proptest! {
    #[test]
    fn parts_in_any_order_map_to_their_ranges(
        lengths in prop::collection::vec(1_u64..3000, 1..8),
        keys in prop::collection::vec(any::<u32>(), 8),
    ) {
        let shape = shape(&lengths);
        let mut order: Vec<usize> = (0..lengths.len()).collect();
        order.sort_by_key(|&i| keys[i]);
        let parts: Vec<PayloadSlice> = order.iter().map(|&i| shape.parts[i]).collect();
        let places = shape.ranges_of(&parts).unwrap();
        for (place, &i) in places.iter().zip(&order) {
            let start = lengths[..i].iter().sum::<u64>() as usize;
            prop_assert_eq!(place, &(start..start + lengths[i] as usize));
        }
        prop_assert_eq!(places.len(), lengths.len());
    }
}

#[test]
fn missing_duplicate_or_unknown_parts_are_rejected() {
    let shape = shape(&[100, 2000, 30]);
    let [a, b, c] = [0, 1, 2].map(|i| shape.parts[i]);
    let incomplete = |found| Reject::Incomplete { shard: ShardId(0), expected: 3, found };
    assert_eq!(shape.ranges_of(&[c, a]), Err(incomplete(2)));
    assert_eq!(shape.ranges_of(&[c, a, c]), Err(incomplete(2)));
    assert_eq!(shape.ranges_of(&[a, a, a]), Err(incomplete(1)));
    assert_eq!(shape.ranges_of(&[c, b, a, b]), Err(incomplete(4)));
    assert_eq!(shape.ranges_of(&[]), Err(incomplete(0)));
    let unknown = Reject::UnknownSlice { shard: ShardId(0), slice: 7 };
    assert_eq!(shape.ranges_of(&[c, PayloadSlice::new(7, 30), a]), Err(unknown));
    let wrong = Reject::WrongLength { slice: 1, expected: 2000, found: 1999 };
    assert_eq!(shape.ranges_of(&[c, PayloadSlice { elements: 1999, ..b }, a]), Err(wrong));
    assert_eq!(shape.ranges_of(&[c, a, b]), Ok(vec![2100..2130, 0..100, 100..2100]));
}
