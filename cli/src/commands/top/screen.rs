//! Renders the status of a run as lines of text, with problems first.

use std::collections::BTreeSet;

use windlass_common::ids::{Lineage, ShardId, WorkerId};
use windlass_common::plan::{CUSTOM_MODEL, Goal, Plan};
use windlass_common::wire::{BlockedPull, Phase, ShardStatus, Status, WaitReason, WorkerState, WorkerStatus};
use windlass_report::layout::{Column, wrap};
use windlass_runs::record::RunRecord;

use super::sites::site_table;
use super::table::{Line, Severity, table};
use crate::ui::format::{bytes, ellipsize, percent, pluralize, table_name, time, with_commas};
use crate::ui::pace::Pace;
use crate::ui::progress::{latest_checkpoint, latest_validation};
use crate::ui::summary::format_metrics;
use crate::ui::waits::{blockers, elapsed};

/// A shard that has been silent for this many microseconds is listed first.
const SHARD_SILENT_US: u64 = 3_000_000;
/// A queue with this many requests counts as long.
const QUEUE_LONG: u32 = 128;
/// A sentence names at most this many workers and counts the rest.
const NAMED_MAX: usize = 6;

/// The size of the terminal in characters and lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Size {
    pub(super) width: usize,
    pub(super) height: usize,
}

/// Renders the header, the workers, the blocked requests, the shards, the embedding tables, and a footer with problems
/// and advice. Rows that do not fit in `size` are summarized, and the footer is always shown.
pub(super) fn render(
    status: &Status,
    (plan, record): (&Plan, Option<&RunRecord>),
    pace: &Pace,
    size: Size,
) -> Vec<Line> {
    let Size { width, height } = size;
    let mut lines = header(status, plan, record, pace, width);
    let footer = footer(status, width, (height / 2).max(4));
    let mut sections = match plan.study {
        Some(_) => vec![Section::sites(status, plan, width)],
        None => [Section::workers, Section::blocked, Section::shards, Section::tables]
            .map(|section| section(status, width))
            .into(),
    };
    sections.retain(|s| s.total() > 0);
    let reserved = lines.len() + 1 + footer.len();
    // Each section has at least an empty line, a heading and a row.
    while sections.len() > 1 && reserved + 3 * sections.len() > height {
        sections.pop();
    }
    let rows = height.saturating_sub(reserved + 2 * sections.len());
    let budgets = row_budgets(rows, &sections.iter().map(Section::total).collect::<Vec<_>>());
    for (section, budget) in sections.into_iter().zip(budgets).filter(|(_, budget)| *budget > 0) {
        lines.push(Line::default());
        lines.extend(section.into_lines(budget));
    }
    lines.push(Line::default());
    lines.extend(footer);
    for line in &mut lines {
        line.text = ellipsize(&line.text, width);
    }
    lines
}

/// Gives each section up to a quarter of the rows, then hands out the remaining rows in section order.
fn row_budgets(rows: usize, wanted: &[usize]) -> Vec<usize> {
    let mut budgets: Vec<usize> = wanted.iter().map(|&w| w.min((rows / 4).max(1)).min(rows)).collect();
    for (section, &wanted) in wanted.iter().enumerate() {
        let left = rows.saturating_sub(budgets.iter().sum());
        budgets[section] += left.min(wanted - budgets[section]);
    }
    budgets
}

