//! Explains each row's time to the target.
//!
//! That time is the examples that the row needs, times its time per example, which consists of computing, the network
//! and waiting. Each possible cause has a factor by which the row would be faster without it, and the largest counts.

use windlass_common::records::TimeSplit;

use crate::data::{Comparison, Cost, RunResult};
use crate::format::{Unit, bytes, format_value, pluralize, ratio, whole_percent, with_commas};
use crate::privacy;
use crate::series::{Series, series};
use crate::statistics::mean;
use crate::sweep::contests;

/// A cause with a lower factor is not worth naming.
const FACTOR_MIN: f64 = 1.15;
/// A worker that computes this many times as long as the median one is a straggler.
const STRAGGLER_RATIO_MIN: f64 = 1.5;
/// In shorter steps, a worker can seem that much slower only because the operating system has interrupted it.
const STRAGGLER_STEP_S_MIN: f64 = 0.005;
/// No network is fast enough for steps that compute for less than this many seconds.
const STEP_S_MIN: f64 = 0.001;
/// A model whose steps compute for longer than this is not small, even if its round trips take still longer.
const SMALL_STEP_S_MAX: f64 = 0.02;
/// The workers' times explain a run only if they cover it to within this fraction, which they do not after a restart.
const UNEXPLAINED_MAX: f64 = 0.2;

/// Why a row is slower than its workers could be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// It needs more examples, because each step averages the batches of several workers.
    LargeBatch,
    /// It needs more examples, because its clients take local steps on skewed data.
    SkewedData,
    /// It needs more examples for another reason, such as staleness.
    MoreExamples,
    /// Its transfers take long.
    SlowLink,
    /// Its steps are so short compared with a round trip that one worker is faster.
    SmallModel,
    /// Its round trips take long.
    RoundTrips,
    /// Its workers wait for so many slow ones.
    Stragglers(u32),
    /// Its workers wait for each other, although none is always slow.
    Waiting,
    /// Its workers compute more slowly than a single one.
    SlowComputing,
}

/// The largest cause of each row that has one, with the index of that row. The largest of all is first. Among rows with
/// the same cause, the fastest is first, because that one could win without it.
pub fn largest_causes(comparison: &Comparison) -> Vec<(usize, Cause)> {
    let all = series(comparison);
    let mut ranked = by_largest_cause(breakdowns(comparison, &all));
    let order = Vec::from_iter(ranked.iter().map(|it| it.causes()[0].0));
    ranked.sort_by(|a, b| {
        let [(a_place, a_time), (b_place, b_time)] = [a, b].map(|it| {
            (order.iter().position(|&cause| cause == it.causes()[0].0), it.time().unwrap_or(f64::INFINITY))
        });
        a_place.cmp(&b_place).then(a_time.total_cmp(&b_time))
    });
    ranked.iter().map(|it| (it.row.index, it.causes()[0].0)).collect()
}

/// A row's costs, relative to those of a reference.
pub(crate) struct Breakdown<'a> {
    pub(crate) row: &'a Series<'a>,
    /// The single worker. If that has no known cost to the target, this is the row that needs the fewest examples.
    pub(crate) reference: Option<&'a Series<'a>>,
    /// The fractions of the time in computing, on the network and waiting, in this order.
    pub(crate) fractions: Option<[f64; 3]>,
}

