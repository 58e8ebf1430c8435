//! Draws the results of a sweep over its values, with one line per mode.

use super::axis::{Axis, Scale};
use super::canvas::{Anchor, Canvas, Drawing, Figure, axis_left, line, text};
use super::escape::{cut, px};
use super::key::{colour, dash, entry, marker, named_line_entry};
use crate::data::{Comparison, Cost, Measure, RunResult, Sweep};
use crate::format::{byte_tick, count_tick, level, short};
use crate::series::{Series, missing};
use crate::statistics::mean;
use crate::sweep::{Line, lines};

/// The values of one row, one per seed; empty if it has no result.
type Values<'a> = Box<dyn Fn(&Line, &Series) -> Vec<f64> + 'a>;

/// A quantity on the vertical axis.
struct Quantity<'a> {
    title: String,
    axis_name: String,
    tick: fn(f64) -> String,
    /// Whether the axis starts at zero.
    from_zero: bool,
    /// Whether the quantity is a cost to the target, which may be an upper bound.
    is_to_target: bool,
    /// What perfect scaling would give at each value.
    ideal: Vec<f64>,
    values: Values<'a>,
}

impl<'a> Quantity<'a> {
    fn new(title: &str, axis_name: &str, values: impl Fn(&Line, &Series) -> Vec<f64> + 'a) -> Self {
        let (title, axis_name, values) = (title.to_owned(), axis_name.to_owned(), Box::new(values));
        Self {
            title,
            axis_name,
            tick: short,
            from_zero: true,
            is_to_target: false,
            ideal: Vec::new(),
            values,
        }
    }

    /// A cost to the target, in the rows whose runs all reached it.
    fn to_target(title: &str, axis_name: &str, field: fn(&Cost) -> f64) -> Self {
        let values = move |_: &Line, one: &Series| match one.always_reached() {
            true => one.reached().into_iter().map(field).collect(),
            false => Vec::new(),
        };
        Self { is_to_target: true, ..Self::new(title, axis_name, values) }
    }

    fn of_completed(title: &str, axis_name: &str, field: impl Fn(&RunResult) -> Option<f64> + 'a) -> Self {
        Self::new(title, axis_name, move |_, one| one.completed().into_iter().filter_map(&field).collect())
    }
}

/// The figures of a sweep, with the most important one first.
pub(crate) fn figures(comparison: &Comparison, sweep: &Sweep, all: &[Series]) -> Vec<Figure> {
    let lines = lines(sweep, all);
    let target = comparison.target.map(level);
    let mut quantities = Vec::new();
    quantities.extend(
        target
            .as_ref()
            .map(|target| Quantity::to_target(&format!("Time to {target}"), "seconds", |c| c.seconds)),
    );
    let throughput =
        Quantity::of_completed("Throughput", "examples per second", |run| Some(run.examples_per_s));
    let throughput = Quantity { tick: count_tick, ..throughput };
    if sweep.is_over_workers() {
        quantities.push(throughput);
        quantities.extend(scaling(sweep));
        quantities.push(final_result(comparison));
    } else {
        quantities.extend([final_result(comparison), throughput]);
    }
    quantities.extend(target.map(|target| Quantity {
        tick: byte_tick,
        ..Quantity::to_target(&format!("Traffic to {target}"), "upload and download", Cost::wire_bytes)
    }));
    quantities.iter().filter_map(|quantity| figure(sweep, &lines, quantity)).collect()
}

fn final_result(comparison: &Comparison) -> Quantity<'static> {
    let set = comparison.evaluated_on.word();
    let quantity = match Measure::of(comparison) {
        Measure::Accuracy => {
            Quantity::of_completed("Final accuracy", &format!("{set} accuracy (%)"), |run| {
                Some(run.at_end.as_ref()?.accuracy * 100.0)
            })
        }
        Measure::Loss => Quantity::of_completed("Final loss", &format!("{set} loss"), |run| {
            Some(run.at_end.as_ref()?.loss)
        }),
    };
    Quantity { from_zero: false, ..quantity }
}

fn scaling(sweep: &Sweep) -> [Quantity<'static>; 2] {
    let workers: Vec<f64> = sweep.values.iter().filter_map(|value| value.parse().ok()).collect();
    let fewest = workers.iter().copied().fold(f64::INFINITY, f64::min);
    let speedup = Quantity::new("Speedup", "throughput relative to the fewest workers", |line, one| {
        Vec::from_iter(line.scaling(one).map(|scaling| scaling.speedup))
    });
    let efficiency = Quantity::new("Efficiency", "speedup per worker (%)", |line, one| {
        Vec::from_iter(line.scaling(one).map(|scaling| scaling.efficiency * 100.0))
    });
    [
        Quantity { ideal: workers.iter().map(|count| count / fewest).collect(), ..speedup },
        Quantity { ideal: vec![100.0; workers.len()], ..efficiency },
    ]
}

/// A row's result at one value.
#[derive(Clone, Copy)]
struct Mark {
    mean: f64,
    low: f64,
    high: f64,
    is_upper_bound: bool,
}

fn mark(line: &Line, one: &Series, quantity: &Quantity) -> Option<Mark> {
    let values = (quantity.values)(line, one);
    let mean = mean(&values).filter(|mean| mean.runs == values.len())?.value;
    let (low, high) =
        values.iter().fold((mean, mean), |(low, high), &value| (low.min(value), high.max(value)));
    Some(Mark { mean, low, high, is_upper_bound: quantity.is_to_target && one.has_upper_bound() })
}

