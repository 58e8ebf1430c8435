//! Compares a round of federated averaging with the bare computation of its clients and its evaluation.

use anyhow::ensure;
use clap::Parser;
use windlass_benches::machine::{CpuTicks, median, print_steal_since, spread};
use windlass_benches::training::Program;
use windlass_common::ids::ClientId;
use windlass_common::layout::Layout;
use windlass_common::plan::LocalWork;
use windlass_limit::measure_concurrently;
use windlass_worker::data::{PartitionedDataset, evaluate_model, load, partition_iid};
use windlass_worker::emulation::Emulation;
use windlass_worker::federated::LocalTraining;
use windlass_worker::models;

/// Measures rounds of federated averaging (100 clients, C = 0.1, E = 1, B = 10 unless told otherwise), with
/// the evaluation of each, beside the bare computation of both on all cores.
#[derive(Debug, Parser)]
struct Flags {
    /// The model to train.
    #[arg(long, default_value = "2nn")]
    model: String,
    /// Clients, of which a tenth is in each round.
    #[arg(long, default_value_t = 100)]
    clients: u32,
    /// Workers.
    #[arg(long, default_value_t = 2)]
    workers: u32,
    /// Servers.
    #[arg(long, default_value_t = 1)]
    servers: u32,
    /// Rounds of each training.
    #[arg(long, default_value_t = 60)]
    rounds: u32,
    /// Measurements.
    #[arg(long, default_value_t = 5)]
    measurements: usize,
    /// Cores that all processes share [default: those of this machine].
    #[arg(long)]
    cores: Option<usize>,
    #[command(flatten)]
    program: Program,
}

fn main() -> anyhow::Result<()> {
    windlass_process::configure_process();
    let flags = Flags::parse();
    let cores = flags.cores.unwrap_or(std::thread::available_parallelism()?.get());
    let before = CpuTicks::now();
    let mut rows = Vec::new();
    for number in 0..flags.measurements {
        let (local, evaluation) = bare(&flags, cores)?;
        let bound = (local + evaluation) / cores as f64;
        let took = train(&flags)?;
        println!(
            "{number}: clients {:.0} ms, evaluation {:.0} ms of processor time; bare round {:.0} ms, trained at {:.0} ms",
            local * 1e3,
            evaluation * 1e3,
            bound * 1e3,
            took * 1e3
        );
        rows.push([took * 1e3, bound * 1e3, bound / took * 100.0]);
    }
    let column = |i: usize| rows.iter().map(|r| r[i]).collect::<Vec<f64>>();
    println!(
        "\n{}, {} clients, C = 0.1, E = 1, B = 10, {} workers, {cores} cores",
        flags.model, flags.clients, flags.workers
    );
    println!("  round with evaluation, ms  {}", spread(&column(0)));
    println!("  bare computation, ms       {}", spread(&column(1)));
    println!("  bare share of the round, % {}", spread(&column(2)));
    print_steal_since(before);
    ensure!(median(&column(0)) > 0.0, "no training ran");
    Ok(())
}

/// Processor seconds of the clients of one round, and of one evaluation, while every core does the same.
fn bare(flags: &Flags, cores: usize) -> anyhow::Result<(f64, f64)> {
    let data = load(&flags.program.data)?;
    let start = Layout::new(models::by_name(&flags.model)?.variables())?.initial_values(1);
    let dealt = partition_iid(1, data.train.len(), flags.clients as usize);
    let owned = PartitionedDataset::new(data.train, dealt, 1, 0.0);
    let (work, cohort) = (LocalWork::default(), (flags.clients / 10).max(1));
    let local = measure_concurrently(cores, 1, |_| {
        let mut model = models::by_name(&flags.model)?;
        let (mut training, mut push) = (LocalTraining::default(), vec![0.0; start.len()]);
        let (owned, work, start) = (&owned, &work, &start);
        Ok(move || {
            for client in 0..cohort {
                let key = (1, ClientId(client), 0);
                training.train(&mut *model, owned, key, work, start, &mut push, &mut Emulation::none());
            }
            Ok(())
        })
    })?;
    let evaluation = measure_concurrently(cores, 1, |_| {
        let mut model = models::by_name(&flags.model)?;
        let (start, test) = (&start, &data.test);
        Ok(move || {
            evaluate_model(&mut *model, start, test, 250);
            Ok(())
        })
    })?;
    Ok((local.core_seconds(), evaluation.core_seconds()))
}

/// Seconds of a round of a whole training, from the first step to the last.
fn train(flags: &Flags) -> anyhow::Result<f64> {
    let Flags { model, clients, workers, servers, rounds, .. } = flags;
    let cluster = format!("--mode fedavg --workers {workers} --servers {servers} --clients {clients}");
    let line = format!("{cluster} --fraction 0.1 --local-epochs 1 --batch-size 10 --rounds {rounds}");
    let trained = flags.program.train(&line, &["--model", model])?;
    let seconds = trained.figure("training_s")?;
    let evaluated = trained.summary["evaluations"].as_array().map_or(0, Vec::len);
    ensure!(evaluated >= flags.rounds as usize, "only {evaluated} of {} rounds were evaluated", flags.rounds);
    Ok(seconds / f64::from(flags.rounds - 1))
}
