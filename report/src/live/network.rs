//! Draws the processes of a run as a graph: clients, workers, shards and standbys in columns, below the coordinator.

use super::data::{LiveRun, LiveShard, LiveWorker};
use super::markup::{Cell, Section, color_class, filled_path, legend, number, table};
use super::view::View;
use super::workers::{describe_blocking, health_class, stragglers_first};
use crate::format::{Unit, count_tick};
use crate::html::canvas::{Canvas, Drawing, Figure, TextAnchor, line, rectangle, rectangle_path, text};
use crate::html::{escape, px};

/// The maximum number of workers, and of shards, that are drawn as nodes with edges. The rest are drawn as
/// small squares.
const NODES_MAX: usize = 10;
/// The seconds without a report after which a shard counts as silent. Shards report about once per second.
const SILENCE_THRESHOLD_S: f64 = 5.0;
const NODE_HEIGHT_PX: f64 = 38.0;
/// The vertical position at which the columns start, below the coordinator.
const COLUMNS_TOP_PX: f64 = 62.0;

/// A node in the topology graph: a process, a shard or a group of clients.
struct GraphNode {
    name: String,
    /// The second line of the node's label.
    detail: String,
    /// The CSS class for the node's state.
    health: &'static str,
    /// A description of the node's state.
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
    let shards = run.shards.iter().flat_map(|s| [Some(shard_node(run, s)), standby_node(run, s)]).flatten();
    let nodes =
        [coordinator_node(run)].into_iter().chain(shards).chain(workers.iter().map(|w| worker_node(w)));
    let nodes = Vec::from_iter(nodes);
    let (nodes, pages) = view.paginate(&nodes);
    let rows = nodes.iter().map(|n| {
        [
            ("process", Cell::with_dot(n.health, &n.name)),
            ("location or bandwidth", Cell::text(&n.detail)),
            ("state", Cell::wrapping_text(&n.state)),
        ]
    });
    vec![
        Section::new("network", graph.html(None, None)),
        Section::new("nodes", table("Process status", rows, "") + &pages),
    ]
}

fn coordinator_node(run: &LiveRun) -> GraphNode {
    let health = match run.phase.as_str() {
        "failed" | "unreachable" => "bad",
        "gathering" => "waits",
        "done" | "interrupted" => "away",
        _ => "good",
    };
    GraphNode { name: "coordinator".into(), detail: "server 0".into(), health, state: run.phase.clone() }
}

fn worker_node(worker: &LiveWorker) -> GraphNode {
    let state = match (worker.state.as_str(), describe_blocking(worker)) {
        (state, remark) if remark.is_empty() => state.to_owned(),
        ("active", remark) => remark,
        (state, remark) => format!("{state}; {remark}"),
    };
    GraphNode {
        name: format!("worker {}", worker.worker),
        detail: format_bandwidth(worker.bytes_per_s),
        health: health_class(worker),
        state,
    }
}

fn shard_node(run: &LiveRun, shard: &LiveShard) -> GraphNode {
    let (health, state) = match shard.silent_s {
        _ if !run.is_live => ("away", run.phase.clone()),
        None => ("away", "expected".into()),
        Some(silent) if silent > SILENCE_THRESHOLD_S => ("bad", format!("silent for {silent:.0} s")),
        Some(_) => ("good", "active".into()),
    };
    GraphNode {
        name: format!("shard {}", shard.shard),
        detail: format!("server {}", shard.server),
        health,
        state,
    }
}

fn standby_node(run: &LiveRun, shard: &LiveShard) -> Option<GraphNode> {
    let (health, state) = match shard.is_replicated {
        _ if !run.is_live => ("away", run.phase.clone()),
        true => ("good", "up to date".into()),
        false => ("waits", "catching up".into()),
    };
    Some(GraphNode {
        name: format!("standby {}", shard.shard),
        detail: format!("server {}", shard.standby?),
        health,
        state,
    })
}

fn clients_node(worker: &LiveWorker) -> Option<GraphNode> {
    let (count, state) = (worker.clients?, format!("assigned to worker {}", worker.worker));
    let detail = if count == 1 { "client" } else { "clients" }.into();
    Some(GraphNode { name: count_tick(count.into()), detail, health: health_class(worker), state })
}

fn format_bandwidth(bytes: Option<f64>) -> String {
    bytes.map_or_else(String::new, |bytes| format!("{}/s", number(Unit::Bytes, Some(bytes))))
}

