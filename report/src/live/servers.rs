//! Draws the page of a run's servers.

use std::collections::BTreeMap;

use super::data::{LiveRun, LiveSlice};
use super::markup::{Cell, Section, color_class, filled_path, legend, table};
use crate::format::{Unit, compact_number, ellipsize, table_name, with_commas};
use crate::html::axis::{Axis, Scale};
use crate::html::canvas::{Canvas, Drawing, Figure, TextAnchor, axis_below, rectangle_path, text};
use crate::html::legend::COLOR_COUNT;

/// The maximum number of variables in the placement chart, which shows the largest ones.
const VARIABLES_SHOWN_MAX: usize = 16;

/// The slices of a variable, each with its shard.
type VariableSlices<'a> = Vec<(u32, &'a LiveSlice)>;

pub(super) fn sections(run: &LiveRun) -> Vec<Section> {
    let mut variables = BTreeMap::<u32, VariableSlices<'_>>::new();
    for shard in &run.shards {
        shard
            .slices
            .iter()
            .for_each(|slice| variables.entry(slice.variable).or_default().push((shard.shard, slice)));
    }
    let variables = Vec::from_iter(variables.into_values());
    vec![
        Section::new("shards", shard_table(run)),
        Section::new("tables", embedding_tables(run)),
        Section::new("placement", placement_figure(run, &variables)),
        Section::new("slices", slice_table(run, &variables)),
    ]
}

fn shard_table(run: &LiveRun) -> String {
    let rows = run.shards.iter().map(|shard| {
        [
            ("shard", Cell::with_dot(&color_class(shard.shard), &shard.shard.to_string())),
            ("server", Cell::count(Some(shard.server))),
            ("standby", Cell::count(shard.standby)),
            ("parameters", Cell::count(Some(shard.values))),
            ("version", Cell::count(shard.version)),
            ("queue", Cell::count(shard.queue)),
            ("held pushes", Cell::count(shard.held)),
            ("waiting pulls", Cell::count(shard.parked)),
            ("update time", Cell::number(Unit::Duration, shard.update_s)),
            ("memory", Cell::bytes(shard.bytes)),
        ]
    });
    let note = "Held pushes wait for the other pushes of their step. Waiting pulls are blocked on other workers. Update \
                time is the mean time a shard needs to process one push.";
    table("Shards", rows, note)
}

fn embedding_tables(run: &LiveRun) -> String {
    let rows = run.tables.iter().map(|table| {
        [
            ("table", Cell::text(&table_name(&table.name))),
            ("rows", Cell::text(&with_commas(table.rows))),
            ("memory", Cell::bytes(Some(table.bytes))),
        ]
    });
    let note = "Memory is summed over all shards. It includes optimizer state and indexes, but not standbys.";
    table("Embedding tables", rows, note)
}

fn parameter_count(variable: &VariableSlices<'_>) -> u64 {
    variable.iter().map(|(_, slice)| slice.values).sum()
}

fn slice_table(run: &LiveRun, variables: &[VariableSlices<'_>]) -> String {
    let rows = variables.iter().flatten().map(|&(shard, slice)| {
        let range = format!("{} to {}", with_commas(slice.start), with_commas(slice.start + slice.values));
        [
            ("variable", Cell::text(&slice.name)),
            ("elements", Cell::text(&range)),
            ("shard", Cell::with_dot(&color_class(shard), &shard.to_string())),
        ]
    });
    let is_all = variables.iter().map(parameter_count).sum::<u64>()
        == run.shards.iter().map(|shard| shard.values).sum::<u64>();
    let note = if is_all {
        ""
    } else {
        "Only the first variables are listed. Run windlass plan --table to see all of them."
    };
    table("Slices", rows, note)
}

fn placement_figure(run: &LiveRun, variables: &[VariableSlices<'_>]) -> String {
    let mut largest = Vec::from_iter(variables);
    largest.sort_by_key(|variable| std::cmp::Reverse(parameter_count(variable)));
    largest.truncate(VARIABLES_SHOWN_MAX);
    let draw = |canvas: &Canvas| {
        let (left, bottom) = (canvas.wide_or_narrow(220.0, 130.0), 24.0 * largest.len() as f64 + 4.0);
        let x = Axis::new(Scale::Linear, 0.0, 100.0, left, canvas.width - 20.0);
        let mut body = axis_below(&x, 5, compact_number, 0.0, bottom, "% of the variable");
        for (row, variable) in largest.iter().enumerate() {
            let (y, all) = (24.0 * row as f64 + 4.0, parameter_count(variable) as f64);
            let name = ellipsize(&variable[0].1.name, (0.85 * left / canvas.character_width) as usize);
            body += &text(left - 8.0, y + 13.0, TextAnchor::End, "", &name);
            for (shard, slice) in *variable {
                let [from, to] = [slice.start, slice.start + slice.values]
                    .map(|at| x.position_px(100.0 * at as f64 / all));
                body += &filled_path(&color_class(*shard), &rectangle_path(from, y, to - from, 18.0));
            }
        }
        Drawing { height: bottom + 46.0, body }
    };
    let names = Vec::from_iter(
        run.shards.iter().take(COLOR_COUNT).map(|s| (color_class(s.shard), format!("shard {}", s.shard))),
    );
    let legend = legend(names.iter().map(|(class, name)| (class.as_str(), name.as_str())));
    Figure::new("Parameter placement", legend, "The largest variables come first.".into(), draw)
        .html(None, None)
}
