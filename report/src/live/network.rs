//! Draws the processes of a run as a graph: clients, workers, shards and standbys in columns, below the coordinator.

use super::data::{LiveRun, LiveShard, LiveWorker};
use super::markup::{Cell, Section, colour, filled, legend, number, table};
use super::view::View;
use super::workers::{health, remark, stragglers_first};
use crate::format::{Unit, count_tick};
use crate::html::canvas::{Anchor, Canvas, Drawing, Figure, cell, line, rectangle, text};
use crate::html::{escape, px};

/// Most workers, and most shards, that are drawn with their edges. Further ones are small squares.
const NODES_MAX: usize = 10;
/// A shard reports about once a second, and counts as silent after this many.
const SILENT_S: f64 = 5.0;
const NODE_HEIGHT: f64 = 38.0;
/// Where the columns begin, below the coordinator.
const TOP: f64 = 62.0;

/// A process, a shard or a group of clients.
struct Node {
    name: String,
    /// Its second line.
    detail: String,
    /// The class of its state.
    health: &'static str,
    /// Its state in words.
    state: String,
}

pub(super) fn sections(run: &LiveRun, view: &View) -> Vec<Section> {
    let mut workers = stragglers_first(run);
    let drawn = workers.len().min(NODES_MAX);
    workers[..drawn].sort_by_key(|worker| worker.worker);
    workers[drawn..].sort_by_key(|worker| worker.worker);
    let states =
        [("good", "active"), ("waits", "waiting"), ("bad", "silent or dead"), ("away", "not running")];
    let caption = "The width of a line between a worker and a shard shows its bandwidth. Dashed lines carry control \
                   messages and replication.";
    let graph =
        Figure::new("Cluster topology", legend(states), caption.into(), |canvas| draw(canvas, run, &workers));
    let shards = run.shards.iter().flat_map(|s| [Some(shard(run, s)), standby(run, s)]).flatten();
    let nodes = [coordinator(run)].into_iter().chain(shards).chain(workers.iter().map(|w| worker(w)));
    let nodes = Vec::from_iter(nodes);
    let (nodes, pages) = view.page_of(&nodes);
    let rows =
        nodes.iter().map(|n| [Cell::dotted(n.health, &n.name), Cell::text(&n.detail), Cell::words(&n.state)]);
    vec![
        Section::new("network", graph.html(None)),
        Section::new(
            "nodes",
            table("Process status", ["process", "location or bandwidth", "state"], rows, "") + &pages,
        ),
    ]
}

fn coordinator(run: &LiveRun) -> Node {
    let health = match run.phase.as_str() {
        "failed" | "unreachable" => "bad",
        "gathering" => "waits",
        "done" => "away",
        _ => "good",
    };
    Node { name: "coordinator".into(), detail: "server 0".into(), health, state: run.phase.clone() }
}

fn worker(worker: &LiveWorker) -> Node {
    let state = match (worker.state.as_str(), remark(worker)) {
        (state, remark) if remark.is_empty() => state.to_owned(),
        ("active", remark) => remark,
        (state, remark) => format!("{state}; {remark}"),
    };
    Node {
        name: format!("worker {}", worker.worker),
        detail: per_second(worker.bytes_per_s),
        health: health(worker),
        state,
    }
}

fn shard(run: &LiveRun, shard: &LiveShard) -> Node {
    let (health, state) = match shard.silent_s {
        _ if !run.is_live => ("away", run.phase.clone()),
        None => ("away", "expected".into()),
        Some(silent) if silent > SILENT_S => ("bad", format!("silent for {silent:.0} s")),
        Some(_) => ("good", "active".into()),
    };
    Node { name: format!("shard {}", shard.shard), detail: format!("server {}", shard.server), health, state }
}

fn standby(run: &LiveRun, shard: &LiveShard) -> Option<Node> {
    let (health, state) = match shard.is_replicated {
        _ if !run.is_live => ("away", run.phase.clone()),
        true => ("good", "up to date".into()),
        false => ("waits", "catching up".into()),
    };
    Some(Node {
        name: format!("standby {}", shard.shard),
        detail: format!("server {}", shard.standby?),
        health,
        state,
    })
}

fn clients(worker: &LiveWorker) -> Option<Node> {
    let (count, state) = (worker.clients?, format!("assigned to worker {}", worker.worker));
    let detail = if count == 1 { "client" } else { "clients" }.into();
    Some(Node { name: count_tick(count.into()), detail, health: health(worker), state })
}

fn per_second(bytes: Option<f64>) -> String {
    bytes.map_or_else(String::new, |bytes| format!("{}/s", number(Unit::Bytes, Some(bytes))))
}