/// The breakdown of every row.
pub(crate) fn breakdowns<'a>(comparison: &Comparison, all: &'a [Series<'a>]) -> Vec<Breakdown<'a>> {
    let mut found = Vec::new();
    for (_, rows) in contests(comparison, all) {
        let known =
            rows.iter().filter_map(|&row| Some((row, exact_cost(row, |it| it.gradient_evaluations)?)));
        let reference = known.min_by_key(|(row, examples)| (!row.mode.is_baseline, *examples as u64));
        let reference = reference.map(|(row, _)| row);
        found.extend(rows.into_iter().map(|row| Breakdown { row, reference, fractions: fractions(row) }));
    }
    found.sort_by_key(|it| it.row.index);
    found
}

/// The breakdowns that have a cause, by the factor of the largest.
pub(crate) fn by_largest_cause(mut all: Vec<Breakdown>) -> Vec<Breakdown> {
    all.retain(|it| !it.causes().is_empty());
    all.sort_by(|a, b| b.causes()[0].1.total_cmp(&a.causes()[0].1));
    all
}

impl Breakdown<'_> {
    /// The examples to the target, relative to the reference.
    pub(crate) fn examples(&self) -> Option<f64> {
        self.relative(|cost| cost.gradient_evaluations)
    }

    /// The time to the target, relative to the reference.
    pub(crate) fn time(&self) -> Option<f64> {
        self.relative(|cost| cost.seconds)
    }

    /// The time per example relative to the reference. It is that of the whole run if the row has missed the target.
    pub(crate) fn time_per_example(&self) -> Option<f64> {
        let of_runs = || Some(seconds_per_example(self.row)? / seconds_per_example(self.reference?)?);
        self.time().zip(self.examples()).map(|(time, examples)| time / examples).or_else(of_runs)
    }

    /// The causes with their factors, the largest first.
    pub(crate) fn causes(&self) -> Vec<(Cause, f64)> {
        let mut causes = Vec::new();
        if self.row.mode.is_baseline {
            return causes;
        }
        // A row that has missed the target would have needed more examples than it had, by an unknown factor.
        let examples = self.examples().or(self.has_missed().then_some(f64::INFINITY));
        causes.extend(examples.map(|factor| (self.cause_of_examples(), factor)));
        if let Some([_, network, waiting]) = self.fractions {
            let (slowdown, waiting) = (self.slowdown().unwrap_or(1.0), 1.0 / (1.0 - waiting));
            causes.push((self.cause_of_network(), 1.0 / (1.0 - network)));
            causes.extend(match stragglers(self.row).len() as u32 {
                count @ 1.. if waiting >= FACTOR_MIN => {
                    vec![(Cause::Stragglers(count), waiting * slowdown.max(1.0))]
                }
                _ => vec![(Cause::Waiting, waiting), (Cause::SlowComputing, slowdown)],
            });
        }
        causes.retain(|(_, factor)| *factor >= FACTOR_MIN);
        causes.sort_by(|a, b| b.1.total_cmp(&a.1));
        causes
    }

    /// What the row does, as a predicate such as "spends 71% of its time on the network".
    pub(crate) fn describe(&self, cause: Cause) -> String {
        let (row, [_, network, waiting]) = (self.row, self.fractions.unwrap_or_default());
        let place = if row.is_on_cluster() || row.mode.setting("link-rate").is_some() {
            "on the network"
        } else {
            "communicating"
        };
        let network = format!("spends {} of its time {place}", whole_percent(network));
        let waiting = format!("spends {} of its time waiting for", whole_percent(waiting));
        match cause {
            Cause::LargeBatch | Cause::SkewedData | Cause::MoreExamples => {
                let reason = self.reason_for_examples(cause).map(|reason| format!(" ({reason})"));
                self.describe_examples() + &reason.unwrap_or_default()
            }
            Cause::SlowLink if self.fractions.is_some_and(|it| it[1] > 0.5) => {
                let per_push = row.mean_at_end(|cost| cost.payload_bytes() / cost.pushes);
                let per_push = bytes(per_push.map_or(f64::NAN, |mean| mean.value));
                format!("{network} (it exchanges {per_push} per push over a slow link)")
            }
            Cause::SmallModel => {
                let step = format_value(Unit::Duration, compute_s_per_push(row).unwrap_or(f64::NAN));
                let (round_trip, link) = match row.mode.setting("link-latency") {
                    Some(latency) => (format!("a round trip takes {latency} and "), " over this link"),
                    None => Default::default(),
                };
                format!(
                    "{network} ({round_trip}it computes for only {step} per push, so the model is too small to \
                     distribute{link})"
                )
            }
            Cause::RoundTrips if let Some(latency) = row.mode.setting("link-latency") => {
                format!("{network} (a round trip takes {latency})")
            }
            Cause::SlowLink | Cause::RoundTrips => network,
            Cause::Stragglers(_) => match stragglers(row)[..] {
                [worker] => format!("{waiting} a straggler (worker {worker})"),
                ref several => format!("{waiting} {}", pluralize(several.len() as u64, "straggler")),
            },
            Cause::Waiting => format!("{waiting} other workers"),
            Cause::SlowComputing => {
                let slowdown = ratio(self.slowdown().unwrap_or(f64::NAN));
                let reason =
                    self.reason_for_slowdown().map(|reason| format!(" ({reason})")).unwrap_or_default();
                format!(
                    "has workers that compute {slowdown} times as long per example as a single one{reason}"
                )
            }
        }
    }

    /// Explains a speedup that is well above the number of workers, and thus no effect of distributing.
    pub(crate) fn describe_excess_speedup(&self) -> Option<String> {
        let workers = self.row.mode.workers as f64;
        self.one_worker().zip(self.time().filter(|time| time * workers * FACTOR_MIN < 1.0))?;
        let (examples, computing) = (1.0 / self.examples()?, 1.0 / (self.time_per_example()? * workers));
        let reason = match examples > computing {
            true => format!(
                "needs {} times the examples, which may be due to chance or to its learning rate",
                ratio(examples)
            ),
            false => format!(
                "computes {} times as long per example, as it can on a busy machine",
                ratio(computing)
            ),
        };
        Some(format!("gains more than its {workers} workers can explain: one worker {reason}"))
    }

    fn reason_for_slowdown(&self) -> Option<String> {
        let mode = self.row.mode;
        match mode.batch_size.zip(self.one_worker()?.mode.batch_size) {
            Some((own, other)) if 3 * own <= 2 * other => {
                Some(format!("its batch size is {own} instead of {other}"))
            }
            _ if mode.setting("slow-workers").is_some() => Some("some of them are slow".to_owned()),
            _ => {
                let cores = mode.cores.filter(|&cores| cores < mode.workers + mode.servers)?;
                Some(format!("its processes share {}", pluralize(cores, "core")))
            }
        }
    }

    fn describe_examples(&self) -> String {
        let of = self.reference.filter(|it| !it.mode.is_baseline).map(|it| {
            format!(
                " of {}",
                if it.mode.sweep_value == self.row.mode.sweep_value { &it.full_name } else { &it.label }
            )
        });
        let of = of.unwrap_or_default();
        let so_far =
            |run: &RunResult| Some(run.at_target.as_ref().or(run.at_end.as_ref())?.gradient_evaluations);
        let least = mean(self.row.completed_runs().into_iter().filter_map(so_far));
        let bound = || Some(least?.value / exact_cost(self.reference?, |cost| cost.gradient_evaluations)?);
        match (self.examples(), bound()) {
            (Some(factor), _) => format!("needs {} times the examples{of}", ratio(factor)),
            (None, Some(factor @ FACTOR_MIN..)) => {
                format!("needs more than {} times the examples{of}", ratio(factor))
            }
            (None, _) => "needs more examples than its budget has".to_owned(),
        }
    }

    fn reason_for_examples(&self, cause: Cause) -> Option<String> {
        let row = self.row;
        let staleness = row.mean_over_completed(|run| run.staleness_mean).filter(|mean| mean.value >= 0.5);
        Some(match cause {
            Cause::LargeBatch => {
                let [own, other] =
                    [row, self.reference?].map(|it| it.mode.effective_batch_size.map(with_commas));
                format!("its effective batch size is {} instead of {}", own?, other?)
            }
            Cause::SkewedData => "its clients take local steps on skewed data".to_owned(),
            _ if privacy::spent(row).is_some() => "its updates are clipped and noisy".to_owned(),
            _ if let Some(cohort) = row.mode.setting("cohort").filter(|&cohort| cohort != "1") => {
                format!("each round averages the updates of {cohort} clients")
            }
            _ => format!("its updates have a mean staleness of {}", ratio(staleness?.value)),
        })
    }

    fn cause_of_examples(&self) -> Cause {
        let mode = self.row.mode;
        let batches =
            mode.effective_batch_size.zip(self.reference.and_then(|it| it.mode.effective_batch_size));
        let takes_local_steps = mode.clients.is_some() || mode.setting("sync-every").is_some();
        // A larger batch needs no more steps than a smaller one, apart from noise.
        let explains =
            |growth: f64| growth >= 1.5 && self.examples().is_none_or(|factor| factor <= 2.0 * growth);
        match batches {
            _ if privacy::spent(self.row).is_some() => Cause::MoreExamples,
            _ if takes_local_steps && mode.is_skewed => Cause::SkewedData,
            Some((own, other)) if !takes_local_steps && explains(own as f64 / other as f64) => {
                Cause::LargeBatch
            }
            _ => Cause::MoreExamples,
        }
    }

    fn cause_of_network(&self) -> Cause {
        let is_bandwidth_bound = self.row.completed_runs().iter().all(|run| run.is_bandwidth_bound);
        let step_s_max = if is_bandwidth_bound { STEP_S_MIN } else { SMALL_STEP_S_MAX };
        let has_short_steps = compute_s_per_push(self.row).is_some_and(|seconds| seconds < step_s_max);
        let loses_to_one_worker = self.one_worker().is_some() && self.time_per_example() > Some(1.0);
        match is_bandwidth_bound {
            _ if has_short_steps && loses_to_one_worker => Cause::SmallModel,
            true => Cause::SlowLink,
            false => Cause::RoundTrips,
        }
    }

    /// How many times as long a worker computes for an example as the single worker does.
    fn slowdown(&self) -> Option<f64> {
        let relative = seconds_per_example(self.row)? / seconds_per_example(self.one_worker()?)?;
        Some(self.fractions?[0] * self.row.mode.workers as f64 * relative)
    }

    fn one_worker(&self) -> Option<&Series<'_>> {
        self.reference.filter(|it| it.mode.is_baseline)
    }

    fn has_missed(&self) -> bool {
        self.reference.is_some() && self.row.completed_runs().iter().any(|run| run.at_target.is_none())
    }

    fn relative(&self, field: fn(&Cost) -> f64) -> Option<f64> {
        Some(exact_cost(self.row, field)? / exact_cost(self.reference?, field)?)
    }
}

