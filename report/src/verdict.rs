//! Answers the question of a comparison: which row to use, and why the others lose.

use windlass_common::metric::Metric;

use crate::bandwidth::describe_winners;
use crate::causes::{Breakdown, breakdowns, by_largest_cause};
use crate::data::{Comparison, Sweep};
use crate::format::{Unit, capitalize, format_value, join_list, pluralize, ratio, with_commas};
use crate::metric::{describe_goal, format_metric, metric_label};
use crate::overlap::describe_overlap;
use crate::privacy;
use crate::ranking::{COST_MARGIN, Leaders};
use crate::series::{Series, describe_outcome, series};
use crate::settings::row_names;
use crate::sweep::contests;

/// The verdict explains this many rows, each with this many causes. The figures have the rest.
const EXPLAINED_ROWS_MAX: usize = 3;
const CAUSES_MAX: usize = 2;

/// Returns the verdict in short paragraphs. The first has the answer.
pub(crate) fn verdict(comparison: &Comparison) -> Vec<String> {
    let all = series(comparison);
    if all.is_empty() {
        return vec!["No modes were run.".to_owned()];
    }
    let mut paragraphs = Vec::new();
    if comparison.shared_files.is_some() {
        paragraphs
            .push("There is no winner, because the runs did not start from the same weights.".to_owned());
    } else {
        let mut contenders = Vec::new();
        for (value, rows) in contests(comparison, &all) {
            let contest = Contest::new(comparison, rows);
            paragraphs.extend(match comparison.sweep.as_ref().zip(value) {
                Some((sweep, value)) => {
                    contest.answer_briefly().map(|it| format!("At {}={value}, {it}.", sweep.flag))
                }
                None => contest.answer(),
            });
            if contest.describe_cost_of_privacy().is_none() {
                contenders.extend(contest.rows.iter().map(|row| row.index));
            }
        }
        paragraphs.extend(explain(comparison, &all, &contenders));
        paragraphs.extend(describe_winners(&all).filter(|_| comparison.sweep.is_none()));
        paragraphs.extend(describe_lockstep(comparison, &all));
        paragraphs.extend(describe_overlap(comparison, &all));
    }
    paragraphs.extend(all.iter().filter_map(describe_missing_result));
    paragraphs
}

/// Rows that compete with each other.
struct Contest<'a> {
    comparison: &'a Comparison,
    metric: Metric,
    rows: Vec<&'a Series<'a>>,
    /// In a sweep over workers, the rows that are as fast as any, but are not the best size of their mode.
    tied_sizes: Vec<&'a Series<'a>>,
    /// The rows that can be recommended. Data that is only trained on in federated modes may be impossible to pool.
    options: Vec<&'a Series<'a>>,
}

impl<'a> Contest<'a> {
    fn new(comparison: &'a Comparison, mut rows: Vec<&'a Series<'a>>) -> Self {
        let (metric, mut tied_sizes) = (comparison.shown_metric(), Vec::new());
        if comparison.sweep.as_ref().is_some_and(Sweep::varies_workers) {
            tied_sizes = Leaders::by_time(&rows).rows;
            rows = best_sizes(&rows, &metric);
            tied_sizes
                .retain(|tied| !tied.has_upper_bound() && rows.iter().all(|row| row.index != tied.index));
        }
        let is_federated = |row: &&Series| row.mode.clients.is_some();
        let can_pool =
            !rows.iter().any(is_federated) || rows.iter().any(|it| !it.mode.is_baseline && !is_federated(it));
        let options = rows.iter().copied().filter(|row| can_pool || !row.mode.is_baseline).collect();
        Self { comparison, metric, rows, tied_sizes, options }
    }

    fn answer(&self) -> Option<String> {
        if let Some(costs) = self.describe_cost_of_privacy() {
            return Some(sentence(costs));
        }
        let Some(target) = self.comparison.target else { return self.describe_best_result().map(sentence) };
        let goal = describe_goal(&self.comparison.metric, target, self.comparison.evaluated_on.label());
        let leaders = Leaders::by_time(&self.options);
        let mut sentences = vec![self.recommend(&leaders, &goal)];
        if !self.tied_sizes.is_empty() {
            sentences.push(format!("that is a tie with {}", self.with_times(&self.tied_sizes)));
        }
        sentences.extend(self.describe_times_of_others(&leaders));
        if !leaders.rows.is_empty() || self.rows.iter().any(|row| !row.costs_at_target().is_empty()) {
            sentences.extend(self.describe_misses());
        }
        sentences.extend(self.describe_better_result(&leaders));
        Some(Vec::from_iter(sentences.into_iter().map(sentence)).join(" "))
    }