fn draw(canvas: &Canvas, run: &LiveRun, workers: &[&LiveWorker]) -> Drawing {
    let (workers, more_workers) = workers.split_at(workers.len().min(NODES_MAX));
    let (shards, more_shards) = run.shards.split_at(run.shards.len().min(NODES_MAX));
    // The left and right side of each column.
    let [client_column, worker_column, shard_column, standby_column] = canvas.wide_or_narrow(
        [(2.0, 68.0), (96.0, 206.0), (430.0, 530.0), (578.0, 678.0)],
        [(1.0, 47.0), (53.0, 139.0), (189.0, 257.0), (265.0, 335.0)],
    );
    let height = (NODE_HEIGHT_PX + 12.0) * workers.len().max(shards.len()) as f64;
    let middle = |i: usize, count: usize| COLUMNS_TOP_PX + height * (i as f64 + 0.5) / count as f64;
    let parameter_count = run.shards.iter().map(|shard| shard.values).sum::<u64>().max(1) as f64;
    // Every push and pull involves all shards, so a worker's traffic is split in proportion to their
    // parameter counts.
    let rate =
        |w: &LiveWorker, s: &LiveShard| w.bytes_per_s.map(|all| all * s.values as f64 / parameter_count);
    let fastest = workers.iter().flat_map(|w| shards.iter().filter_map(|s| rate(w, s))).fold(1.0, f64::max);
    let spine = f64::midpoint(shard_column.0, shard_column.1);
    let mut edges =
        line("order", (spine, 22.0), (spine, middle(shards.len().saturating_sub(1), shards.len())));
    let mut nodes = coordinator_node(run).svg((shard_column.0 - 8.0, shard_column.1 + 8.0), 22.0);
    for (i, one) in workers.iter().enumerate() {
        let (y, color) = (middle(i, workers.len()), color_class(one.worker));
        for (j, to) in shards.iter().enumerate() {
            let (rate, bend) = (rate(one, to), f64::midpoint(worker_column.1, shard_column.0));
            let [from_y, to_y, width] =
                [y, middle(j, shards.len()), 0.7 + 4.3 * rate.unwrap_or(0.0) / fastest].map(px);
            edges += &format!(
                "<path class=\"edge {color}\" stroke-width=\"{width}\" d=\"M{} {from_y}C{bend} {from_y} {bend} {to_y} {} \
                 {to_y}\"><title>worker {} and shard {}: {}</title></path>",
                worker_column.1,
                shard_column.0,
                one.worker,
                to.shard,
                format_bandwidth(rate)
            );
        }
        if let Some(clients) = clients_node(one) {
            edges += &line("axis", (client_column.1, y), (worker_column.0, y));
            nodes += &clients.svg(client_column, y);
        }
        nodes += &worker_node(one).svg(worker_column, y);
        nodes += &filled_path(&color, &rectangle_path(worker_column.1 - 4.0, y - 4.0, 8.0, 8.0));
    }
    for (j, one) in shards.iter().enumerate() {
        let y = middle(j, shards.len());
        nodes += &shard_node(run, one).svg(shard_column, y);
        if let Some(standby) = standby_node(run, one) {
            edges += &line("order", (shard_column.1, y), (standby_column.0, y));
            nodes += &standby.svg(standby_column, y);
        }
    }
    let mut drawing = Drawing { height: COLUMNS_TOP_PX + height, body: edges + &nodes };
    draw_overflow_nodes(&mut drawing, canvas, "workers", more_workers.iter().map(|one| worker_node(one)));
    draw_overflow_nodes(&mut drawing, canvas, "shards", more_shards.iter().map(|one| shard_node(run, one)));
    drawing
}

/// Adds nodes below a drawing, as small squares.
fn draw_overflow_nodes(
    drawing: &mut Drawing,
    canvas: &Canvas,
    what: &str,
    nodes: impl ExactSizeIterator<Item = GraphNode>,
) {
    let (count, per_row, top) = (nodes.len(), (canvas.width / 14.0) as usize, drawing.height + 28.0);
    if count == 0 {
        return;
    }
    drawing.body += &text(2.0, top - 8.0, TextAnchor::Start, "name", &format!("other {what}: {count}"));
    for (i, node) in nodes.enumerate() {
        let (x, y) = (2.0 + 14.0 * (i % per_row) as f64, top + 14.0 * (i / per_row) as f64);
        drawing.body += &node.group(&rectangle("fill", x, y, 11.0, 11.0));
    }
    drawing.height = top + 14.0 * count.div_ceil(per_row) as f64;
}

impl GraphNode {
    fn svg(&self, (left, right): (f64, f64), y: f64) -> String {
        let x = f64::midpoint(left, right);
        let parts = [
            rectangle("node", left, y - NODE_HEIGHT_PX / 2.0, right - left, NODE_HEIGHT_PX),
            text(x, y - 3.0, TextAnchor::Middle, "", &self.name),
            text(x, y + 13.0, TextAnchor::Middle, "soft", &self.detail),
        ];
        self.group(&parts.concat())
    }

    fn group(&self, content: &str) -> String {
        let title = escape(&format!("{}: {}", self.name, self.state));
        format!("<g class=\"{}\"><title>{title}</title>{content}</g>", self.health)
    }
}