/// The mean cost to the target, if every run has one that is no mere bound.
fn exact_cost(row: &Series, field: fn(&Cost) -> f64) -> Option<f64> {
    let is_exact = row.always_reached_target() && !row.has_upper_bound();
    row.mean_at_target(field).map(|mean| mean.value).filter(|&cost| is_exact && cost > 0.0)
}

fn seconds_per_example(row: &Series) -> Option<f64> {
    Some(row.mean_at_end(|cost| cost.seconds / cost.gradient_evaluations)?.value)
        .filter(|&seconds| seconds > 0.0)
}

fn compute_s_per_push(row: &Series) -> Option<f64> {
    let of_run = |run: &RunResult| Some(run.time_split?.compute_s / run.at_end.as_ref()?.pushes);
    Some(mean(row.completed_runs().into_iter().filter_map(of_run))?.value * row.mode.workers as f64)
}

fn fractions(row: &Series) -> Option<[f64; 3]> {
    let explaining = |run: &RunResult| {
        let seconds = run.at_end.as_ref()?.seconds;
        run.time_split.filter(|split| (split.total_s() / seconds - 1.0).abs() <= UNEXPLAINED_MAX)
    };
    let splits = Vec::from_iter(row.completed_runs().into_iter().filter_map(explaining));
    let sum = |part: fn(&TimeSplit) -> f64| splits.iter().map(part).sum::<f64>();
    let parts = [sum(|it| it.compute_s), sum(|it| it.network_s), sum(|it| it.wait_s)];
    (!splits.is_empty()).then(|| parts.map(|part| part / sum(TimeSplit::total_s)))
}

/// The workers that compute for much longer than the median one.
fn stragglers(row: &Series) -> Vec<usize> {
    if row.mode.setting("step-time").is_none() && compute_s_per_push(row) < Some(STRAGGLER_STEP_S_MIN) {
        return Vec::new();
    }
    let runs = row.completed_runs();
    let busy = |worker: usize| mean(runs.iter().filter_map(|run| Some(1.0 - run.idle_share.get(worker)?)));
    let busy = Vec::from_iter((0..row.mode.workers as usize).filter_map(|it| Some((it, busy(it)?.value))));
    let mut sorted = Vec::from_iter(busy.iter().map(|&(_, fraction)| fraction));
    sorted.sort_by(f64::total_cmp);
    let Some(&median) = sorted.get(sorted.len().saturating_sub(1) / 2).filter(|&&it| it > 0.0) else {
        return Vec::new();
    };
    busy.into_iter()
        .filter(|&(_, fraction)| fraction >= STRAGGLER_RATIO_MIN * median)
        .map(|(it, _)| it)
        .collect()
}
