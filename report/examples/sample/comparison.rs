//! Generates a realistic synthetic comparison, for the example and for tests.

use windlass_common::metric::Metric;
use windlass_common::records::TimeSplit;

use super::{
    Baseline, ClientContribution, Comparison, Cost, LearningCurvePoint, LearningRateChoice, ModeResult,
    Outcome, RunResult, Setting, SettingKind, Sweep, find_crossing,
};

/// The settings from which a mode's synthetic results are generated.
struct ModeProfile {
    name: &'static str,
    learning_rate: f64,
    /// Whether the learning rate was chosen for this mode instead of shared by all modes.
    has_own_learning_rate: bool,
    /// The number of examples over which the error falls by a factor of e.
    error_decay_examples: f64,
    /// The accuracy that the mode converges to.
    final_accuracy: f64,
    examples_per_second: f64,
    examples_per_push: u64,
    /// The mean staleness of pushes, in versions.
    staleness: f64,
    idle_fraction: f64,
    /// The fraction of pushes that arrive late.
    late_fraction: f64,
    is_federated: bool,
}

/// The settings for each row of the sample comparison.
#[rustfmt::skip]
const MODE_PROFILES: [ModeProfile; 12] = [
    ModeProfile { name: "sync", learning_rate: 0.1, has_own_learning_rate: false, error_decay_examples: 52e3, final_accuracy: 0.979, examples_per_second: 9e3, examples_per_push: 64, staleness: 0.0, idle_fraction: 0.58, late_fraction: 0.0, is_federated: false },
    ModeProfile { name: "sync:backup=1", learning_rate: 0.1, has_own_learning_rate: false, error_decay_examples: 55e3, final_accuracy: 0.978, examples_per_second: 14e3, examples_per_push: 64, staleness: 0.0, idle_fraction: 0.31, late_fraction: 0.24, is_federated: false },
    ModeProfile { name: "ssp:4", learning_rate: 0.1, has_own_learning_rate: false, error_decay_examples: 48e3, final_accuracy: 0.977, examples_per_second: 13e3, examples_per_push: 64, staleness: 3.1, idle_fraction: 0.35, late_fraction: 0.0, is_federated: false },
    ModeProfile { name: "ssp:4", learning_rate: 0.03162, has_own_learning_rate: true, error_decay_examples: 66e3, final_accuracy: 0.979, examples_per_second: 13e3, examples_per_push: 64, staleness: 3.2, idle_fraction: 0.34, late_fraction: 0.0, is_federated: false },
    ModeProfile { name: "async", learning_rate: 0.1, has_own_learning_rate: false, error_decay_examples: 45e3, final_accuracy: 0.974, examples_per_second: 19e3, examples_per_push: 64, staleness: 4.8, idle_fraction: 0.09, late_fraction: 0.0, is_federated: false },
    ModeProfile { name: "async", learning_rate: 0.03162, has_own_learning_rate: true, error_decay_examples: 60e3, final_accuracy: 0.978, examples_per_second: 19e3, examples_per_push: 64, staleness: 4.9, idle_fraction: 0.08, late_fraction: 0.0, is_federated: false },
    ModeProfile { name: "fedavg", learning_rate: 0.1, has_own_learning_rate: false, error_decay_examples: 95e3, final_accuracy: 0.976, examples_per_second: 10e3, examples_per_push: 3000, staleness: 0.0, idle_fraction: 0.44, late_fraction: 0.0, is_federated: true },
    ModeProfile { name: "fedavg:deadline=2", learning_rate: 0.1, has_own_learning_rate: false, error_decay_examples: 99e3, final_accuracy: 0.972, examples_per_second: 16e3, examples_per_push: 3000, staleness: 0.0, idle_fraction: 0.17, late_fraction: 0.14, is_federated: true },
    ModeProfile { name: "fedbuff:10", learning_rate: 0.1, has_own_learning_rate: false, error_decay_examples: 110e3, final_accuracy: 0.974, examples_per_second: 17e3, examples_per_push: 3000, staleness: 1.8, idle_fraction: 0.06, late_fraction: 0.03, is_federated: true },
    ModeProfile { name: "ssp:16", learning_rate: 0.1, has_own_learning_rate: false, error_decay_examples: 47e3, final_accuracy: 0.976, examples_per_second: 16e3, examples_per_push: 64, staleness: 4.4, idle_fraction: 0.2, late_fraction: 0.0, is_federated: false },
    ModeProfile { name: "sync:backup=2", learning_rate: 0.1, has_own_learning_rate: false, error_decay_examples: 61e3, final_accuracy: 0.975, examples_per_second: 17e3, examples_per_push: 64, staleness: 0.0, idle_fraction: 0.2, late_fraction: 0.45, is_federated: false },
    ModeProfile { name: "ssp:0", learning_rate: 0.1, has_own_learning_rate: false, error_decay_examples: 51e3, final_accuracy: 0.978, examples_per_second: 9e3, examples_per_push: 64, staleness: 1.4, idle_fraction: 0.57, late_fraction: 0.0, is_federated: false },
];