fn figure(sweep: &Sweep, lines: &[Line], quantity: &Quantity) -> Option<Figure> {
    let of_line = |line: &Line| Vec::from_iter(line.rows.iter().map(|one| mark(line, (*one)?, quantity)));
    let marks: Vec<Vec<Option<Mark>>> = lines.iter().map(of_line).collect();
    marks.iter().flatten().flatten().next()?;
    let mut legend: String = lines.iter().map(|line| named_line_entry(line.first, &line.name)).collect();
    if !quantity.ideal.is_empty() {
        legend.push_str(&entry("<path class=\"baseline\" d=\"M1 7H39\"/>", 40, "ideal", ""));
    }
    let rows = lines.iter().zip(&marks).flat_map(|(line, marks)| line.rows.iter().zip(marks));
    let absent = rows.filter(|(_, mark)| mark.is_none()).filter_map(|(one, _)| *one);
    let caption = format!(
        "Markers are means over seeds, and whiskers span the lowest and highest seed. The values of {} are evenly \
         spaced, not to scale.{}",
        sweep.flag,
        missing("at least one run has no result", absent)
    );
    let draw = |canvas: &Canvas| drawing(canvas, sweep, lines, &marks, quantity);
    Some(Figure::new(&format!("{} vs. {}", quantity.title, sweep.flag), legend, caption, draw))
}

fn drawing(
    canvas: &Canvas,
    sweep: &Sweep,
    lines: &[Line],
    marks: &[Vec<Option<Mark>>],
    quantity: &Quantity,
) -> Drawing {
    let (left, right, top) = (canvas.pick(62.0, 54.0), canvas.width - 16.0, 32.0);
    let bottom = top + canvas.pick(290.0, 230.0);
    let ends = marks.iter().flatten().flatten().flat_map(|mark| [mark.low, mark.high]);
    let ends = ends.chain(quantity.ideal.iter().copied()).chain(quantity.from_zero.then_some(0.0));
    let (low, high) =
        ends.fold((f64::INFINITY, f64::NEG_INFINITY), |(low, high), y| (low.min(y), high.max(y)));
    let y = Axis::round(low, high, canvas.pick(7, 5), bottom, top);
    let x = Axis::new(Scale::Linear, -0.5, sweep.values.len() as f64 - 0.5, left, right);
    let mut body = axis_left(&y, canvas.pick(7, 5), quantity.tick, left, right, &quantity.axis_name);
    body.push_str(&line("axis", (left, bottom), (right, bottom)));
    body.push_str(&value_labels(canvas, sweep, &x, bottom));
    body.push_str(&path("baseline", "", quantity.ideal.iter().map(|&ideal| Some(ideal)), &x, &y));
    for (mode, marks) in lines.iter().zip(marks) {
        body.push_str(&format!("<g class=\"{}\">\n", colour(mode.first)));
        body.push_str(&path("mean", &dash(mode.first), marks.iter().map(|mark| Some((*mark)?.mean)), &x, &y));
        for (place, mark) in marks.iter().enumerate().filter_map(|(place, mark)| Some((place, (*mark)?))) {
            let (at_x, at_y) = (x.place(place as f64), y.place(mark.mean));
            body.push_str(&line("cross", (at_x, y.place(mark.low)), (at_x, y.place(mark.high))));
            body.push_str(&marker(mode.first, at_x, at_y, 4.5));
            if mark.is_upper_bound {
                body.push_str(&text(at_x - 8.0, at_y + 4.0, Anchor::End, "halo", "≤"));
            }
        }
        body.push_str("</g>\n");
    }
    Drawing { height: bottom + 46.0, body }
}

/// The values below the axis. If they do not all fit, only every few are shown.
fn value_labels(canvas: &Canvas, sweep: &Sweep, x: &Axis, bottom: f64) -> String {
    const CHARACTERS_MIN: usize = 6;
    let room = (x.place(1.0) - x.place(0.0)) / canvas.character;
    let longest = sweep.values.iter().map(|value| value.chars().count()).max().unwrap_or(1);
    let stride = ((longest.min(CHARACTERS_MIN) + 1) as f64 / room).ceil().max(1.0);
    let mut labels = String::new();
    for (place, value) in sweep.values.iter().enumerate().step_by(stride as usize) {
        let value = cut(value, (room * stride) as usize);
        labels.push_str(&text(x.place(place as f64), bottom + 17.0, Anchor::Middle, "", &value));
    }
    let middle = (x.place(x.low()) + x.place(x.high())) / 2.0;
    labels + &text(middle, bottom + 37.0, Anchor::Middle, "name", &sweep.flag)
}

/// A line through one height per value, with a gap where there is none.
fn path(
    class: &str,
    attributes: &str,
    heights: impl Iterator<Item = Option<f64>>,
    x: &Axis,
    y: &Axis,
) -> String {
    let (mut data, mut command) = (String::new(), 'M');
    for (place, height) in heights.enumerate() {
        if let Some(height) = height {
            data.push_str(&format!("{command}{} {}", px(x.place(place as f64)), px(y.place(height))));
        }
        command = if height.is_some() { 'L' } else { 'M' };
    }
    if data.is_empty() { data } else { format!("<path class=\"{class}\"{attributes} d=\"{data}\"/>\n") }
}