    /// The answer for one value of a sweep.
    fn answer_briefly(&self) -> Option<String> {
        if let Some(costs) = self.describe_cost_of_privacy() {
            return Some(costs);
        }
        let leaders = Leaders::by_time(&self.options);
        let fastest = match &leaders.rows[..] {
            _ if self.comparison.target.is_none() => return self.describe_best_result(),
            [] => "no mode reaches the target with every seed".to_owned(),
            [only] if self.options.len() == 1 => format!("{} needs {}", self.name(only), time(only)),
            [winner] => format!("{} is the fastest ({})", self.name(winner), time(winner)),
            several if leaders.is_undecided => {
                format!("it is undecided between {}", self.with_times(several))
            }
            several => format!("{} tie{}", self.with_times(several), reason_for_tie(several)),
        };
        Some(match self.describe_better_result(&leaders) {
            Some(result) => format!("{fastest}. {}", capitalize(&result)),
            None => fastest,
        })
    }

    /// Rows that differ in their privacy are no alternatives, so their results are the answer unless the user has a target.
    fn describe_cost_of_privacy(&self) -> Option<String> {
        let has_own_target = self.comparison.target.is_some() && !self.comparison.target_is_default;
        self.options.iter().find(|row| privacy::spent(row).is_some() && !has_own_target)?;
        let describe = |row: &&Series| {
            let spent =
                privacy::spent(row).map_or("without privacy".to_owned(), |spent| format!("with {spent}"));
            Some(format!("{} for {} {spent}", self.result(row)?, self.name(row)))
        };
        let results = Vec::from_iter(self.options.iter().filter_map(describe));
        let what = format!("{} {}", self.comparison.evaluated_on.label(), metric_label(&self.metric));
        (!results.is_empty()).then(|| format!("the final {what} is {}", results.join(", and ")))
    }

    fn recommend(&self, leaders: &Leaders, goal: &str) -> String {
        let Some(&first) = leaders.rows.first() else {
            let is_partial = self.options.iter().any(|row| !row.costs_at_target().is_empty());
            return format!("no mode reaches {goal}{}", if is_partial { " with every seed" } else { "" });
        };
        if leaders.is_undecided {
            return format!(
                "the fastest to reach {goal} is undecided between {}",
                self.with_times(&leaders.rows)
            );
        }
        // Distributing is not worth a tie, unless that tie is only due to wide intervals.
        let is_as_fast = |row: &&&Series| seconds(row) <= seconds(first) * (1.0 + COST_MARGIN);
        if let Some(alone) = leaders.rows.iter().filter(is_as_fast).find(|row| row.mode.is_baseline) {
            let advice = if self.rows.iter().any(|row| row.is_on_cluster()) {
                "stay on one machine"
            } else {
                "use one worker"
            };
            let tied = Vec::from_iter(leaders.rows.iter().copied().filter(|row| !row.mode.is_baseline));
            let tie = if tied.is_empty() {
                String::new()
            } else {
                format!(", and ties with {}", self.with_times(&tied))
            };
            return format!("{advice}: it reaches {goal} in {}{tie}", time(alone));
        }
        if leaders.rows.len() > 1 {
            let reason = reason_for_tie(&leaders.rows);
            return format!("{} tie in reaching {goal}{reason}", self.with_times(&leaders.rows));
        }
        let alone = self.options.iter().find(|row| row.mode.is_baseline && row.always_reached_target());
        let speedup = alone.filter(|_| !first.has_upper_bound()).map(|alone| seconds(alone) / seconds(first));
        let speedup = speedup
            .filter(|it| it.is_finite())
            .map(|it| format!(", {} times as fast as one worker", ratio(it)));
        let (name, result) =
            (self.name(first), format!("reaches {goal} in {}{}", time(first), speedup.unwrap_or_default()));
        // Rows with and without privacy are no alternatives.
        let has_choice =
            self.options.len() > 1 && self.options.iter().all(|row| privacy::spent(row).is_none());
        if has_choice { format!("use {name}: it {result}") } else { format!("{name} {result}") }
    }