fn header(status: &Status, plan: &Plan, record: Option<&RunRecord>, pace: &Pace, width: usize) -> Vec<Line> {
    let cluster = plan.cluster;
    let model = if plan.model.name == CUSTOM_MODEL { "custom model" } else { &plan.model.name };
    let (processes, phase) = match plan.study {
        Some(_) => (pluralize(status.sites.len() as u64, "site"), status.phase.to_string()),
        None => {
            let counts =
                [(cluster.servers, "server"), (cluster.shards(), "shard"), (cluster.workers, "worker")];
            let processes = counts.map(|(count, what)| pluralize(count, what)).join(", ");
            (processes, format!("{}, membership v{}", status.phase, status.membership))
        }
    };
    let title = format!("{}: {model}, {}, {processes}", plan.name, plan.mode_label());
    let gap = width.saturating_sub(phase.chars().count() + 2);
    let title = ellipsize(&title, gap);
    let fraction = match plan.goal() {
        Goal::Rounds(_) => status.rounds as f64 / status.rounds_target.max(1) as f64,
        Goal::Examples(_) => status.examples.0 as f64 / status.examples_target.0.max(1) as f64,
    };
    let round_of_target =
        |round| format!("round {} of {}", with_commas(round), with_commas(status.rounds_target));
    let mut progress = match plan.goal() {
        _ if plan.is_combiner() => vec![format!("round {}", with_commas(status.shown_round()))],
        _ if plan.study.is_some() => vec![round_of_target(status.shown_round())],
        Goal::Rounds(_) if plan.is_open() => vec![format!("round {}", with_commas(status.rounds))],
        Goal::Rounds(_) => vec![round_of_target(status.rounds)],
        Goal::Examples(_) => {
            let epochs = |examples: u64| examples as f64 / plan.data.train_examples.max(1) as f64;
            let (done, all) = (epochs(status.examples.0), epochs(status.examples_target.0));
            let done = match plan.is_open() {
                true => format!("{} examples", with_commas(status.examples.0)),
                false => format!("epoch {done:.2} of {all:.2}"),
            };
            vec![format!("step {}", with_commas(status.steps)), done]
        }
    };
    if !plan.is_open() && plan.study.is_none() {
        progress.push(percent(fraction.min(1.0)));
    }
    progress.extend(record.map(|record| format!("trained for {}", time(record.seconds()))));
    if status.phase == Phase::Training {
        progress.extend(pace.left_s(status).map(|left| format!("{} left", time(left))));
    }
    let last = record.filter(|_| plan.study.is_none()).and_then(|record| record.shown_evaluations().last());
    progress.extend(last.map(|last| format!("last evaluation: {}", format_metrics(&last.metrics))));
    // A script that reports no training loss sends NaN.
    let loss = status.loss.filter(|loss| !loss.is_nan());
    let mut stats: Vec<String> = loss.map(|loss| format!("loss {loss:.4}")).into_iter().collect();
    stats.extend(status.metrics.iter().map(|(name, value)| format!("{name} {value:.4}")));
    stats.extend(latest_validation(status, &plan.ranking_metric()));
    if let Some(rates) = pace.rates().filter(|_| plan.study.is_none()) {
        stats.push(format!("{:.1} steps/s", rates.steps));
        stats.push(format!("{}/s traffic", bytes(rates.bytes)));
    }
    let (up, down) = (status.meter.wire_up as f64, status.meter.wire_down as f64);
    stats.push(format!("{} up", bytes(up)));
    stats.push(format!("{} down", bytes(down)));
    if !status.placement.is_empty() {
        let full = status.placement.iter().filter(|replica| replica.is_full).count();
        stats.push(format!("{full} of {} standbys ready", status.placement.len()));
    }
    if status.checkpoints.lineage > Lineage(0) && plan.study.is_none() {
        stats.push(format!("lineage {}", status.checkpoints.lineage));
    }
    stats
        .extend(latest_checkpoint(&status.checkpoints, windlass_process::unix_us(std::time::Instant::now())));
    let severity = if status.phase == Phase::Failed { Severity::Error } else { Severity::Normal };
    let padding = width.saturating_sub(title.chars().count() + phase.chars().count());
    vec![
        Line { text: format!("{title}{}{phase}", " ".repeat(padding.clamp(2, 60))), severity },
        Line::plain(progress.join("   ")),
        Line::plain(stats.join("   ")),
    ]
}

