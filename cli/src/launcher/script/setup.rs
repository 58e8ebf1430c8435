//! Answers the calls that scripts make before they train, and checks that all scripts make the same ones.
//!
//! The results are retained, so a restarted process gets the same ones again.

use std::collections::BTreeMap;

use serde::Deserialize;
use tokio::sync::watch;
use windlass_common::ids::WorkerId;
use windlass_common::wire::SetupCall;
use windlass_transport::Role;

use crate::ui::format::pluralize;

/// A request that waits for the other scripts. Elements are sent as their bits, because JSON would round them.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum SetupRequest {
    Mean {
        shape: Vec<u64>,
        weight: u64,
        elements: Vec<u64>,
    },
    Train,
    /// Asks for the result of the next call, without making it.
    Peek,
}

/// The setup calls of the processes that one launcher starts. By default, the results come from a study's server.
#[derive(Clone, Debug, Default)]
pub(crate) struct ScriptSetup {
    /// The number of workers, if the launcher pools their calls itself.
    workers: Option<u32>,
    state: watch::Sender<State>,
}

#[derive(Debug, Default)]
struct State {
    agreed: Vec<SetupCall>,
    /// The calls of the latest process in each role.
    calls: BTreeMap<Role, Vec<SetupCall>>,
}

impl ScriptSetup {
    /// Pools the calls of this many workers.
    pub(super) fn among(workers: u32) -> Self {
        Self { workers: Some(workers), ..Self::default() }
    }

    /// The position of the first call without a result, or `None` once training has begun.
    pub(crate) fn open_index(&self) -> Option<usize> {
        let agreed = &self.state.borrow().agreed;
        (agreed.last() != Some(&SetupCall::Train)).then_some(agreed.len())
    }

    /// Waits until a site's script has made that call.
    pub(crate) async fn open_call(&self) -> SetupCall {
        self.wait_for(|state| state.open_call(WorkerId(0)).cloned()).await
    }

    /// Sets the result of that call.
    pub(crate) fn agree(&self, result: SetupCall) {
        self.state.send_modify(|state| state.agreed.push(result));
    }

    pub(super) fn on_connect(&self, role: Role) {
        self.state.send_modify(|state| drop(state.calls.remove(&role)));
    }

    /// Records a call without waiting for its result.
    pub(super) fn record(&self, role: Role, call: SetupCall) {
        self.state.send_modify(|state| {
            state.calls.entry(role).or_default().push(call);
            let result = self.workers.and_then(|workers| state.pooled(workers));
            state.agreed.extend(result);
        });
    }

    /// Waits for the result of a request, and returns its elements if it is a mean.
    ///
    /// # Errors
    /// If the call is invalid, or the process has made other calls than the rest.
    pub(super) async fn answer(&self, role: Role, request: SetupRequest) -> Result<Option<Vec<u64>>, String> {
        let index = self.state.borrow().calls.get(&role).map_or(0, Vec::len);
        if let Some(call) = request.into_call() {
            call.check(index)?;
            self.record(role, call);
        }
        let others = if self.workers.is_some() { "another worker" } else { "the study" };
        self.wait_for(|state| match (state.mismatch(role), state.agreed.get(index)) {
            (Some((means, own, agreed)), _) => Some(Err(format!(
                "after {} of windlass.mean(), this script continues with {own}, but {others} with {agreed}\n\
                 hint: before training, all scripts of a run must make the same calls in the same order",
                pluralize(means, "call")
            ))),
            (None, Some(SetupCall::Mean { elements, .. })) => {
                Some(Ok(Some(elements.iter().copied().map(f64::to_bits).collect())))
            }
            (None, other) => other.map(|_| Ok(None)),
        })
        .await
    }

    async fn wait_for<T>(&self, find: impl Fn(&State) -> Option<T>) -> T {
        let mut state = self.state.subscribe();
        loop {
            if let Some(found) = find(&state.borrow_and_update()) {
                return found;
            }
            state.changed().await.expect("the sender outlives this call");
        }
    }
}

impl State {
    /// The number of means before a process's first call that differs from the agreed one, and both calls.
    fn mismatch(&self, role: Role) -> Option<(u64, &SetupCall, &SetupCall)> {
        let own = self.calls.get(&role)?;
        let index = own.iter().zip(&self.agreed).position(|(own, agreed)| !own.matches(agreed))?;
        let means = own[..index].iter().filter(|&call| *call != SetupCall::Join).count();
        Some((means as u64, &own[index], &self.agreed[index]))
    }

    fn open_call(&self, worker: WorkerId) -> Option<&SetupCall> {
        let role = Role::Worker(worker);
        self.calls.get(&role)?.get(self.agreed.len()).filter(|_| self.mismatch(role).is_none())
    }

    fn pooled(&self, workers: u32) -> Option<SetupCall> {
        let calls = (0..workers).map(|worker| self.open_call(WorkerId(worker)));
        // A worker that has joined waits for no answer, so only the others can report a difference.
        if calls.clone().any(|call| call == Some(&SetupCall::Join)) {
            return Some(SetupCall::Join);
        }
        let mut calls = calls.collect::<Option<Vec<_>>>()?;
        let first = *calls.first()?;
        calls.retain(|call| call.matches(first));
        SetupCall::pooled(&calls)
    }
}

impl SetupRequest {
    fn into_call(self) -> Option<SetupCall> {
        match self {
            Self::Mean { shape, weight, elements } => Some(SetupCall::Mean {
                shape,
                weight: f64::from_bits(weight),
                elements: elements.into_iter().map(f64::from_bits).collect(),
            }),
            Self::Train => Some(SetupCall::Train),
            Self::Peek => None,
        }
    }
}
