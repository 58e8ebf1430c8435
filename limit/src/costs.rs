//! Measures what a push costs at least: its gradient, its bytes over bare QUIC, and its codecs and update.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use windlass_common::codec::Codec;
use windlass_common::ids::{ServerId, WorkerId};
use windlass_common::kernels::floats::Floats;
use windlass_common::layout::Layout;
use windlass_common::plan::{Mode, Plan};
use windlass_common::records::Costs;
use windlass_transport::{Role, RunAuthority};
use windlass_worker::is_in_parts;

use crate::applying::{Applying, Stores, changes};
use crate::bare::{self, Payload};
use crate::computing::{Computed, Computing, Examples, threads};

/// Pushes per second that emulated links allow, if the plan has any. Each worker's link carries this many
/// bytes of a push up and of a pull down, both at once.
pub fn links_pushes_per_s(plan: &Plan, up: f64, down: f64) -> Option<f64> {
    let (links, cluster) = (&plan.heterogeneity, &plan.cluster);
    let ends = [(links.link_rate, cluster.workers), (links.server_link_rate, cluster.shard_servers())];
    let bits_per_s = ends.into_iter().filter_map(|(rate, count)| Some(rate?.0 * u64::from(count))).min()?;
    let most = up.max(down);
    (most > 0.0).then(|| bits_per_s as f64 / 8.0 / most)
}

/// The time for measuring each of the costs.
const MEASURED: Duration = Duration::from_millis(1500);
/// How often an operation is repeated for its measurement, at least and at most.
const TIMES: (f64, f64) = (10.0, 4000.0);

/// Measures the costs of a push of this plan on a machine with this many cores. It takes some seconds, every
/// core, and the plan's data.
///
/// # Errors
/// If workers of the plan train locally between pushes, its model is not built in, its data is missing, or no
/// socket can be opened.
pub fn measure(plan: &Plan, cores: usize) -> anyhow::Result<Costs> {
    ensure!(
        plan.mode.local().is_none(),
        "cannot measure the peak throughput of {}, because each push covers many local steps",
        plan.mode
    );
    let layout = plan.layout()?;
    let values = Floats::from(&layout.initial_values(plan.seed)[..]);
    let examples = Examples::of(plan)?;
    let (gradient_s, computed) = gradient(plan, cores, &layout, &values, &examples)?;
    let (apply_s, payload) = codecs_and_update(plan, cores, &layout, &values, &computed)?;
    let payload = without_what_is_there(payload, plan, &layout, &values, &examples)?;
    let wire_s = wire(plan, payload)?;
    Ok(Costs { gradient_s, wire_s, apply_s })
}

/// Processor seconds for all bytes of a push and of the values pulled for it, whether they have to be sent or
/// not. Where the number of values does not determine the number of bytes, those of one gradient and its
/// values are taken.
///
/// # Errors
/// Those of [`measure`].
pub fn whole_wire_s(plan: &Plan) -> anyhow::Result<f64> {
    let layout = plan.layout()?;
    let variables = || layout.variables().iter().map(|variable| variable.len());
    let fixed = |codec: Codec| variables().map(|values| codec.fixed_bytes(values)).sum::<Option<u64>>();
    let payload = match [plan.codecs.push, plan.codecs.pull].map(fixed) {
        [Some(up), Some(down)] => Payload { up: up as usize, down: down as usize },
        [up, down] => {
            let values = Floats::from(&layout.initial_values(plan.seed)[..]);
            let (examples, mut one) = (Examples::of(plan)?, Computed::new(plan, &layout)?);
            Computing::new(plan, &examples)?.once_to(&values, &mut one);
            let [sent, pulled] =
                Applying::new(plan, &layout, &values, Stores::new(plan, &layout)?)?.once(&one, &values)?;
            let or = |fixed: Option<u64>, found| fixed.map_or(found, |bytes| bytes as usize);
            Payload { up: or(up, sent), down: or(down, pulled) }
        }
    };
    wire(plan, payload)
}

