//! Writes the plan of a run and the placement of its model.

use std::fmt::Write as _;
use std::fs::File;
use std::io::{ErrorKind, Write as _};
use std::path::Path;

use windlass_common::exit::Exit;
use windlass_common::ids::ShardId;
use windlass_common::plan::{Partition, Plan};
use windlass_process::{Failure, OrExit, Outcome};

use crate::args::{Given, PlanFlags};
use crate::config::{Memory, Planned, RunConfig};
use crate::launcher::script::{self, ScriptOptions};
use crate::launcher::signals::Interrupts;
use crate::ui::format::{pluralize, with_commas};

/// Runs `windlass plan`, which checks the flags as `windlass train` does.
pub(super) async fn run(flags: &PlanFlags, given: Given) -> Outcome<()> {
    let mut config = RunConfig::new(&flags.source, given)?;
    config.has_sample = config.settings.federated.partition == Partition::Own;
    let name = flags.source.name.clone().unwrap_or_else(|| config.base_name());
    let model_spec = match config.workload.script() {
        Some(_) if flags.out.is_some() => {
            return Err(Failure::usage(
                "`--out` cannot be used with a script, because a plan holds no initial parameters",
            )
            .with_hint("run a script on several nodes with `windlass join RUN -- COMMAND`"));
        }
        Some(command) => {
            let nproc_per_worker = config.settings.cluster.processes.nproc_per_worker;
            let options = ScriptOptions { nproc_per_worker, ..ScriptOptions::default() };
            let logs = tempfile::tempdir()
                .or_fail(Exit::System, "could not create a directory for the script's logs")?;
            let (draft, interrupts) = (config.draft(&name)?, &mut Interrupts::listen()?);
            Some(script::inspect(command, &draft, logs.path(), options, interrupts).await?.spec)
        }
        None => None,
    };
    let Planned { mut plan, data } = config.plan(&name, model_spec.as_ref())?;
    // With private data, means and deviations must be pooled over the workers. A fixed divisor need not be.
    let is_convolution = plan.model.variables.first().is_some_and(|first| first.shape.len() > 2);
    plan.data.schema.to_be_pooled = config.has_sample
        && !is_convolution
        && plan.data.schema.scale.as_ref().is_some_and(|scale| scale.is_fitted());
    if let Some(file) = &flags.out {
        create(file, &plan.to_text())?;
    } else if !flags.table {
        windlass_process::print(&plan.to_text())?;
    }
    let mut table = table(&plan)?;
    if let Some(split) = data.as_ref().and_then(|data| data.split()) {
        let _ = write!(
            table,
            "\n{}, {}:\n{}",
            pluralize(plan.clients.count, "client"),
            plan.clients.partition,
            split.table
        );
    }
    let bytes = data.map(|data| data.bytes()).unwrap_or_default();
    let _ = writeln!(table, "\n{}", Memory::of(&plan, model_spec.as_ref(), bytes)?);
    if plan.has_tables() {
        table += "the rows of embedding tables are spread over all shards, and are not included in these numbers\n";
    }
    if flags.table {
        return windlass_process::print(&table);
    }
    windlass_process::remark(table.trim_end());
    Ok(())
}

fn create(file: &Path, text: &str) -> Outcome<()> {
    let created = File::create_new(file).and_then(|mut file| file.write_all(text.as_bytes()));
    created.map_err(|error| match error.kind() {
        ErrorKind::AlreadyExists => Failure::usage(format!("{} already exists", file.display()))
            .with_hint("remove it, or choose another `--out`"),
        _ => Failure::new(Exit::System, format!("could not write {}: {error}", file.display())),
    })
}

/// The slices of each shard, as a table.
fn table(plan: &Plan) -> Outcome<String> {
    let (layout, placement) = (plan.layout().or_exit(Exit::Usage)?, plan.placement().or_exit(Exit::Usage)?);
    let mean = layout.total() as f64 / f64::from(placement.shards());
    let widest = layout.variables().iter().map(|v| v.name.len()).max().unwrap_or(0).max("tensor".len());
    let line = |[shard, server, tensor, range, parameters, load]: [&str; 6]| {
        let line =
            format!("{shard:>5}  {server:>6}  {tensor:<widest$}  {range:>27}  {parameters:>13}  {load:>13}");
        format!("{}\n", line.trim_end())
    };
    let mut text = line(["shard", "server", "tensor", "range", "parameters", "load / mean"]);
    for shard in (0..placement.shards()).map(ShardId) {
        let (number, server) = (shard.0.to_string(), plan.cluster.server_of(shard).0.to_string());
        for slice in placement.of_shard(shard) {
            let name = &layout.variables()[slice.variable.index()].name;
            let range = format!("{}..{}", slice.start, slice.start + slice.len);
            text += &line([&number, &server, name, &range, &with_commas(slice.len), ""]);
        }
        let parameters = placement.values_of(shard);
        let load = format!("{:.4}", parameters as f64 / mean);
        text += &line([&number, &server, "all", "", &with_commas(parameters), &load]);
    }
    let _ = writeln!(
        text,
        "{} on {}; largest shard / mean shard: {:.4}",
        pluralize(layout.total(), "parameter"),
        pluralize(placement.shards(), "shard"),
        placement.imbalance()
    );
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::plan_of_model;

    #[test]
    fn the_table_shows_every_parameter_once() {
        let plan = plan_of_model("2nn", 2, 2);
        let text = table(&plan).unwrap();
        assert_eq!(text, table(&plan).unwrap());
        let totals: Vec<u64> = text
            .lines()
            .filter(|line| line.split_whitespace().nth(2) == Some("all"))
            .map(|line| line.split_whitespace().nth(3).unwrap().replace(',', "").parse().unwrap())
            .collect();
        assert_eq!(totals.len(), 4);
        assert_eq!(totals.iter().sum::<u64>(), 199_210);
        assert!(text.contains("dense1/weight") && text.contains("dense3/bias"));
        let last = text.lines().last().unwrap();
        assert!(
            last.starts_with("199,210 parameters on 4 shards; largest shard / mean shard: 1.0"),
            "{last}"
        );
        assert!(text.lines().nth(1).unwrap().starts_with("    0       0  dense1/weight"), "{text}");
    }

    #[test]
    fn a_file_is_never_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("plan.toml");
        create(&file, "a").unwrap();
        assert_eq!(create(&file, "b").unwrap_err().exit, Exit::Usage);
        assert_eq!(std::fs::read_to_string(&file).unwrap(), "a");
        assert_eq!(create(&directory.path().join("no/where"), "").unwrap_err().exit, Exit::System);
    }
}