/// Problems and advice, in at most `lines_max` lines.
fn footer(status: &Status, width: usize, lines_max: usize) -> Vec<Line> {
    let severity = if status.phase == Phase::Failed { Severity::Error } else { Severity::Warning };
    let highlighted = |text: &str| {
        wrap(text, width, "  ").into_iter().map(|text| Line { text, severity }).collect::<Vec<_>>()
    };
    let plain = |text: &str| wrap(text, width, "  ").into_iter().map(Line::plain).collect::<Vec<_>>();
    let mut lines: Vec<Line> = match status.phase {
        Phase::Failed => highlighted(&format!("The run failed: {}", status.waiting)),
        Phase::Done => plain("The run completed."),
        _ if !status.advice.is_empty() => {
            status.advice.iter().flat_map(|advice| highlighted(advice)).collect()
        }
        _ if !status.waiting.is_empty() => plain(&format!("Status: {}.", status.waiting)),
        Phase::Gathering => plain("Servers and workers are joining."),
        Phase::Finishing => plain("Collecting the final model."),
        Phase::Training => plain("No problems detected."),
    };
    if lines.len() > lines_max {
        let more = lines.len() - (lines_max - 1);
        lines.truncate(lines_max - 1);
        lines.push(Line { text: format!("{more} more lines; enlarge the window or use --once"), severity });
    }
    lines
}

/// A section of the screen, with its rows sorted by urgency.
struct Section {
    heading: Line,
    rows: Vec<Line>,
    /// The category under which each row is counted if it does not fit.
    categories: Vec<String>,
    /// The categories of rows that are only ever counted.
    hidden: Vec<String>,
}

impl Section {
    fn total(&self) -> usize {
        self.rows.len() + usize::from(!self.hidden.is_empty())
    }

    fn sites(status: &Status, plan: &Plan, width: usize) -> Self {
        let (mut lines, categories) = site_table(status, plan, width);
        Self { heading: lines.remove(0), rows: lines, categories, hidden: Vec::new() }
    }

    fn workers(status: &Status, width: usize) -> Self {
        let blockers = blockers(status);
        let mut workers: Vec<&WorkerStatus> = status.workers.iter().collect();
        // With elastic membership, most worker slots are usually unused.
        let is_hidden =
            |w: &&WorkerStatus| w.state == WorkerState::Expected && status.phase != Phase::Gathering;
        let hidden = workers.extract_if(.., |w| is_hidden(w)).map(|_| "not joined".into()).collect();
        let urgency = |w: &WorkerStatus| match w.state {
            WorkerState::Dead | WorkerState::Silent if status.phase == Phase::Done => 3,
            WorkerState::Dead | WorkerState::Silent => 0,
            _ if blockers.contains_key(&w.worker) => 1,
            WorkerState::Expected => 2,
            WorkerState::Active => 3,
            WorkerState::Left => 4,
        };
        workers.sort_by_key(|w| (urgency(w), w.worker));
        let severity = |w: &&WorkerStatus| match (w.state, urgency(w)) {
            (WorkerState::Dead, _) => Severity::Error,
            (WorkerState::Silent, _) | (_, 1) => Severity::Warning,
            _ => Severity::Normal,
        };
        let severities: Vec<Severity> = workers.iter().map(severity).collect();
        let has_clients = workers.iter().any(|w| w.clients > 1);
        let all = || workers.iter();
        let note = |w: &WorkerStatus| {
            let waited = blockers.get(&w.worker).map(|(waiters, us)| {
                format!("blocking {} for {}", pluralize(*waiters as u64, "worker"), elapsed(*us))
            });
            let is_removed = !w.member && matches!(w.state, WorkerState::Dead | WorkerState::Silent);
            waited.or(is_removed.then(|| "removed from the run".to_owned())).unwrap_or_default()
        };
        let round_trip = |us: u64| format!("{:.1} ms", us as f64 / 1e3);
        let packet_loss = |fraction: f32| format!("{:.2}%", 100.0 * fraction);
        let columns = vec![
            Column::right("WORKER", 0).of(all().map(|w| w.worker.0.to_string())),
            Column::left("STATE", 0).of(all().map(|w| w.state.to_string())),
            Column::right("CLOCK", 1).of(all().map(|w| with_commas(w.clock.0))),
            Column::right("STEP", 5).of(all().map(|w| with_commas(w.step.0))),
            Column::right("LAST SEEN", 1).of(all().map(|w| w.silent_us.map_or("-".into(), elapsed))),
            Column::right("STALENESS", 2)
                .of(all().map(|w| w.staleness.map_or("-".into(), |s| format!("{s:.1}")))),
            Column::right("SENT", 3).of(all().map(|w| bytes(w.bytes_up as f64))),
            Column::right("RECEIVED", 3).of(all().map(|w| bytes(w.bytes_down as f64))),
            Column::right("RTT", 3).of(all().map(|w| w.round_trip_us.map_or_else(String::new, round_trip))),
            Column::right("LOST", 3).of(all().map(|w| w.packet_loss.map_or_else(String::new, packet_loss))),
            Column::right("CLIENTS", 6)
                .of(all().map(|w| if has_clients { w.clients.to_string() } else { String::new() })),
            Column::right("INCARNATION", 7).of(all().map(|w| w.incarnation.0.to_string())),
            Column::left("", 4).of(all().map(|w| note(w))),
        ];
        let mut lines = table(columns, &severities, width);
        let categories = workers.iter().map(|w| w.state.to_string()).collect();
        Self { heading: lines.remove(0), rows: lines, categories, hidden }
    }