/// Pushes per second if as many workers as this machine has cores for do all of a push in turn: a gradient,
/// its bytes over bare QUIC, the codecs, and an update of the values that they share. Each has a server's
/// thread of its own. It is the limit of [`Costs`] with what a run adds to it: caches that the three share,
/// values that go from core to core, and threads that wait for each other.
///
/// # Errors
/// Those of [`measure`].
pub fn together(plan: &Plan, cores: usize) -> anyhow::Result<f64> {
    let layout = plan.layout()?;
    let values = Floats::from(&layout.initial_values(plan.seed)[..]);
    let workers = (cores / threads(plan).get()).max(1);
    let (examples, mut one) = (Examples::of(plan)?, Computed::new(plan, &layout)?);
    Computing::new(plan, &examples)?.once_to(&values, &mut one);
    let [up, down] =
        Applying::new(plan, &layout, &values, Stores::new(plan, &layout)?)?.once(&one, &values)?;
    let payload = without_what_is_there(Payload { up, down }, plan, &layout, &values, &examples)?;
    let authority = RunAuthority::new("limit")?;
    let identities = (0..workers as u32).map(|w| authority.issue(Role::Worker(WorkerId(w))));
    let identities = identities.collect::<Result<Vec<_>, _>>()?;
    let server = authority.issue(Role::Server(ServerId(0)))?;
    let servers = bare::serve(&server, &windlass_ps::limits(), payload, workers)?;
    let stores = Stores::new(plan, &layout)?;
    let took = |times| {
        bare::at_once(workers, times, |worker| {
            let (mut computing, mut computed) =
                (Computing::new(plan, &examples)?, Computed::new(plan, &layout)?);
            let mut applying = Applying::new(plan, &layout, &values, stores.clone())?;
            let server = servers[worker % servers.len()];
            let mut client = bare::Client::connect(server, &identities[worker], payload)?;
            let values = &values;
            Ok(move || {
                computing.once_to(values, &mut computed);
                client.exchange()?;
                applying.once(&computed, values).map(drop)
            })
        })
    };
    let probe = took(20)?;
    Ok(took(times(probe.wall / 20))?.per_second())
}

/// Processor seconds of a gradient, and one gradient.
fn gradient(
    plan: &Plan,
    cores: usize,
    layout: &Layout,
    values: &[f32],
    examples: &Examples,
) -> anyhow::Result<(f64, Computed)> {
    let (mut computing, mut one) = (Computing::new(plan, examples)?, Computed::new(plan, layout)?);
    let begun = Instant::now();
    computing.once_to(values, &mut one);
    let times = times(begun.elapsed());
    let workers = (cores / threads(plan).get()).max(1);
    let took = bare::at_once(workers, times, |_| {
        let (mut computing, mut computed) = (Computing::new(plan, examples)?, Computed::new(plan, layout)?);
        Ok(move || {
            computing.once_to(values, &mut computed);
            Ok(())
        })
    })?;
    Ok((took.core_seconds(), one))
}

/// The payload without the values that are not sent because workers have them already.
fn without_what_is_there(
    payload: Payload,
    plan: &Plan,
    layout: &Layout,
    values: &[f32],
    examples: &Examples,
) -> anyhow::Result<Payload> {
    let (mut computing, mut took) = (Computing::new(plan, examples)?, Duration::ZERO);
    let down = changes(plan, layout, |gradient| {
        let begun = Instant::now();
        computing.once(values, gradient);
        took = begun.elapsed();
    })?;
    let down = down.filter(|_| !is_in_parts(plan, took));
    Ok(Payload { down: down.unwrap_or(payload.down), ..payload })
}

/// Processor seconds of encoding and decoding a gradient and values, and of the update; and the bytes that
/// are sent.
fn codecs_and_update(
    plan: &Plan,
    cores: usize,
    layout: &Layout,
    values: &[f32],
    computed: &Computed,
) -> anyhow::Result<(f64, Payload)> {
    let mut applying = Applying::new(plan, layout, values, Stores::new(plan, layout)?)?;
    let begun = Instant::now();
    let [up, down] = applying.once(computed, values)?;
    let times = times(begun.elapsed());
    let took = bare::at_once(cores, times, |_| {
        let mut applying = Applying::new(plan, layout, values, Stores::new(plan, layout)?)?;
        Ok(move || applying.once(computed, values).map(drop))
    })?;
    Ok((took.core_seconds(), Payload { up, down }))
}

/// Processor seconds of one exchange of these bytes over bare QUIC, with as many workers at once as the plan
/// has.
fn wire(plan: &Plan, payload: Payload) -> anyhow::Result<f64> {
    let authority = RunAuthority::new("limit")?;
    let workers = (0..plan.cluster.workers).map(|w| authority.issue(Role::Worker(WorkerId(w))));
    let workers = workers.collect::<Result<Vec<_>, _>>()?;
    let server = authority.issue(Role::Server(ServerId(0)))?;
    let servers = bare::serve(&server, &windlass_ps::limits(), payload, workers.len())?;
    let probe = bare::exchange(&servers, &workers[..1], payload, 20)?;
    let times = times(probe.wall / 20) / u64::from(plan.cluster.workers).max(1);
    let took = bare::exchange(&servers, &workers, payload, times.max(TIMES.0 as u64));
    Ok(took.context("could not exchange data over loopback")?.core_seconds())
}

/// How often an operation that takes this long is repeated in the time for its measurement.
fn times(took: Duration) -> u64 {
    (MEASURED.as_secs_f64() / took.as_secs_f64().max(1e-9)).clamp(TIMES.0, TIMES.1) as u64
}

/// Whether the costs of a push limit the pushes of this plan. They do not if workers train locally between
/// pushes, or their computing is emulated.
pub fn has_limit(plan: &Plan) -> bool {
    let is_emulated = plan.heterogeneity.step_time.is_some();
    !is_emulated
        && !plan.has_tables()
        && !matches!(plan.mode, Mode::Fedavg(_) | Mode::Fedbuff { .. } | Mode::Fedasync { .. })
}