const TARGET_ACCURACY: f64 = 0.97;
/// The number of federated clients.
const CLIENTS: u64 = 100;
const BUDGET_EPOCHS: f64 = 8.0;
const TRAIN_EXAMPLES: u64 = 60_000;
/// The size of the 2NN model's parameters, which is the payload in one direction.
const PAYLOAD_BYTES: u64 = 199_210 * 4;

/// Returns a comparison of up to twelve modes, with `seeds` runs each. Every run completes.
pub(crate) fn comparison(modes: usize, seeds: u64) -> Comparison {
    let seeds: Vec<u64> = (1..=seeds).collect();
    let run_all = |profile: &ModeProfile| ModeResult {
        name: profile.name.to_owned(),
        rate: profile.learning_rate,
        rate_was_chosen: profile.has_own_learning_rate,
        is_skewed: true,
        batch_size: Some(64),
        workers: 4,
        servers: 2,
        settings: [("workers", "4", SettingKind::Cluster), ("batch-size", "64", SettingKind::Training)]
            .map(|(name, value, kind)| Setting { name: name.into(), value: value.into(), kind })
            .into(),
        runs: seeds.iter().map(|seed| run(profile, *seed)).collect(),
        ..ModeResult::default()
    };
    Comparison {
        title: "Training modes on MNIST with slow workers".to_owned(),
        command: "windlass compare --model 2nn --modes sync,sync:backup=1,ssp:4,async,fedavg --clients 100 \
                  --partition dirichlet:0.3 --seeds 1,2,3 --target 0.97 --lr auto"
            .to_owned(),
        model: "2nn (784-200-200-10, 199,210 parameters)".to_owned(),
        data: "MNIST".to_owned(),
        train_examples: TRAIN_EXAMPLES,
        test_examples: 10_000,
        partition: "Dirichlet over classes, alpha 0.3".to_owned(),
        clients: CLIENTS,
        workers: 4,
        servers: 2,
        target: Some(TARGET_ACCURACY),
        budget_passes: BUDGET_EPOCHS,
        seeds: seeds.clone(),
        heterogeneity:
            "worker 3 is three times as slow as the others; clients differ log-normally, sigma 0.5".to_owned(),
        machine: "2 cores of a shared virtual machine (AMD EPYC), loopback".to_owned(),
        rate_choice: LearningRateChoice::Auto {
            script_metric: None,
            grid: vec![0.01, 0.03162, 0.1, 0.3162],
            validation_examples: 5000,
            gradient_evaluations: 1_920_000,
            seconds: 184.2,
        },
        modes: MODE_PROFILES.iter().take(modes).map(run_all).collect(),
        baselines: baselines(),
        class_counts: class_counts(),
        unused_examples: 37,
        budget_examples: Some(480_000),
        ..Comparison::default()
    }
}

/// Returns a sweep of sync and async over these worker counts. Throughput grows linearly with the count for
/// async, and with its square root for sync.
pub(crate) fn sweep(workers: &[u64], seeds: u64) -> Comparison {
    let all = comparison(5, seeds);
    let mut modes = Vec::new();
    for (&count, (index, exponent)) in workers.iter().flat_map(|count| [(count, (0, 0.5)), (count, (4, 1.0))])
    {
        let mut mode =
            ModeResult { workers: count, sweep_value: Some(count.to_string()), ..all.modes[index].clone() };
        set_setting(&mut mode, "workers", &count.to_string(), SettingKind::Cluster);
        mode.runs.iter_mut().for_each(|run| run.examples_per_s = 1000.0 * (count as f64).powf(exponent));
        modes.push(mode);
    }
    let sweep = Some(Sweep { flag: "workers".into(), values: workers.iter().map(u64::to_string).collect() });
    Comparison { sweep, modes, baselines: Vec::new(), ..all }
}

/// Adds a setting to a row, or replaces it.
pub(crate) fn set_setting(mode: &mut ModeResult, name: &str, value: &str, kind: SettingKind) {
    mode.settings.retain(|setting| setting.name != name);
    mode.settings.push(Setting { name: name.into(), value: value.into(), kind });
}

