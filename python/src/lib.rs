//! Python bindings for the worker client, with NumPy arrays as buffers and exceptions as errors.
//!
//! While a call waits for the network, it releases the GIL and still handles signals.

mod embedding;
mod group;
mod lent;
mod partition;
mod statistics;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use numpy::{PyArray1, PyArrayMethods, PyReadonlyArray1, PyReadwriteArray1};
use parking_lot::Mutex;
use pyo3::create_exception;
use pyo3::exceptions::PyException;
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use windlass_common::exit::FailureKind;
use windlass_common::ids::{ClientId, GroupId, WorkerId};
use windlass_common::plan::{Mode, Model, Plan};
use windlass_common::problem::Problem;
use windlass_common::records::{InitialModel, Milestone};
use windlass_common::wire::{self, CallWork, ModelVariable, OnFinished, WorkerReport};
use windlass_worker::client::{
    BlockingClient, ClientError, Compressor, Departure, Gathered, InPlace, InPlaceReduce, JoinOptions, Next,
    OverlappedPush, Piece, Reduce, RunWatch, Timeline, Work,
};

use crate::embedding::{LocalTable, ServerTables};
use crate::group::{Group, Residuals};
use crate::lent::{LentBytes, LentMut};
use crate::statistics::{Joined, Pace};

create_exception!(windlass, WindlassError, PyException, "The base class of Windlass errors.");
create_exception!(windlass, Refused, WindlassError, "Windlass rejected a call, or rejected this worker.");
create_exception!(windlass, RunEnded, WindlassError, "The run has ended, or its servers cannot be reached.");
create_exception!(
    windlass,
    RolledBack,
    RunEnded,
    "The run has rolled back, and this process has to restart."
);

create_exception!(windlass, StudyComplete, RunEnded, "A site has missed the end of its study.");

/// Bytes by rank, with `None` for a worker that has none.
type ByRank<'py> = Vec<Option<Bound<'py, PyBytes>>>;

/// How often a blocked call checks for pending Python signals.
const SIGNAL_CHECK_INTERVAL: Duration = Duration::from_millis(100);

const UNFINISHED_REDUCE: &str = "a backward pass that sends its gradients has not returned\nhint: to catch exceptions \
                                 from backward(), or to call Windlass from its hooks, pass `--no-overlap`";

/// A worker's connection to a run.
#[pyclass(frozen)]
#[derive(Debug)]
struct Client {
    inner: Mutex<Option<Joined>>,
    local_steps: Arc<AtomicU64>,
    timeline: Arc<Timeline>,
    pace: Mutex<Pace>,
    watch: Arc<RunWatch>,
    plan: Plan,
    worker: WorkerId,
    /// The launcher deletes the identity file once all workers have joined.
    options: JoinOptions,
}

/// Resolves when a signal handler has raised an exception, and leaves that exception pending.
async fn signal_raised() {
    loop {
        tokio::time::sleep(SIGNAL_CHECK_INTERVAL).await;
        let is_raised = Python::attach(|py| py.check_signals().map_err(|error| error.restore(py)).is_err());
        if is_raised {
            return;
        }
    }
}

fn exception(error: &ClientError) -> PyErr {
    let text = Problem::new(error).lines();
    match error {
        ClientError::Rejected(_)
        | ClientError::WrongRole { .. }
        | ClientError::Length { .. }
        | ClientError::Forked { .. }
        | ClientError::Plan(_)
        | ClientError::PlanHash => Refused::new_err(text),
        _ if error.is_study_complete() => StudyComplete::new_err(text),
        ClientError::RolledBack => RolledBack::new_err(text),
        _ => RunEnded::new_err(text),
    }
}

/// Converts the result of a call. An exception from a signal handler takes precedence.
fn to_python<T>(py: Python<'_>, result: Result<T, ClientError>) -> PyResult<T> {
    match PyErr::take(py) {
        Some(raised) => Err(raised),
        None => result.map_err(|error| exception(&error)),
    }
}

/// Describes the first difference between a worker's model and the run's, and how to fix it.
fn model_mismatch(model: &Model, variables: &[(String, Vec<u64>)], untrained: &str) -> Option<String> {
    let tensors = variables.iter().map(|(name, shape)| (name.as_str(), shape.as_slice()));
    if let Some((in_run, in_worker)) = model.first_difference(tensors) {
        return Some(format!(
            "the model differs between workers: the run has {in_run}, but this worker has {in_worker}; hint: build \
             the same model on every worker, and when resuming"
        ));
    }
    let message = "this worker's frozen parameters differ from the run's; hint: load the same weights, or set the \
                   same seed, on every worker";
    (model.untrained != untrained).then(|| message.to_owned())
}