    fn describe_times_of_others(&self, leaders: &Leaders) -> Option<String> {
        let mut others = self.rows.clone();
        others.retain(|row| row.always_reached_target() && !leaders.has(row));
        others.sort_by(|a, b| seconds(a).total_cmp(&seconds(b)));
        let first = others.first()?.mode;
        let has_one_size = others.iter().all(|row| row.mode.workers == first.workers);
        let size = match first.workers {
            _ if !has_one_size || self.comparison.sweep.is_some() => String::new(),
            0 | 1 => String::new(),
            workers if first.setting("simulate").is_some() => format!("on {workers} machines, "),
            workers => format!("with {workers} workers, "),
        };
        let describe = |(index, row): (usize, &&Series)| {
            format!("{} {}{}", self.name(row), if index == 0 { "needs " } else { "" }, time(row))
        };
        Some(size + &join_list(&Vec::from_iter(others.iter().enumerate().map(describe))))
    }

    fn describe_misses(&self) -> Vec<String> {
        let mut rows = self.rows.clone();
        rows.retain(|row| !row.always_reached_target() && !row.completed_runs().is_empty());
        let (never, sometimes): (Vec<_>, Vec<_>) =
            rows.into_iter().partition(|row| row.costs_at_target().is_empty());
        let describe = |row: &&Series| {
            let (reached, seeds) = (row.costs_at_target().len(), pluralize(row.runs().len() as u64, "seed"));
            format!("{} reaches it with only {reached} of {seeds}", self.name(row))
        };
        let mut sentences = Vec::from_iter(sometimes.iter().map(describe));
        if !never.is_empty() {
            let verb =
                if never.len() == 1 { "does not reach it, and ends" } else { "do not reach it, and end" };
            let names = join_list(&Vec::from_iter(never.iter().map(|row| self.name(row))));
            let results =
                never.iter().map(|row| self.result(row).unwrap_or_else(|| "an unknown value".to_owned()));
            sentences.push(format!("{names} {verb} at {}", join_list(&Vec::from_iter(results))));
        }
        sentences
    }

    /// Names the rows with the best final result, unless one of the fastest rows is among them.
    fn describe_better_result(&self, fastest: &Leaders) -> Option<String> {
        let best = Leaders::by_result(&self.options, &self.metric);
        if fastest.rows.iter().any(|row| best.has(row) || self.result(row).is_none()) {
            return None;
        }
        let against = fastest
            .rows
            .first()
            .and_then(|row| Some(format!(", against {} for {}", self.result(row)?, self.name(row))));
        Some(self.describe_best_result()? + &against.unwrap_or_default())
    }

    fn describe_best_result(&self) -> Option<String> {
        let best = Leaders::by_result(&self.options, &self.metric);
        let what = format!("{} {}", self.comparison.evaluated_on.label(), metric_label(&self.metric));
        let describe = |row: &&Series| {
            format!(
                "{} ({})",
                self.name(row),
                self.result(row).unwrap_or_else(|| "no final value".to_owned())
            )
        };
        let rows = join_list(&Vec::from_iter(best.rows.iter().map(describe)));
        Some(match best.rows[..] {
            [] => return None,
            [only] if self.result(only).is_none() => format!("{} has no final {what}", self.name(only)),
            [only] => {
                let best = if self.options.len() > 1 { "the best" } else { "a" };
                let link = if self.options.len() > 1 { "," } else { " of" };
                format!("{} ends with {best} {what}{link} {}", self.name(only), self.result(only)?)
            }
            _ if best.is_undecided => format!("the best final {what} is undecided between {rows}"),
            _ => format!("{rows} tie for the best final {what}"),
        })
    }

    fn result(&self, row: &Series) -> Option<String> {
        Some(format_metric(&self.metric, row.mean_at_end(|cost| cost.value(&self.metric))?.value))
    }

    fn with_times(&self, rows: &[&Series]) -> String {
        join_list(&Vec::from_iter(rows.iter().map(|row| format!("{} ({})", self.name(row), time(row)))))
    }

    fn name(&self, row: &Series) -> String {
        match &self.comparison.sweep {
            _ if row.mode.is_baseline && self.options.len() < self.rows.len() => {
                "one worker with all the data".to_owned()
            }
            _ if row.mode.is_baseline => "one worker".to_owned(),
            Some(sweep) if sweep.varies_workers() => on_workers(row),
            Some(_) => row.full_name.clone(),
            None => row.label.clone(),
        }
    }
}

