//! Compares a training that writes checkpoints with the same one without.

use std::path::PathBuf;

use anyhow::ensure;
use clap::Parser;
use windlass_benches::machine::{CpuTicks, print_steal_since, spread};
use windlass_benches::training::{Program, UNEVALUATED, compare_pairs};

/// Measures async training with one server, with checkpoints and without, in turn.
#[derive(Debug, Parser)]
struct Flags {
    /// The model to train.
    #[arg(long, default_value = "2nn")]
    model: String,
    /// The optimizer.
    #[arg(long, default_value = "adam")]
    optimizer: String,
    /// How often a checkpoint is kept, by a run that keeps them.
    #[arg(long, default_value = "500steps")]
    every: String,
    /// Workers.
    #[arg(long, default_value_t = 2)]
    workers: u32,
    /// Passes over the data in each training.
    #[arg(long, default_value_t = 8.0)]
    passes: f64,
    /// Pairs of trainings.
    #[arg(long, default_value_t = 7)]
    pairs: usize,
    /// Where checkpoints are kept [default: in the run's directory, under that for temporary files].
    #[arg(long)]
    checkpoints: Option<PathBuf>,
    #[command(flatten)]
    program: Program,
}

fn main() -> anyhow::Result<()> {
    let Flags { model, optimizer, every, workers, passes, pairs, checkpoints, program } = Flags::parse();
    let cluster = format!("--mode async --servers 1 --workers {workers}");
    let line = format!("{cluster} --model {model} --optimizer {optimizer} --epochs {passes}");
    println!("a checkpoint every {every}: {line}");
    let (before, mut intervals) = (CpuTicks::now(), Vec::new());
    compare_pairs(pairs, |saves| {
        let directory = checkpoints.as_ref().map(tempfile::tempdir_in).transpose()?;
        let location = directory.as_ref().map(|dir| format!("--checkpoints={}", dir.path().display()));
        let line =
            format!("{line} {UNEVALUATED} --checkpoint-every {}", if saves { &every } else { "never" });
        let trained = program.train(&line, location.as_deref().as_slice())?;
        ensure!((trained.checkpoints > 0) == saves, "`{line}` saved {} checkpoints", trained.checkpoints);
        intervals.extend(saves.then_some(trained.figure("steps")? / trained.checkpoints as f64));
        trained.figure("steps_per_s")
    })?;
    println!("steps per checkpoint {}", spread(&intervals));
    print_steal_since(before);
    Ok(())
}