fn step(next: Next) -> Option<u64> {
    match next {
        Next::Step(step) => Some(step.0),
        Next::Finished => None,
    }
}

fn lend(pieces: Vec<PyReadwriteArray1<'_, f32>>) -> PyResult<Vec<Piece>> {
    pieces.into_iter().map(|piece| Ok(Box::new(LentMut::new(piece)?) as Piece)).collect()
}

impl Client {
    fn of(client: BlockingClient, options: JoinOptions) -> Self {
        Self {
            local_steps: client.local_steps().unwrap_or_default(),
            timeline: Arc::clone(client.timeline()),
            pace: Mutex::new(Pace::new(&client)),
            watch: Arc::clone(client.watch()),
            plan: client.plan().clone(),
            worker: client.worker(),
            options,
            inner: Mutex::new(Some(Joined::new(client))),
        }
    }

    /// Calls the client with the GIL released.
    fn call<T: Send>(
        &self,
        py: Python<'_>,
        call: impl FnOnce(&mut Joined) -> Result<T, ClientError> + Send,
    ) -> PyResult<T> {
        // Any other request would wait for the reduce, which waits for the caller.
        self.call_in_reduce(py, |joined| joined.reduce.is_none().then(|| call(joined)).transpose())?
            .ok_or_else(|| Refused::new_err(UNFINISHED_REDUCE))
    }

    /// As [`call`](Self::call), for a request whose time counts as waiting.
    fn wait<T: Send>(
        &self,
        py: Python<'_>,
        call: impl FnOnce(&mut BlockingClient) -> Result<T, ClientError> + Send,
    ) -> PyResult<T> {
        self.call(py, |joined| joined.wait(&self.pace, None, call))
    }

    /// As [`call`](Self::call), but also while an in-place reduce is in progress.
    fn call_in_reduce<T: Send>(
        &self,
        py: Python<'_>,
        call: impl FnOnce(&mut Joined) -> Result<T, ClientError> + Send,
    ) -> PyResult<T> {
        let result = py.detach(|| match &mut *self.inner.lock() {
            Some(joined) => call(joined),
            None => Err(ClientError::Ended("this worker has already left the run".into())),
        });
        to_python(py, result.map_err(|error| self.watch.explain(error)))
    }

    /// The result of a collective call: the contributions by rank, and the signals.
    fn by_rank<'py>(&self, py: Python<'py>, gathered: Gathered) -> (ByRank<'py>, u8) {
        let mut by_rank = vec![None; self.plan.cluster.workers_max() as usize];
        for (worker, bytes) in gathered.contributions {
            by_rank[worker.index()] = Some(PyBytes::new(py, &bytes));
        }
        (by_rank, gathered.signals.bits())
    }
}

#[pymethods]
impl Client {
    /// Joins the coordinator's run with the identity in the given file. The run's model must match `variables` and
    /// `untrained`, which is a hash of the frozen parameters, unless the script has opened a process group.
    #[new]
    #[pyo3(signature = (coordinator, identity, connect_deadline, variables, untrained, is_rank=false))]
    fn new(
        py: Python<'_>,
        coordinator: String,
        identity: &str,
        connect_deadline: u64,
        variables: Vec<(String, Vec<u64>)>,
        untrained: &str,
        is_rank: bool,
    ) -> PyResult<Self> {
        let mut options = JoinOptions::new(coordinator, Path::new(identity))
            .map_err(|error| Refused::new_err(error.to_string()))?;
        options.connect_deadline = Duration::from_secs(connect_deadline);
        let client = to_python(py, py.detach(|| BlockingClient::join(options.clone(), signal_raised())))?;
        let mismatch = match (client.plan().is_process_group(), is_rank) {
            (false, false) => model_mismatch(&client.plan().model, &variables, untrained),
            (true, true) => None,
            _ => {
                Some("only some workers have opened a process group; hint: run the same script on all".into())
            }
        };
        if let Some(message) = mismatch {
            // Abort the run, because the other workers would wait for this one.
            py.detach(|| client.abort(message.clone())).map_err(|error| exception(&error))?;
            return Err(Refused::new_err(Problem::new(message).lines()));
        }
        Ok(Self::of(client, options))
    }

