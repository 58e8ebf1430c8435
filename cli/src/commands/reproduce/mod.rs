//! Reproduces the experiments of a paper: how many rounds FedAvg needs to reach a test accuracy.

mod tables;

use serde_json::json;
use windlass_common::exit::Exit;
use windlass_process::{OrExit, Outcome};
use windlass_report::{Cost, Outcome as RunStatus, confidence_interval};
use windlass_runs::record::RunRecord;
use windlass_runs::{ModeName, run_dir};

use super::compare::experiment::Experiment;
use crate::args::{FlagSet, Given, OrInf, Paper, ReproduceFlags};
use crate::config::{RunConfig, Workload};
use crate::launcher::signals::Interrupts;
use crate::ui::format::{bytes, percent, pluralize, table, time, with_commas};
use tables::Row;

/// Clients of every experiment (McMahan et al. 2017, section 3).
const CLIENTS: u32 = 100;
/// The default limit on the rounds of a run is at least this.
const ROUNDS_MIN: u64 = 100;
/// How long one run may take.
const TIME_LIMIT: std::time::Duration = std::time::Duration::from_secs(6 * 3600);

/// One experiment at one learning rate: what each seed took to reach the target.
struct Trial {
    lr: f64,
    costs: Vec<Option<Cost>>,
    best_accuracy: f64,
    problems: Vec<String>,
}

/// Runs the cells of a table, one after the other.
///
/// # Errors
/// If no cell fits, results cannot be written, or it was interrupted.
pub(crate) async fn run(flags: ReproduceFlags) -> Outcome<()> {
    let Paper::Mcmahan = flags.paper;
    let rows = tables::rows(flags.table, flags.rows, &flags.cell)?;
    let mut grid = flags.grid.clone();
    grid.sort_by(f64::total_cmp);
    grid.dedup();
    let mut interrupts = Interrupts::listen()?;
    let mut found = Vec::new();
    for (number, row) in rows.iter().enumerate() {
        windlass_process::remark(&format!("cell {} of {}: {}", number + 1, rows.len(), row.name()));
        let mut trials = Vec::new();
        for &lr in &grid {
            trials.push(attempt(&flags, row, lr, &mut interrupts).await?);
        }
        found.push(trials);
    }
    let text = report(&flags, &rows, &found);
    store(&flags, &rows, &found)?;
    windlass_process::print(&text)
}

async fn attempt(flags: &ReproduceFlags, row: &Row, lr: f64, interrupts: &mut Interrupts) -> Outcome<Trial> {
    let mut trials = Trial { lr, costs: Vec::new(), best_accuracy: 0.0, problems: Vec::new() };
    for seed in 1..=u64::from(flags.seeds) {
        let finished = experiment(flags, row, lr, seed)?.run(interrupts).await?;
        let mut record = RunRecord::read(&finished.directory)?;
        record.status = finished.status;
        let result = record.result(Some(row.target), None);
        trials.best_accuracy = trials.best_accuracy.max(result.best_accuracy);
        let what = match (&result.outcome, &result.at_target) {
            (_, Some(cost)) => format!("{:.1} rounds in {}", cost.steps, time(cost.seconds)),
            (RunStatus::Completed, None) => format!("not reached, best {}", percent(result.best_accuracy)),
            (RunStatus::Diverged { .. }, None) => "diverged".into(),
            (RunStatus::TimedOut { .. }, None) => "timed out".into(),
            (RunStatus::Failed { reason }, None) => format!("failed: {reason}"),
        };
        if result.at_target.is_none() {
            trials.problems.push(what.clone());
        }
        let cached = if finished.is_cached { " (cached)" } else { "" };
        windlass_process::remark(&format!("  lr {lr}, seed {seed}: {what}{cached}"));
        trials.costs.push(result.at_target);
    }
    Ok(trials)
}

fn experiment(flags: &ReproduceFlags, row: &Row, lr: f64, seed: u64) -> Outcome<Experiment> {
    let mut settings = FlagSet::default().values;
    (settings.data.model, settings.data.path) = (Some(row.model.into()), flags.data.clone());
    (settings.mode.name, settings.cluster.workers) = (ModeName::Fedavg, flags.workers);
    (settings.optimization.seed, settings.optimization.batch_size) = (seed, Some(OrInf(row.batch_size)));
    let federated = &mut settings.federated;
    (federated.clients, federated.fraction) = (Some(CLIENTS), Some(row.fraction));
    federated.partition = row.partition.parse().or_fail(Exit::Usage, "--cell")?;
    (federated.local_epochs, federated.local_lr) = (row.epochs, lr);
    let default_max = row.paper.map_or(1_000, |rounds| rounds + rounds / 2).max(ROUNDS_MIN);
    federated.rounds = Some(flags.rounds_max.unwrap_or(default_max));
    Ok(Experiment {
        cluster: None,
        directory: flags.out.join(format!("{}-rate-{lr}-seed-{seed}", row.directory_name())),
        config: RunConfig::without_checkpoints(Workload::BuiltIn, settings, Given::default()),
        stop_at: Some(row.target),
        time_limit: Some(TIME_LIMIT),
        adopted_as: None,
        metric: None,
        reuses_reported: false,
        collection: Default::default(),
    })
}