fn run(profile: &ModeProfile, seed: u64) -> RunResult {
    let mut noise =
        Noise(seed * 1000 + profile.name.len() as u64 * 77 + (profile.learning_rate * 1e4) as u64);
    let speed = profile.examples_per_second * (1.0 + 0.06 * noise.sample());
    let pace = profile.error_decay_examples * (1.0 + 0.05 * noise.sample());
    let ceiling = profile.final_accuracy + 0.001 * noise.sample();
    let budget = TRAIN_EXAMPLES as f64 * BUDGET_EPOCHS;
    let point = |i: u64, jitter: f64| {
        let examples = (budget * i as f64 / 48.0) as u64;
        let pushes = examples / profile.examples_per_push;
        let accuracy_gap =
            0.75 * (-(examples as f64) / (0.3 * pace)).exp() + 0.13 * (-(examples as f64) / pace).exp();
        let accuracy = ceiling - accuracy_gap + 0.0015 * jitter * (1.0 + 30.0 * accuracy_gap);
        let payload = pushes * PAYLOAD_BYTES;
        LearningCurvePoint {
            seconds: examples as f64 / speed,
            steps: if profile.staleness == 0.0 { pushes / 4 } else { pushes },
            pushes,
            gradient_evaluations: examples,
            payload_bytes_up: Some(payload),
            payload_bytes_down: Some(payload + PAYLOAD_BYTES * 4),
            wire_bytes_up: Some(payload / 100 * 104 + 9000),
            wire_bytes_down: Some(payload / 100 * 105 + PAYLOAD_BYTES * 4),
            separate_client_bytes: profile.is_federated.then_some(2 * payload),
            accuracy,
            loss: 2.0 * (1.0 - accuracy),
            metrics: Default::default(),
        }
    };
    let curve: Vec<LearningCurvePoint> = (0..=48).map(|i| point(i, noise.sample())).collect();
    let pushes = curve.last().map_or(0, |point| point.pushes);
    let pushes_late = (pushes as f64 * profile.late_fraction) as u64;
    let clients = if profile.is_federated { CLIENTS } else { 0 };
    RunResult {
        seed,
        outcome: Outcome::Completed,
        at_target: find_crossing(&curve, &Metric::default(), TARGET_ACCURACY).map(|crossing| crossing.cost),
        examples_per_s: speed,
        at_end: curve.last().map(Cost::from),
        best_accuracy: curve.iter().map(|point| point.accuracy).fold(0.0, f64::max),
        staleness_mean: profile.staleness * (1.0 + 0.1 * noise.sample()),
        staleness_p95: (profile.staleness * 2.0).round(),
        time_split: Some(TimeSplit {
            compute_s: budget / speed * (1.0 - profile.idle_fraction),
            network_s: budget / speed * 0.05,
            wait_s: budget / speed * (profile.idle_fraction - 0.05),
        }),
        idle_share: (0..4)
            .map(|w| profile.idle_fraction * (if w == 3 { 0.3 } else { 1.2 + 0.1 * noise.sample() }))
            .collect(),
        pushes_late,
        examples_late: pushes_late * profile.examples_per_push,
        client_contributions: (0..clients).map(|client| contribution(profile, client, &mut noise)).collect(),
        curve,
        ..RunResult::default()
    }
}

/// Generates one client's contribution. Every seventh client is slow, and these clients account for most late
/// updates.
fn contribution(profile: &ModeProfile, client: u64, noise: &mut Noise) -> ClientContribution {
    let is_slow = client % 7 == 3;
    let asked = 12 + (noise.sample() * 4.0) as u64;
    let lost = if is_slow { (profile.late_fraction * 7.0).min(1.0) } else { profile.late_fraction * 0.1 };
    let late = (asked as f64 * lost * (0.5 + 0.5 * noise.sample().abs())).round() as u64;
    let dropped = u64::from(noise.sample() > 0.85).min(asked - late);
    let aggregated = asked - late - dropped;
    let served = aggregated as f64 / asked.max(1) as f64;
    ClientContribution {
        client,
        asked,
        aggregated,
        late,
        dropped,
        examples: 600,
        accuracy: Some((0.93 + 0.05 * served + 0.025 * noise.sample()).min(1.0)),
    }
}

fn baselines() -> Vec<Baseline> {
    let baseline = |name: &str, accuracy, note: &str| Baseline {
        name: name.to_owned(),
        accuracy,
        metric_value: accuracy,
        note: note.to_owned(),
    };
    vec![
        baseline("one client alone", 0.861, "client 0, 600 examples, 8 epochs"),
        baseline("mean of clients alone", 0.612, "over 100 clients, each on its own examples"),
    ]
}

fn class_counts() -> Vec<Vec<u64>> {
    let mut noise = Noise(5);
    let share = |noise: &mut Noise| (noise.sample() + 1.0).powi(9);
    let row = |noise: &mut Noise| {
        let shares: Vec<f64> = (0..10).map(|_| share(noise)).collect();
        let sum: f64 = shares.iter().sum();
        shares.iter().map(|share| (600.0 * share / sum) as u64).collect()
    };
    (0..CLIENTS).map(|_| row(&mut noise)).collect()
}

/// A deterministic noise generator.
struct Noise(u64);

impl Noise {
    /// Draws a uniform sample between -1 and 1, using `SplitMix64`.
    fn sample(&mut self) -> f64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((z ^ (z >> 31)) >> 11) as f64 / (1_u64 << 52) as f64 - 1.0
    }
}