    /// Closes this client, and joins the run again with a new one.
    fn rejoin(&self, py: Python<'_>) -> PyResult<Self> {
        let joined = py.detach(|| {
            self.inner.lock().take().into_iter().for_each(|joined| joined.client.close());
            BlockingClient::join(self.options.clone(), signal_raised())
        });
        Ok(Self::of(to_python(py, joined)?, self.options.clone()))
    }

    /// A handle to a group of these workers, whose calls fail if one of them has exited.
    fn group(&self, py: Python<'_>, id: u64, members: Vec<u32>) -> PyResult<Group> {
        let members = members.into_iter().map(WorkerId).collect();
        let group = wire::Group { id: GroupId(id), members, on_finished: OnFinished::Fail };
        self.call(py, |joined| Ok(Group(Mutex::new(joined.client.group(group)?))))
    }

    /// A handle to the embedding tables.
    fn tables(this: Py<Self>) -> ServerTables {
        ServerTables(this)
    }

    /// Fresh codec state for `Group.average`.
    fn new_residuals(&self) -> Residuals {
        Residuals(Mutex::new(Compressor::new(self.plan.codecs.push, self.plan.seed, self.worker)))
    }

    /// Announces that this worker makes no further call in any group.
    fn leave_groups(&self, py: Python<'_>) -> PyResult<()> {
        self.call(py, |joined| joined.client.leave_groups())
    }

    /// Starts the run again with these variables: a name, a shape, whether it is a running statistic, and whether it
    /// is frozen.
    fn define_model(&self, py: Python<'_>, variables: Vec<(String, Vec<u64>, bool, bool)>) -> PyResult<()> {
        let variable =
            |(name, shape, is_statistic, is_frozen)| ModelVariable { name, shape, is_statistic, is_frozen };
        self.call(py, |joined| joined.client.define_model(variables.into_iter().map(variable).collect()))
    }

    /// How often `define_model` had been called when this client joined.
    fn model_revision(&self) -> u32 {
        self.plan.training.process_group.unwrap_or_default().revision
    }

    /// The fewest parameters that give each shard a part of the model.
    fn parameters_min(&self) -> u64 {
        u64::from(self.plan.cluster.shards()) * windlass_common::placement::BLOCK
    }

    /// The most calls that groups may have in progress.
    fn concurrent_calls_max(&self) -> u32 {
        self.plan.cluster.concurrent_calls_max()
    }

    /// Reports an optimizer step of a rank that averages its gradients in a group. Only one rank's steps count.
    fn report_step(&self, py: Python<'_>, examples: u32, loss: f32, counts: bool) -> PyResult<()> {
        self.call(py, |joined| joined.report_step(&self.pace, CallWork { examples, loss, is_step: counts }))
    }

    /// Records that the script has just waited this long for a group's call.
    fn waited_for_group(&self, py: Python<'_>, seconds: f64) {
        let (now, waited) = (Instant::now(), Duration::try_from_secs_f64(seconds).unwrap_or_default());
        self.timeline.waited(now.checked_sub(waited).unwrap_or(now), now);
        py.detach(|| self.pace.lock().set_aside(waited));
    }

    /// The federated clients that this worker must train in the current round.
    fn clients(&self, py: Python<'_>) -> PyResult<Vec<u32>> {
        self.call(py, |joined| Ok(joined.client.clients().iter().map(|id| id.0).collect()))
    }

    /// Whether this worker has taken over further clients, which the next pull lists.
    fn has_new_clients(&self, py: Python<'_>) -> PyResult<bool> {
        self.call(py, |joined| Ok(joined.client.has_new_clients()))
    }

    /// The number of updates in a full round, or None in a mode without rounds.
    fn cohort(&self) -> Option<u32> {
        if let Mode::Fedavg(fedavg) = &self.plan.mode { Some(fedavg.cohort) } else { None }
    }

    /// The indices of the running statistics for which a push holds the values, rather than their change.
    fn mixed_variables(&self) -> Vec<usize> {
        let statistics = self.plan.model.statistics().into_iter().enumerate();
        statistics
            .filter(|&(_, is_one)| is_one && self.plan.mode.mixes_statistics())
            .map(|(i, _)| i)
            .collect()
    }

    /// The seed in the run's plan.
    fn seed(&self) -> u64 {
        self.plan.seed
    }

    /// Whether the run has no planned length, and ends when its scripts do.
    fn is_open(&self) -> bool {
        self.plan.is_open()
    }