/// For each mode of a sweep over workers, the row with the fewest workers that no other size beats.
fn best_sizes<'a>(rows: &[&'a Series<'a>], metric: &Metric) -> Vec<&'a Series<'a>> {
    let is_best = |row: &&'a Series<'a>| {
        let sizes = Vec::from_iter(rows.iter().copied().filter(|other| other.full_name == row.full_name));
        let fastest = Leaders::by_time(&sizes).rows;
        let limit = fastest.first().map(|first| seconds(first) * (1.0 + COST_MARGIN));
        let smallest =
            fastest.into_iter().filter(|it| Some(seconds(it)) <= limit).min_by_key(|it| it.mode.workers);
        let best = smallest.or_else(|| Leaders::by_result(&sizes, metric).rows.first().copied());
        best.is_some_and(|best| best.index == row.index)
    };
    rows.iter().copied().filter(is_best).collect()
}

/// A sentence for each of the modes with the largest causes.
fn explain(comparison: &Comparison, all: &[Series], contenders: &[usize]) -> Vec<String> {
    let mut explained: Vec<Breakdown> = Vec::new();
    for breakdown in by_largest_cause(breakdowns(comparison, all)) {
        let is_new = explained.iter().all(|other| other.row.full_name != breakdown.row.full_name);
        if is_new && contenders.contains(&breakdown.row.index) && explained.len() < EXPLAINED_ROWS_MAX {
            explained.push(breakdown);
        }
    }
    let fastest = explained.iter().filter_map(Breakdown::time).fold(1.0, f64::min);
    // Why the others lose matters more than what holds back the winner.
    explained.sort_by_key(|it| it.time() == Some(fastest));
    let describe = |breakdown: &Breakdown| {
        let causes =
            breakdown.causes().into_iter().take(CAUSES_MAX).map(|(cause, _)| breakdown.describe(cause));
        let varies_workers = comparison.sweep.as_ref().is_some_and(Sweep::varies_workers);
        let name = if varies_workers { on_workers(breakdown.row) } else { breakdown.row.label.clone() };
        sentence(format!("{name} {}", Vec::from_iter(causes).join(", and ")))
    };
    let contending = breakdowns(comparison, all).into_iter().filter(|it| contenders.contains(&it.row.index));
    let fastest =
        contending.filter(|it| it.time().is_some()).min_by(|a, b| seconds(a.row).total_cmp(&seconds(b.row)));
    let doubt =
        fastest.and_then(|it| Some(sentence(format!("{} {}", it.row.label, it.describe_excess_speedup()?))));
    doubt.into_iter().chain(explained.iter().map(describe)).collect()
}

/// A clause for a tie whose means are far apart. The rows are sorted by time.
fn reason_for_tie(rows: &[&Series]) -> &'static str {
    let is_close = rows.iter().all(|row| seconds(row) <= seconds(rows[0]) * (1.0 + COST_MARGIN));
    if is_close { "" } else { ", because their confidence intervals overlap" }
}

fn on_workers(row: &Series) -> String {
    format!("{} on {}", row.full_name, pluralize(row.mode.workers, "worker"))
}

fn sentence(text: String) -> String {
    capitalize(&text) + "."
}

fn seconds(row: &Series) -> f64 {
    row.mean_at_target(|cost| cost.seconds).map_or(f64::INFINITY, |mean| mean.value)
}

fn time(row: &Series) -> String {
    let bound = if row.has_upper_bound() { "at most " } else { "" };
    format!("{bound}{}", format_value(Unit::Duration, seconds(row)))
}

/// Reports the rows whose workers waited for each other in most steps, although their mode lets them run freely.
fn describe_lockstep(comparison: &Comparison, all: &[Series]) -> Option<String> {
    let coupled = |row: &Series| {
        row.runs().iter().map(|run| run.coupled_steps).find(|(coupled, steps)| 2 * coupled > *steps)
    };
    let rows = Vec::from_iter(all.iter().filter(|row| row.mode.workers > 1 && coupled(row).is_some()));
    let [coupled, steps] = <[u64; 2]>::from(coupled(rows.first()?)?).map(with_commas);
    Some(format!(
        "Collectives in the script or its libraries keep the workers of {} in lockstep ({coupled} of {steps} steps), so \
         they wait for each other as in sync.",
        join_list(&row_names(comparison, &rows, all))
    ))
}

/// Reports a row that has no completed run, since the rankings skip such rows.
fn describe_missing_result(row: &Series) -> Option<String> {
    if !row.completed_runs().is_empty() {
        return None;
    }
    Some(match row.runs().first() {
        None => format!("{} was not run.", row.label),
        Some(run) => {
            let how = describe_outcome(&run.outcome);
            format!("No run of {} completed (seed {} {}).", row.label, run.seed, how.trim_end_matches('.'))
        }
    })
}

#[cfg(test)]
mod tests;