    fn shards(status: &Status, width: usize) -> Self {
        let is_unhealthy = |s: &ShardStatus| {
            (s.silent_us >= SHARD_SILENT_US || s.queue >= QUEUE_LONG) && status.phase == Phase::Training
        };
        let mut shards: Vec<&ShardStatus> = status.shards.iter().collect();
        shards.sort_by_key(|s| (!is_unhealthy(s), s.shard));
        let severities: Vec<Severity> = shards
            .iter()
            .map(|s| if is_unhealthy(s) { Severity::Warning } else { Severity::Normal })
            .collect();
        // Modes that apply each push immediately have no open step.
        let has_steps = shards.iter().any(|s| s.open.0 > 0);
        let all = || shards.iter();
        let columns = vec![
            Column::right("SHARD", 0).of(all().map(|s| s.shard.0.to_string())),
            Column::right("VERSION", 0).of(all().map(|s| with_commas(s.version.0))),
            Column::right("OPEN STEP", 4)
                .of(all().map(|s| if has_steps { with_commas(s.open.0) } else { String::new() })),
            Column::right("QUEUE", 0).of(all().map(|s| with_commas(s.queue.into()))),
            Column::right("HELD", 2).of(all().map(|s| with_commas(s.held.into()))),
            Column::right("WAITING", 3).of(all().map(|s| with_commas(s.parked.into()))),
            Column::right("MEMORY", 1).of(all().map(|s| bytes(s.bytes as f64))),
            Column::right("LAST SEEN", 1).of(all().map(|s| elapsed(s.silent_us))),
        ];
        let mut lines = table(columns, &severities, width);
        let category = |s: &&ShardStatus| (if is_unhealthy(s) { "unhealthy" } else { "healthy" }).into();
        let categories = shards.iter().map(category).collect();
        Self { heading: lines.remove(0), rows: lines, categories, hidden: Vec::new() }
    }

    /// One row per embedding table, largest first.
    fn tables(status: &Status, width: usize) -> Self {
        let mut tables = Vec::from_iter(&status.tables);
        tables.sort_by_key(|t| std::cmp::Reverse(t.bytes));
        let columns = vec![
            Column::left("EMBEDDING TABLE", 0).of(tables.iter().map(|t| table_name(&t.name))),
            Column::right("ROWS", 1).of(tables.iter().map(|t| with_commas(t.rows))),
            Column::right("MEMORY", 2).of(tables.iter().map(|t| bytes(t.bytes as f64))),
        ];
        let mut lines = table(columns, &vec![Severity::Normal; tables.len()], width);
        let categories = vec!["smaller".into(); tables.len()];
        Self { heading: lines.remove(0), rows: lines, categories, hidden: Vec::new() }
    }