    /// The federated clients that are assigned to this worker.
    fn assigned(&self, py: Python<'_>) -> PyResult<Vec<u32>> {
        self.call(py, |joined| Ok(joined.client.assigned().iter().map(|id| id.0).collect()))
    }

    /// Pulls the latest parameters. Returns their step, or None if training is over.
    fn pull(&self, py: Python<'_>, mut values: PyReadwriteArray1<'_, f32>) -> PyResult<Option<u64>> {
        let values = values.as_slice_mut()?;
        self.call(py, |joined| {
            let next = joined.client.pull(values).map(step);
            joined.began.get_or_insert_with(Instant::now);
            self.pace.lock().take_group_waits();
            self.pace.lock().begin();
            next
        })
    }

    /// Pushes a gradient without pulling parameters. `lr` overrides the plan's learning rate. `work` counts the examples
    /// with their repetitions.
    #[pyo3(signature = (gradient, examples, loss, of_client, lr=None, work=None))]
    #[expect(clippy::too_many_arguments, reason = "this is the Python signature")]
    fn push(
        &self,
        py: Python<'_>,
        gradient: PyReadonlyArray1<'_, f32>,
        examples: u32,
        loss: f32,
        of_client: u32,
        lr: Option<f32>,
        work: Option<u64>,
    ) -> PyResult<()> {
        let from = gradient.as_slice()?;
        let work =
            Work { client: ClientId(of_client), examples, work: work.unwrap_or(examples.into()), loss };
        self.call(py, |joined| {
            joined.push(work.work, (&self.pace, false), |client| {
                client.set_rate(lr)?;
                let mut gradient = client.gradient();
                gradient.copy_from_slice(from);
                client.push(gradient, work).map(drop)
            })
        })
    }

    /// Sends part of a gradient that is still being computed, from `variable` onward. After any number of these calls,
    /// the next call must be `push_pull` with the same array, which completes the push.
    fn push_from(
        &self,
        py: Python<'_>,
        variable: usize,
        gradient: PyReadonlyArray1<'_, f32>,
        examples: u32,
        loss: f32,
        lr: f32,
    ) -> PyResult<()> {
        let gradient = Bytes::from_owner(LentBytes::new(&gradient)?);
        self.call(py, |joined| {
            if joined.overlapped.is_none() && joined.client.plan().training.overlap {
                let work = joined.batch(examples, loss);
                joined.overlapped = Some(OverlappedPush::begin(&mut joined.client, work, Some(lr))?);
            }
            if let Some(push) = &mut joined.overlapped {
                push.send_shared_from(variable, &gradient);
            }
            Ok(())
        })
    }

    /// Pushes a gradient, given in pieces, and pulls the latest parameters. Returns their step, or None if training is
    /// over. `lr` and `work` are as in `push`.
    #[pyo3(signature = (gradient, examples, loss, values, of_client=None, lr=None, in_background=false, work=None))]
    #[expect(clippy::too_many_arguments, reason = "this is the Python signature")]
    fn push_pull(
        &self,
        py: Python<'_>,
        gradient: Vec<PyReadonlyArray1<'_, f32>>,
        examples: u32,
        loss: f32,
        mut values: PyReadwriteArray1<'_, f32>,
        of_client: Option<u32>,
        lr: Option<f32>,
        in_background: bool,
        work: Option<u64>,
    ) -> PyResult<Option<u64>> {
        let pieces = gradient.iter().map(|piece| piece.as_slice()).collect::<Result<Vec<_>, _>>()?;
        let lent = gradient.iter().map(|piece| LentBytes::new(piece).map(Bytes::from_owner));
        let (lent, values) = (lent.collect::<PyResult<Vec<_>>>()?, values.as_slice_mut()?);
        if in_background {
            self.timeline.start_overlap();
        }
        self.call(py, |joined| {
            let (overlapped, own) = (joined.overlapped.take(), joined.batch(examples, loss));
            let own = Work { work: work.unwrap_or(own.work), ..own };
            joined.push(work.unwrap_or(examples.into()), (&self.pace, in_background), |client| {
                if let (Some(mut push), [gradient]) = (overlapped, &pieces[..]) {
                    push.send_shared_from(0, &lent[0]);
                    return push.end(client, gradient, values).map(step);
                }
                let work = of_client.map_or(own, |id| Work { client: ClientId(id), examples, ..own });
                client.push_pull_shared(&lent, (work, lr), values).map(step)
            })
        })
    }