impl Trial {
    /// Mean rounds, if every seed has reached the target.
    fn rounds(&self) -> Option<f64> {
        self.costs.iter().all(Option::is_some).then(|| self.mean(|c| c.steps))
    }

    fn mean(&self, part: fn(&Cost) -> f64) -> f64 {
        let parts: Vec<f64> = self.costs.iter().flatten().map(part).collect();
        parts.iter().sum::<f64>() / parts.len() as f64
    }
}

/// The learning rate that took the fewest rounds, and whether it is interior to the grid.
fn best(trials: &[Trial]) -> Option<(&Trial, bool)> {
    let reached = trials.iter().enumerate().filter_map(|(i, t)| t.rounds().map(|rounds| (i, rounds)));
    let (index, _) = reached.min_by(|a, b| a.1.total_cmp(&b.1))?;
    Some((&trials[index], index > 0 && index + 1 < trials.len()))
}

fn report(flags: &ReproduceFlags, rows: &[Row], found: &[Vec<Trial>]) -> String {
    let mut text = format!(
        "McMahan et al. 2017, table {}: rounds to the target, at the best learning rate of {} ({} each)\n\n",
        flags.table,
        flags.grid.iter().map(f64::to_string).collect::<Vec<_>>().join(", "),
        pluralize(flags.seeds, "run")
    );
    let heads = ["cell", "paper", "here", "lr", "interior", "traffic", "gradients", "time"];
    text += &table(heads, 1, rows.iter().zip(found).map(|(row, trials)| cells(row, trials)));
    text += "\nThe grid:\n";
    for (row, trials) in rows.iter().zip(found) {
        let each = trials.iter().map(|t| match t.rounds() {
            Some(rounds) => format!("{}: {rounds:.0}", t.lr),
            None => format!("{}: {}", t.lr, t.problems.join(", ")),
        });
        text += &format!("  {}: {}\n", row.name(), Vec::from_iter(each).join("; "));
    }
    text
}

/// The line of one experiment in the table.
fn cells(row: &Row, trials: &[Trial]) -> [String; 8] {
    let paper = row.paper.map_or("-".into(), with_commas);
    let Some((best, is_interior)) = best(trials) else {
        let most = trials.iter().map(|t| t.best_accuracy).fold(0.0, f64::max);
        let outcome = format!("not reached (best {})", percent(most));
        return [row.name().as_str(), &paper, &outcome, "-", "-", "-", "-", "-"].map(String::from);
    };
    let rounds: Vec<f64> = best.costs.iter().flatten().map(|c| c.steps).collect();
    let spread = confidence_interval(&rounds).map_or_else(String::new, |(_, half)| format!(" ± {half:.0}"));
    [
        row.name(),
        paper,
        format!("{:.0}{spread}", best.mean(|c| c.steps)),
        best.lr.to_string(),
        if is_interior { "yes".into() } else { "no".into() },
        bytes(best.mean(Cost::wire_bytes)),
        with_commas(best.mean(|c| c.gradient_evaluations) as u64),
        time(best.mean(|c| c.seconds)),
    ]
}

fn store(flags: &ReproduceFlags, rows: &[Row], found: &[Vec<Trial>]) -> Outcome<()> {
    let mut cells = Vec::new();
    for (row, trials) in rows.iter().zip(found) {
        let rate = |t: &Trial| json!({ "rate": t.lr, "seeds": t.costs, "best_accuracy": t.best_accuracy });
        let (best, is_interior) = best(trials).unzip();
        cells.push(json!({
            "cell": row.name(), "target": row.target, "rounds_in_paper": row.paper,
            "rate": best.map(|t| t.lr), "is_interior": is_interior,
            "rounds": best.and_then(Trial::rounds), "grid": Vec::from_iter(trials.iter().map(rate)),
        }));
    }
    let text = serde_json::to_string_pretty(&cells).or_exit(Exit::System)?;
    run_dir::write_whole(&flags.out, &format!("table-{}.json", flags.table), &text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn trials(lr: f64, rounds: &[Option<f64>]) -> Trial {
        let cost = |r: &Option<f64>| r.map(|steps| Cost { steps, ..Cost::default() });
        Trial { lr, costs: rounds.iter().map(cost).collect(), best_accuracy: 0.9, problems: Vec::new() }
    }

    #[test]
    fn the_best_learning_rate_has_the_fewest_rounds_with_all_seeds_at_the_target() {
        let grid = [
            trials(0.1, &[Some(60.0), Some(70.0)]),
            trials(0.2, &[Some(40.0), Some(50.0)]),
            trials(0.4, &[Some(10.0), None]),
        ];
        let (found, is_interior) = best(&grid).unwrap();
        assert_eq!((found.lr, found.rounds(), is_interior), (0.2, Some(45.0), true));
        assert!(!best(&grid[..2]).unwrap().1);
        assert!(best(&grid[2..]).is_none());
    }
}