    /// One row per cause of waiting, longest wait first.
    fn blocked(status: &Status, width: usize) -> Self {
        let mut groups: Vec<(&WaitReason, BTreeSet<WorkerId>, BTreeSet<ShardId>, u64)> = Vec::new();
        for BlockedPull { shard, worker, wait, since_us, .. } in &status.blocked {
            match groups.iter_mut().find(|(of, ..)| *of == wait) {
                Some((_, workers, shards, longest)) => {
                    workers.insert(*worker);
                    shards.insert(*shard);
                    *longest = (*longest).max(*since_us);
                }
                None => groups.push((wait, [*worker].into(), [*shard].into(), *since_us)),
            }
        }
        groups.sort_by_key(|(wait, .., us)| (matches!(wait, WaitReason::Cohort { .. }), u64::MAX - us));
        let row =
            |(wait, workers, shards, us): &(&WaitReason, BTreeSet<WorkerId>, BTreeSet<ShardId>, u64)| {
                let (who, on) = (list_ids("worker", workers.iter().map(|w| w.0)), shards.iter().map(|s| s.0));
                let text = format!(
                    "{who}: waiting {} for {} ({})",
                    elapsed(*us),
                    describe(wait),
                    list_ids("shard", on)
                );
                Line::plain(ellipsize(&text, width))
            };
        let rows: Vec<Line> = groups.iter().map(row).collect();
        let categories = vec!["waiting".into(); rows.len()];
        Self { heading: Line::plain("BLOCKED WORKERS"), rows, categories, hidden: Vec::new() }
    }

    fn into_lines(mut self, budget: usize) -> Vec<Line> {
        let shown = if budget >= self.total() { self.rows.len() } else { budget - 1 };
        let mut lines = vec![self.heading];
        let rest: Vec<String> = self.categories.drain(shown..).chain(self.hidden).collect();
        lines.extend(self.rows.into_iter().take(shown));
        if !rest.is_empty() {
            let mut counts: Vec<(&str, usize)> = Vec::new();
            for category in &rest {
                match counts.iter_mut().find(|(of, _)| of == category) {
                    Some((_, count)) => *count += 1,
                    None => counts.push((category, 1)),
                }
            }
            let words: Vec<String> =
                counts.iter().map(|(category, count)| format!("{count} {category}")).collect();
            lines.push(Line::plain(format!("and {} more: {}", rest.len(), words.join(", "))));
        }
        lines
    }
}

/// Describes what a request waits for, to follow the words "waiting for".
fn describe(wait: &WaitReason) -> String {
    match wait {
        WaitReason::Start => "training to start".into(),
        WaitReason::Pushes { step, missing } => {
            let pushes = if missing.len() == 1 { "a push" } else { "pushes" };
            format!("{pushes} from {} in step {step}", list_ids("worker", missing.iter().map(|w| w.0)))
        }
        WaitReason::Close { step } => format!("the coordinator to close step {step}"),
        WaitReason::Cohort { step } => format!("a round that selects its clients; round {step} does not"),
        WaitReason::Slowest { worker, clock, needed } => {
            format!("{worker} at clock {clock} to reach {needed}")
        }
        WaitReason::Call { tag, missing } => {
            format!("{}, while {tag}", list_ids("worker", missing.iter().map(|w| w.0)))
        }
        WaitReason::Result { training } => {
            format!("the final model; {} still training", list_ids("worker", training.iter().map(|w| w.0)))
        }
    }
}

/// Lists IDs, as in `worker 1` or `workers 0, 2 and 3`. Long lists are abbreviated.
fn list_ids(thing: &str, numbers: impl Iterator<Item = u32>) -> String {
    let numbers: Vec<String> = numbers.map(|n| n.to_string()).collect();
    match numbers.as_slice() {
        [one] => format!("{thing} {one}"),
        [before @ .., last] if numbers.len() <= NAMED_MAX => {
            format!("{thing}s {} and {last}", before.join(", "))
        }
        _ => {
            let named = NAMED_MAX.min(numbers.len());
            format!("{thing}s {} and {} more", numbers[..named].join(", "), numbers.len() - named)
        }
    }
}