    /// Reports that this worker has finished, waits for the others, and pulls the final parameters. Returns a step
    /// instead if the run has rolled back and needs this worker again.
    fn result(&self, py: Python<'_>, mut values: PyReadwriteArray1<'_, f32>) -> PyResult<Option<u64>> {
        let values = values.as_slice_mut()?;
        self.call(py, |joined| joined.client.result(values).map(step))
    }

    /// How long an interrupted run may take for its final checkpoint.
    fn final_checkpoint_seconds(&self) -> u64 {
        self.plan.final_checkpoint_timeout_s()
    }

    /// As `result`, without the parameters.
    fn wait_for_all(&self, py: Python<'_>) -> PyResult<()> {
        self.call(py, |joined| joined.client.wait_for_all())
    }

    /// Writes the weighted mean of all workers' concatenated pieces to `out`, which may overlap them. Returns the notes
    /// by rank, and the signals. `work` is the examples, their loss, and whether the call completes a step.
    #[pyo3(signature = (pieces, out, weight, tag, note=&[][..], is_gradient=false, work=None))]
    #[expect(clippy::too_many_arguments, reason = "this is the Python signature")]
    fn reduce<'py>(
        &self,
        py: Python<'py>,
        mut pieces: Vec<PyReadonlyArray1<'py, f32>>,
        out: Bound<'py, PyArray1<f32>>,
        weight: f64,
        tag: &str,
        note: &[u8],
        is_gradient: bool,
        work: Option<(u32, f32, bool)>,
    ) -> PyResult<(ByRank<'py>, u8)> {
        let mut copies = Vec::new();
        if out.try_readwrite().is_err() {
            copies = pieces.drain(..).map(|piece| piece.as_array().to_vec()).collect();
        }
        let mut out = out.try_readwrite()?;
        let borrowed = pieces.iter().map(|piece| piece.as_slice()).collect::<Result<Vec<_>, _>>()?;
        let pieces = Vec::from_iter(borrowed.into_iter().chain(copies.iter().map(Vec::as_slice)));
        let work = work.map(|(examples, loss, is_step)| CallWork { examples, loss, is_step });
        let (input, out) = (Reduce { pieces: &pieces, weight, note, is_gradient, work }, out.as_slice_mut()?);
        let gathered =
            self.call(py, |joined| joined.wait(&self.pace, work, |client| client.reduce(input, out, tag)))?;
        Ok(self.by_rank(py, gathered))
    }

    /// Begins a `reduce` of gradients of these lengths that overwrites them with their mean. Until `finish_reduce`,
    /// only `send_gradients` may be called.
    fn begin_reduce(
        &self,
        py: Python<'_>,
        lengths: Vec<usize>,
        weight: f64,
        tag: &str,
        work: Option<(u32, f32, bool)>,
    ) -> PyResult<()> {
        let work = work.map(|(examples, loss, is_step)| CallWork { examples, loss, is_step });
        self.call(py, |joined| {
            joined.reduce = Some((InPlaceReduce::new(InPlace { lengths, weight, work }, tag), work));
            Ok(())
        })
    }

    /// Exchanges the next gradients in the background. They must not be touched until `finish_reduce` has returned.
    fn send_gradients(&self, py: Python<'_>, pieces: Vec<PyReadwriteArray1<'_, f32>>) -> PyResult<()> {
        let pieces = lend(pieces)?;
        self.call_in_reduce(py, |Joined { reduce, client, .. }| {
            reduce.as_mut().ok_or(ClientError::Interrupted)?.0.send(client, pieces)
        })
    }

    /// Exchanges the remaining gradients, and waits. Returns what `reduce` does, and whether the mean is finite.
    fn finish_reduce<'py>(
        &self,
        py: Python<'py>,
        pieces: Vec<PyReadwriteArray1<'_, f32>>,
        note: &[u8],
    ) -> PyResult<((ByRank<'py>, u8), bool)> {
        let pieces = lend(pieces)?;
        let gathered = self.call_in_reduce(py, |joined| {
            let (reduce, work) = joined.reduce.take().ok_or(ClientError::Interrupted)?;
            joined.wait(&self.pace, work, |client| reduce.finish(client, pieces, note))
        })?;
        let is_finite = gathered.is_finite;
        Ok((self.by_rank(py, gathered), is_finite))
    }

    /// Sends bytes to the receivers, by default all workers. Returns every worker's bytes by rank, and the signals.
    #[pyo3(signature = (data, tag, receivers=None))]
    fn gather<'py>(
        &self,
        py: Python<'py>,
        data: &[u8],
        tag: &str,
        receivers: Option<Vec<u32>>,
    ) -> PyResult<(ByRank<'py>, u8)> {
        let receivers = receivers.map(|ranks| Vec::from_iter(ranks.into_iter().map(WorkerId)));
        Ok(self.by_rank(py, self.wait(py, |client| client.gather(data, receivers.as_deref(), tag))?))
    }

    /// The codec state of gradient reduces, for a checkpoint. It is empty if the codec has none.
    fn residuals<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyBytes>> {
        Ok(PyBytes::new(py, &self.call(py, |joined| joined.client.residuals())?))
    }

    /// Restores what `residuals` returned. Empty bytes reset the state.
    fn restore_residuals(&self, py: Python<'_>, residuals: &[u8]) -> PyResult<()> {
        self.call(py, |joined| joined.client.restore_residuals(residuals))
    }

    /// Replaces the servers' parameters, and the script's state unless that is None. Both are given in pieces.
    #[pyo3(signature = (values, state=None))]
    fn publish(
        &self,
        py: Python<'_>,
        values: Vec<PyReadonlyArray1<'_, f32>>,
        state: Option<Vec<PyReadonlyArray1<'_, u8>>>,
    ) -> PyResult<()> {
        let values = values.iter().map(|piece| piece.as_slice()).collect::<Result<Vec<_>, _>>()?;
        let pieces = state.iter().flatten().map(|piece| piece.as_slice()).collect::<Result<Vec<_>, _>>()?;
        let state = state.is_some().then_some(&pieces[..]);
        self.wait(py, |client| client.publish(&values, state))
    }

    /// Fetches the servers' current parameters in exact f32, unless `values` is None. Returns the script's state if
    /// `with_state` is set, and otherwise an empty array.
    #[pyo3(signature = (values, with_state=false))]
    fn fetch<'py>(
        &self,
        py: Python<'py>,
        mut values: Option<PyReadwriteArray1<'_, f32>>,
        with_state: bool,
    ) -> PyResult<Bound<'py, PyArray1<u8>>> {
        let values = values.as_mut().map(|values| values.as_slice_mut()).transpose()?;
        Ok(PyArray1::from_vec(py, self.wait(py, |client| client.fetch(values, with_state))?))
    }

    /// As `fetch`, into an array that holds the `constants`. Also returns which of them the servers still have.
    fn fetch_changes<'py>(
        &self,
        py: Python<'py>,
        mut values: PyReadwriteArray1<'_, f32>,
        with_state: bool,
    ) -> PyResult<(Bound<'py, PyArray1<u8>>, Vec<bool>)> {
        let values = values.as_slice_mut()?;
        let (state, constants) = self.wait(py, |client| client.fetch_changes(values, with_state))?;
        Ok((PyArray1::from_vec(py, state), constants))
    }

    /// Declares what the array of the next pull holds for each constant variable. The other pieces are empty.
    fn declare_constants(&self, py: Python<'_>, pieces: Vec<PyReadonlyArray1<'_, f32>>) -> PyResult<()> {
        let pieces = pieces.iter().map(|piece| piece.as_slice()).collect::<Result<Vec<_>, _>>()?;
        self.call(py, |joined| joined.client.declare_constants(&pieces))
    }

    /// For each variable, whether it is a constant that no pull has written to.
    fn constants(&self, py: Python<'_>) -> PyResult<Vec<bool>> {
        self.call(py, |joined| joined.client.constants())
    }

    /// Releases the array of the last pull for other uses. No push may precede the next pull.
    fn forget_pull(&self, py: Python<'_>) -> PyResult<()> {
        self.call(py, |joined| joined.client.forget_pull())
    }

    /// Reports that this worker has finished a training, and waits until all have.
    fn finish_training(&self, py: Python<'_>, index: u32) -> PyResult<()> {
        self.call(py, |joined| joined.client.finish_training(index, joined.report()))
    }

    /// Waits until all workers begin a further training.
    fn begin_training(&self, py: Python<'_>, index: u32) -> PyResult<()> {
        self.call(py, |joined| {
            joined.client.begin_training(index, joined.report())?;
            joined.resume(&self.pace);
            Ok(())
        })
    }

    /// The index of the run's current training, or of the one that has just finished.
    fn training(&self) -> u32 {
        self.watch.stage().training()
    }

    /// Whether the run is between two trainings, or after the last.
    fn is_idle(&self) -> bool {
        self.watch.stage().is_idle()
    }

    /// Stores this worker's latest value under a key. Returns every worker's by rank, without waiting for them.
    fn post<'py>(&self, py: Python<'py>, key: &str, value: &[u8]) -> PyResult<ByRank<'py>> {
        let values = self.call(py, |joined| joined.client.post(key, value))?;
        Ok(values.into_iter().map(|value| value.map(|bytes| PyBytes::new(py, &bytes))).collect())
    }

    /// Whether an observer has asked the workers to stop training.
    fn is_stopping(&self) -> bool {
        self.watch.is_stopping()
    }

    /// Whether the run is about to end, after a final checkpoint.
    fn is_ending(&self) -> bool {
        self.watch.is_ending()
    }

    /// Blocks until this worker's part in the run is over. Returns whether its process has to restart.
    fn watch(&self, py: Python<'_>) -> PyResult<bool> {
        // Only the main thread handles signals. Others stay detached, also while the interpreter shuts down.
        let threading = py.import("threading")?;
        let is_main = threading.call_method0("main_thread")?.is(threading.call_method0("current_thread")?);
        let within = if is_main { SIGNAL_CHECK_INTERVAL } else { Duration::MAX };
        loop {
            if let Some(departure) = py.detach(|| self.watch.wait(within)) {
                return Ok(departure == Departure::RolledBack);
            }
            py.check_signals()?;
        }
    }

    /// Reports that a client will not push in the current round.
    fn drop_out(&self, py: Python<'_>, client: u32) -> PyResult<()> {
        self.call(py, |joined| joined.client.drop_out(ClientId(client)))
    }

    /// As `drop_out`, because the client's update contains NaN or infinity.
    fn drop_non_finite(&self, py: Python<'_>, client: u32) -> PyResult<()> {
        self.call(py, |joined| joined.client.drop_non_finite(ClientId(client)))
    }

    /// Whether the workers are independent sites, none of which can end the run.
    fn is_federation(&self) -> bool {
        self.plan.is_federation()
    }

    /// This worker's number in the run. A site's rank is 0 instead.
    fn worker(&self) -> u32 {
        self.worker.0
    }

    /// Whether this worker is a site that only evaluates the global model.
    fn validates_only(&self, py: Python<'_>) -> PyResult<bool> {
        self.call(py, |joined| Ok(joined.client.validates_only()))
    }

    /// Whether a connection has broken. The next request rejoins.
    fn is_disconnected(&self, py: Python<'_>) -> PyResult<bool> {
        self.call(py, |joined| Ok(joined.client.is_disconnected()))
    }

    /// The number under which a validation of the last pulled model is recorded.
    fn model_round(&self, py: Python<'_>) -> PyResult<Option<u64>> {
        self.call(py, |joined| Ok(joined.client.model_round()))
    }

    /// The number of rounds that have changed the last pulled model, if that is known.
    fn applied_rounds(&self, py: Python<'_>) -> PyResult<Option<u64>> {
        self.call(py, |joined| Ok(joined.client.applied_rounds()))
    }

    /// Reports the metrics of the final model, or of the one that was pulled last.
    fn report_validation(
        &self,
        py: Python<'_>,
        examples: u64,
        metrics: BTreeMap<String, f64>,
        is_final: bool,
    ) -> PyResult<()> {
        self.call(py, |joined| {
            joined.client.report_validation(examples, metrics.into_iter().collect(), is_final)
        })
    }

    /// Whether the server of a study has rejected an update of this site since the last call.
    fn take_rejection(&self) -> bool {
        self.watch.take_rejection()
    }

    /// Whether an update of this site has missed its round's deadline since the last call.
    fn take_lateness(&self) -> bool {
        self.watch.take_lateness()
    }

    /// Declares that each step is computed during the previous step's push.
    fn compute_ahead(&self, py: Python<'_>) -> PyResult<()> {
        self.call(py, |joined| joined.client.compute_ahead())
    }

    /// Records that training starts waiting for a background push.
    fn catch_up(&self) {
        self.timeline.end_overlap(Instant::now());
    }

    /// Records how long training waited for a background push.
    fn waited(&self, seconds: f64) {
        if let Some(joined) = &mut *self.inner.lock() {
            joined.waited += Duration::from_secs_f64(seconds.max(0.0));
            joined.add_group_waits(self.pace.lock().take_group_waits());
            // The wait is no part of the next emulated step.
            self.pace.lock().begin();
        }
    }

    /// Records a local step, which shows the coordinator that this worker is making progress.
    fn step_alone(&self, py: Python<'_>) {
        py.detach(|| self.pace.lock().end());
        self.local_steps.fetch_add(1, Ordering::Relaxed);
    }

    /// Reports the script's custom metrics.
    fn log(&self, py: Python<'_>, metrics: BTreeMap<String, f64>) -> PyResult<()> {
        self.call(py, |joined| joined.client.log(metrics.into_iter().collect()))
    }

    /// Records that this worker is about to take its first step, with the shapes and a digest of its parameters.
    fn report_ready(&self, py: Python<'_>, model: Option<(Vec<Vec<u64>>, String)>) -> PyResult<()> {
        let model = model.map(|(shapes, weights)| InitialModel::new(&shapes, weights));
        self.call(py, |joined| joined.client.reach(Milestone::Ready { model }))
    }

    /// Records that this worker has the final parameters.
    fn report_finished(
        &self,
        py: Python<'_>,
        steps: u64,
        coupled_steps: u64,
        overlaps: bool,
    ) -> PyResult<()> {
        self.call(py, |joined| {
            joined.client.reach(Milestone::Finished { steps, coupled_steps, overlaps: Some(overlaps) })
        })
    }

    /// Leaves a run that is over.
    fn leave(&self, py: Python<'_>) -> PyResult<()> {
        let Some(joined) = py.detach(|| self.inner.lock().take()) else { return Ok(()) };
        let report = WorkerReport { finished: true, ..joined.report() };
        let left = py.detach(|| joined.client.leave(report));
        to_python(py, left.map_err(|error| self.watch.explain(error)))
    }

    /// Fails the run for all workers, with a reason. The flags select a [`FailureKind`].
    #[pyo3(signature = (reason, diverged=false, cannot_overlap=false))]
    fn abort(&self, py: Python<'_>, reason: String, diverged: bool, cannot_overlap: bool) -> PyResult<()> {
        let kind = diverged
            .then_some(FailureKind::Diverged)
            .or(cannot_overlap.then_some(FailureKind::CannotOverlap));
        let Some(Joined { overlapped, reduce, client, .. }) = py.detach(|| self.inner.lock().take()) else {
            return Ok(());
        };
        drop((overlapped, reduce));
        let aborted = py.detach(|| client.abort_as(Problem::new(reason).to_string(), kind));
        to_python(py, aborted.map_err(|error| self.watch.explain(error)))
    }
}