fn draw(canvas: &Canvas, run: &LiveRun, workers: &[&LiveWorker]) -> Drawing {
    let (workers, more_workers) = workers.split_at(workers.len().min(NODES_MAX));
    let (shards, more_shards) = run.shards.split_at(run.shards.len().min(NODES_MAX));
    // The left and right side of each column.
    let [of_clients, of_workers, of_shards, of_standbys] = canvas.pick(
        [(2.0, 68.0), (96.0, 206.0), (430.0, 530.0), (578.0, 678.0)],
        [(1.0, 47.0), (53.0, 139.0), (189.0, 257.0), (265.0, 335.0)],
    );
    let height = (NODE_HEIGHT + 12.0) * workers.len().max(shards.len()) as f64;
    let middle = |i: usize, count: usize| TOP + height * (i as f64 + 0.5) / count as f64;
    let values = run.shards.iter().map(|shard| shard.values).sum::<u64>().max(1) as f64;
    // Each push and pull goes to every shard, so that a shard has its share of a worker's bytes.
    let rate = |w: &LiveWorker, s: &LiveShard| w.bytes_per_s.map(|all| all * s.values as f64 / values);
    let fastest = workers.iter().flat_map(|w| shards.iter().filter_map(|s| rate(w, s))).fold(1.0, f64::max);
    let spine = f64::midpoint(of_shards.0, of_shards.1);
    let mut edges =
        line("order", (spine, 22.0), (spine, middle(shards.len().saturating_sub(1), shards.len())));
    let mut nodes = coordinator(run).svg((of_shards.0 - 8.0, of_shards.1 + 8.0), 22.0);
    for (i, one) in workers.iter().enumerate() {
        let (y, colour) = (middle(i, workers.len()), colour(one.worker));
        for (j, to) in shards.iter().enumerate() {
            let (rate, bend) = (rate(one, to), f64::midpoint(of_workers.1, of_shards.0));
            let [from_y, to_y, width] =
                [y, middle(j, shards.len()), 0.7 + 4.3 * rate.unwrap_or(0.0) / fastest].map(px);
            edges += &format!(
                "<path class=\"edge {colour}\" stroke-width=\"{width}\" d=\"M{} {from_y}C{bend} {from_y} {bend} {to_y} {} \
                 {to_y}\"><title>worker {} and shard {}: {}</title></path>",
                of_workers.1,
                of_shards.0,
                one.worker,
                to.shard,
                per_second(rate)
            );
        }
        if let Some(clients) = clients(one) {
            edges += &line("axis", (of_clients.1, y), (of_workers.0, y));
            nodes += &clients.svg(of_clients, y);
        }
        nodes += &worker(one).svg(of_workers, y);
        nodes += &filled(&colour, &cell(of_workers.1 - 4.0, y - 4.0, 8.0, 8.0));
    }
    for (j, one) in shards.iter().enumerate() {
        let y = middle(j, shards.len());
        nodes += &shard(run, one).svg(of_shards, y);
        if let Some(standby) = standby(run, one) {
            edges += &line("order", (of_shards.1, y), (of_standbys.0, y));
            nodes += &standby.svg(of_standbys, y);
        }
    }
    let mut drawing = Drawing { height: TOP + height, body: edges + &nodes };
    squares(&mut drawing, canvas, "workers", more_workers.iter().map(|one| worker(one)));
    squares(&mut drawing, canvas, "shards", more_shards.iter().map(|one| shard(run, one)));
    drawing
}

/// Adds nodes below a drawing, as small squares.
fn squares(drawing: &mut Drawing, canvas: &Canvas, what: &str, nodes: impl ExactSizeIterator<Item = Node>) {
    let (count, per_row, top) = (nodes.len(), (canvas.width / 14.0) as usize, drawing.height + 28.0);
    if count == 0 {
        return;
    }
    drawing.body += &text(2.0, top - 8.0, Anchor::Start, "name", &format!("other {what}: {count}"));
    for (i, node) in nodes.enumerate() {
        let (x, y) = (2.0 + 14.0 * (i % per_row) as f64, top + 14.0 * (i / per_row) as f64);
        drawing.body += &node.group(&rectangle("fill", x, y, 11.0, 11.0));
    }
    drawing.height = top + 14.0 * count.div_ceil(per_row) as f64;
}

impl Node {
    fn svg(&self, (left, right): (f64, f64), y: f64) -> String {
        let x = f64::midpoint(left, right);
        let parts = [
            rectangle("node", left, y - NODE_HEIGHT / 2.0, right - left, NODE_HEIGHT),
            text(x, y - 3.0, Anchor::Middle, "", &self.name),
            text(x, y + 13.0, Anchor::Middle, "soft", &self.detail),
        ];
        self.group(&parts.concat())
    }

    fn group(&self, content: &str) -> String {
        let title = escape(&format!("{}: {}", self.name, self.state));
        format!("<g class=\"{}\"><title>{title}</title>{content}</g>", self.health)
    }
}
