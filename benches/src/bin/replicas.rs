//! Compares a training whose shards have standbys with the same one without.

use clap::Parser;
use windlass_benches::machine::{CpuTicks, print_steal_since};
use windlass_benches::training::{Program, UNEVALUATED, compare_pairs};

/// Measures sync with 4 workers and async with 2, on two servers, with standbys and without, in turn.
#[derive(Debug, Parser)]
struct Flags {
    /// The model to train.
    #[arg(long, default_value = "2nn")]
    model: String,
    /// Passes over the data in each training.
    #[arg(long, default_value_t = 4.0)]
    passes: f64,
    /// Pairs of trainings in each mode.
    #[arg(long, default_value_t = 5)]
    pairs: usize,
    /// How pushes are written, and to their standbys with them.
    #[arg(long, default_value = "f32")]
    push_codec: String,
    #[command(flatten)]
    program: Program,
}

fn main() -> anyhow::Result<()> {
    let Flags { model, passes, pairs, push_codec, program } = Flags::parse();
    let before = CpuTicks::now();
    for (mode, workers) in [("sync", 4), ("async", 2)] {
        let cluster = format!("--mode {mode} --servers 2 --workers {workers} --push-codec {push_codec}");
        let line =
            format!("{cluster} --model {model} --batch-size 64 --epochs {passes} --checkpoint-every never");
        println!("standbys: {line}");
        compare_pairs(pairs, |has_standbys| {
            let line = format!("{line} {UNEVALUATED} --replicas {}", u8::from(has_standbys));
            program.train(&line, &[])?.figure("steps_per_s")
        })?;
    }
    print_steal_since(before);
    Ok(())
}