/// Partitions examples by their labels. Returns the indices of each client's examples.
#[pyfunction(name = "partition")]
fn partition_examples<'py>(
    py: Python<'py>,
    spec: &str,
    labels: PyReadonlyArray1<'py, u32>,
    seed: u64,
    clients: u32,
) -> PyResult<Vec<Bound<'py, PyArray1<u32>>>> {
    let labels = labels.as_array().to_vec();
    let parts = py.detach(|| partition::by_labels(spec, &labels, seed, clients));
    let parts = parts.map_err(|message| Refused::new_err(Problem::new(message).lines()))?;
    Ok(parts.into_iter().map(|indices| PyArray1::from_vec(py, indices)).collect())
}

/// A fast hash of bytes, which is not cryptographic.
#[pyfunction]
fn checksum(bytes: PyReadonlyArray1<'_, u8>) -> PyResult<u64> {
    Ok(wire::digest(bytes.as_slice()?))
}

#[pymodule(gil_used = false)]
fn _windlass(module: &Bound<'_, PyModule>) -> PyResult<()> {
    let py = module.py();
    module.add("VERSION", env!("CARGO_PKG_VERSION"))?;
    module.add("WindlassError", py.get_type::<WindlassError>())?;
    module.add("Refused", py.get_type::<Refused>())?;
    module.add("RunEnded", py.get_type::<RunEnded>())?;
    module.add("RolledBack", py.get_type::<RolledBack>())?;
    module.add("StudyComplete", py.get_type::<StudyComplete>())?;
    module.add_function(wrap_pyfunction!(partition_examples, module)?)?;
    module.add_function(wrap_pyfunction!(embedding::sum_duplicates, module)?)?;
    module.add_function(wrap_pyfunction!(checksum, module)?)?;
    module.add_class::<LocalTable>()?;
    module.add_class::<ServerTables>()?;
    module.add_class::<Group>()?;
    module.add_class::<Residuals>()?;
    module.add_class::<Client>()
}
